"""``doctor()`` reports a misconfigured member, both on that member and on the others."""

import contextlib
import dataclasses
from pathlib import Path

import pytest
import trio
from support.clusters import running

from replikv import Cluster, Settings, TcpTransport, WrongClusterError
from replikv.demo.ports import HOST, free_ports

QUICK = Settings(heartbeat_interval_s=0.05, election_timeout_s=0.5, reconnect_delay_max_s=0.1)


async def told(cluster: Cluster, words: str) -> None:
    """Wait until the doctor of this peer begins with these words."""
    with trio.fail_after(15):
        while not "".join(cluster.doctor()[:1]).startswith(words):  # noqa: ASYNC110  # nothing to wait on
            await trio.sleep(0.05)


@pytest.mark.parametrize("wrong", ["name", "members"])
async def test_a_peer_with_a_different_cluster_name_or_member_list_is_reported(
    autojump_clock: trio.abc.Clock, wrong: str
) -> None:
    async with running(absent="c") as peers:
        if wrong == "name":
            await peers.start("c", dataclasses.replace(peers.settings, cluster_name="other"))
        else:
            await peers.start("c", members={"a": "memory-a", "c": "memory-c", "d": "memory-b"})
        for cluster in peers.all:
            await told(cluster, "c is configured differently from a")


async def test_both_sides_report_differing_secrets() -> None:
    """Neither side acts on the other's refusal, but both report it."""
    members = dict(zip("abc", [f"{HOST}:{port}" for port in free_ports(3)], strict=True))
    async with contextlib.AsyncExitStack() as stack:
        peers = [
            await stack.enter_async_context(
                Cluster(
                    node_id,
                    members=members,
                    transport=TcpTransport(secret=f"the secret of {'c alone' if node_id == 'c' else 'the others'}"),
                    settings=QUICK,
                )
            )
            for node_id in members
        ]
        for cluster in peers:
            await told(cluster, "c is configured differently from a, b: give c the secret that the others use")


async def test_a_wrong_secret_is_no_longer_reported_once_that_peer_has_stopped() -> None:
    members = dict(zip("ab", [f"{HOST}:{port}" for port in free_ports(2)], strict=True))
    a, b = (
        Cluster(name, members=members, transport=TcpTransport(secret=f"the secret of {name} alone"), settings=QUICK)
        for name in members
    )
    async with a:
        with trio.fail_after(15):
            async with b:
                while "same secret" not in "".join(a.doctor()):  # noqa: ASYNC110  # nothing to wait on
                    await trio.sleep(0.05)
            while "same secret" in "".join(a.doctor()):  # noqa: ASYNC110
                await trio.sleep(0.05)


async def test_a_second_process_with_a_taken_node_id_stops_and_is_reported(
    autojump_clock: trio.abc.Clock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its error gives the reason, and the original process keeps running."""
    monkeypatch.setattr("replikv.peer.runtime.RECENT_S", 10.0)
    async with running(disks=tmp_path) as peers:
        await peers["a"].store.put("key", 1)
        members = {**peers.members, "c": "memory-second"}
        second = peers.make("c", members=members, join=False, data_dir=tmp_path / "second")
        with pytest.raises(
            WrongClusterError, match=r"another process runs as 'c', .* give this process another node id"
        ):
            await second.run()
        await peers["c"].store.put("key", 2)
        assert any("a second process connected to" in "".join(cluster.doctor()) for cluster in peers.all)
        await trio.sleep(15)
        assert [[], [], []] == [cluster.doctor() for cluster in peers.all]
