"""The dashboard follows a cluster in its own process, whichever API it uses and whenever it runs."""

import asyncio
import dataclasses
import threading

import pytest
import trio
from pages import FROM_PAGE, client_for, mounted, running

import replikv
from replikv import aio, blocking
from replikv.control.client import NoPeerError
from replikv.control.local import LocalClient
from replikv.testing import isolated
from replikv.web import status_page


def admin(request):
    return "admin"


def put_and_read(cluster):
    with mounted(cluster, authorize=admin) as client:
        response = client.post("api/put", json={"key": "a", "value": "1.0", "revision": 0}, headers=FROM_PAGE)
        assert response.status_code == 200, response.text
        assert client.get("api/key?key=a").json()["entry"]["value"] == "1.0"
        assert client.get("api/overview").json()["status"]["keys"] == 1


async def test_a_trio_cluster_is_served():
    async with replikv.Cluster("a") as cluster:
        await trio.to_thread.run_sync(put_and_read, cluster)


def test_an_asyncio_cluster_is_served():
    async def main():
        async with aio.Cluster("a") as cluster:
            await asyncio.to_thread(put_and_read, cluster)

    asyncio.run(main())


@pytest.mark.parametrize("api", [aio, blocking])
def test_an_isolated_cluster_starts_on_the_first_request(api, tmp_path):
    cluster = api.Cluster("a", data_dir=tmp_path / "a")
    for _ in range(2):
        with isolated(cluster):
            put_and_read(cluster)
    assert not (tmp_path / "a").exists()


def test_the_dashboard_outlasts_restarts_of_its_cluster():
    cluster = blocking.Cluster("a")
    with mounted(cluster, authorize=admin) as client:
        for _ in range(2):
            response = client.get("api/keys")
            assert (response.status_code, response.json()["peer"]) == (503, False)
            with cluster:
                assert client.get("api/keys").json()["found"] == []


def test_data_dir_is_accepted_as_a_keyword(tmp_path):
    with running(tmp_path), client_for(status_page(data_dir=tmp_path, authorize=admin)) as client:
        assert client.get("/api/overview").json()["status"]["node_id"] == "a"


def test_a_write_that_timed_out_in_a_blocked_loop_never_starts():
    with blocking.Cluster("a") as cluster:
        resume = threading.Event()
        cluster._caller.peer_loop.call_soon(resume.wait)
        try:
            with pytest.raises(NoPeerError, match="event loop is blocked"):
                LocalClient(cluster._wrapped, answer_s=0.01).call("put", key="late", value=1)
        finally:
            resume.set()
        cluster.store["next"] = 1
        assert list(cluster.store) == ["next"]


def test_a_failing_call_does_not_stop_the_peer():
    with blocking.Cluster("a") as cluster:
        with pytest.raises(replikv.ReplikvError):
            LocalClient(cluster._wrapped).call("update", values=None)
        cluster.store["next"] = 1


def test_the_overview_lists_notices_apart_from_problems():
    with blocking.Cluster("a") as cluster, mounted(cluster, authorize=admin) as client:
        cluster.bind("shop/", dataclasses.make_dataclass("Shop", [("verbose", bool, False)])()).verbose = True
        overview, (notice,) = client.get("api/overview").json(), cluster.doctor()
        assert ([], [notice]) == (overview["doctor"], overview["notices"])
