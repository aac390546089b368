"""A rolling upgrade turns encryption on, a rollback turns it off, and ``doctor()`` says which traffic is exposed."""

import pytest
import trio
from support.mixed_releases import SETTINGS, release
from support.polling import until
from support.releases import LATEST

import replikv
from replikv.demo.ports import HOST, free_ports

pytestmark = pytest.mark.slow

QUICK = SETTINGS | {"heartbeat_interval_s": 0.05, "election_timeout_s": 0.5, "reconnect_delay_max_s": 0.2}


def exposed(cluster):
    """Return the members whose traffic is not encrypted, according to a notice."""
    assert not [problem for problem in cluster.doctor(notices=False) if "not encrypted" in problem]
    notices = [notice for notice in cluster.doctor() if "not encrypted" in notice]
    return "".join(notice.removeprefix("traffic with ").partition(" is not")[0] for notice in notices)


async def test_doctor_names_the_members_of_the_previous_release_during_an_upgrade_and_a_rollback(
    tmp_path, monkeypatch, nursery
):
    monkeypatch.setenv("REPLIKV_SECRET", "a secret that all releases share")
    members = {name: f"{HOST}:{port}" for name, port in zip("abc", free_ports(3), strict=True)}
    running = {}

    async def start(name, package):
        settings = package.Settings(**QUICK)
        running[name] = package.Cluster(name, members=members, data_dir=tmp_path / name, settings=settings)
        await nursery.start(running[name].run)
        await running[name].wait_ready()

    old = release(LATEST)
    steps = [("a", replikv, "b, c"), ("b", replikv, "c"), ("c", replikv, ""), ("b", old, "b")]
    with trio.fail_after(60):
        async with trio.open_nursery() as starting:
            for name in members:
                starting.start_soon(start, name, old)
        for number, (name, package, expected) in enumerate(steps):
            await running[name].shutdown()
            await start(name, package)
            await running[name].store.put("step", number)
            for cluster in running.values():
                await cluster.store.barrier()
                assert number == cluster.store.local["step"]
            await until(lambda expected=expected: expected == exposed(running["a"]))
