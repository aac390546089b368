"""Peers that join a running cluster: with and without a disk, interrupted, waiting, and rejected."""

import functools
from pathlib import Path
from typing import Any

import pytest
import structlog.testing
import trio
import trio.testing
from support.clusters import id_of, membership_of, peer_of, record_of, running

from replikv import (
    Cluster,
    ClusterClosedError,
    ConfigurationError,
    MemoryNetwork,
    MemoryTransport,
    Settings,
    WrongClusterError,
)
from replikv.peer.bootstrap.joining import Joiner
from replikv.peer.membership.description import Description
from replikv.peer.membership.messages import JoinRequest, encode_request
from replikv.peer.network.sizes import announced
from replikv.storage.memory import VolatileStorage
from replikv.transport.base import Hello

# -- with a disk -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("again", ["the same command line", "the directory alone"])
async def test_a_joined_peer_restarts_from_its_disk(autojump_clock: trio.abc.Clock, tmp_path: Path, again: str) -> None:
    """After a restart, it is the same member, and does not need the addresses in ``join=``."""
    async with running("abc", disks=tmp_path) as peers:
        await peers["a"].store.put("k", 1)
        joined = await peers.join("d")
        assert 1 == joined.store["k"]
        await peers.roles("abcd")
        before = peer_of(joined).identity
        await peers.shutdown("d")
        await peers["b"].store.put("k", 2)
        if again == "the same command line":
            back = await peers.join("d", via="x")
        else:
            back = await peers.restart("d")
        assert before == peer_of(back).identity
        assert 2 == await back.store.get("k")
        await peers.roles("abcd")
        await peers.converge()


async def test_a_cluster_grown_from_one_member_survives_a_full_restart(
    autojump_clock: trio.abc.Clock, tmp_path: Path
) -> None:
    """Each peer restarts with only its data directory."""
    async with running("a", disks=tmp_path) as peers:
        await peers.join("b")
        await peers.join("c", via="b")
        await peers.roles("abc")
        await peers["c"].store.put("k", 1)
        cluster_id = peers["a"].status().cluster_id
        for node_id in "abc":
            await peers.shutdown(node_id)
        for node_id in "abc":
            assert cluster_id == (await peers.restart(node_id)).status().cluster_id
        assert 1 == await peers["a"].store.get("k")
        await peers.roles("abc")


async def test_a_joiner_is_recognized_after_a_crash(
    autojump_clock: trio.abc.Clock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If it crashes between its addition and its snapshot, it returns with the same incarnation, and is accepted."""
    async with running("abc", disks=tmp_path) as peers:
        await peers["a"].store.put("k", 1)
        with monkeypatch.context() as patch, trio.CancelScope() as crash:

            async def crashes(*_: object) -> None:
                crash.cancel()
                await trio.sleep_forever()

            patch.setattr("replikv.peer.bootstrap.joining.receive_initial_snapshot", crashes)
            await peers.join("d")
        assert crash.cancelled_caught
        assert not (tmp_path / "d" / "meta").exists()
        with trio.fail_after(5):
            while "d" not in membership_of(peers["b"]).ids:  # noqa: ASYNC110  # nothing to wait on
                await trio.sleep(0.1)
        incarnation = record_of(peers["b"], "d").incarnation
        assert incarnation
        await trio.sleep(20)  # as a learner it costs nobody anything
        joined = await peers.join("d", via="b")
        assert incarnation == peer_of(joined).identity.incarnation
        assert 1 == joined.store["k"]
        await peers.roles("abcd")


# -- waiting -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_a_joiner_waits_while_the_member_that_it_contacts_is_partitioned(autojump_clock: trio.abc.Clock) -> None:
    """It logs the reason, though not at every attempt, and joins once that member has a leader again."""
    async with running("abc") as peers, trio.open_nursery() as nursery:
        await peers["a"].store.put("k", 1)
        follower = id_of((await peers.followers())[0])
        peers.network.partition({follower, "d"}, {*"abc"} - {follower})
        with structlog.testing.capture_logs() as logs:
            nursery.start_soon(lambda: peers.join("d", via=follower))
            await trio.sleep(120)
            said = [line["reason"] for line in logs if line["event"] == "waiting to join" and line["node"] == "d"]
        assert any("no leader; 2 of 3 voters cannot be reached" in reason for reason in said)
        assert len(said) < 20
        assert "d" not in membership_of(peers[follower]).ids
        peers.network.heal()
        await peers.roles("abcd", within_s=30)
        assert 1 == peers["d"].store["k"]


async def test_a_joiner_waits_until_a_member_answers(autojump_clock: trio.abc.Clock) -> None:
    """No member is running yet. The joiner logs each address that it tries once, and joins when the members start."""
    async with running("abc", absent="abc") as peers, trio.open_nursery() as nursery:
        with structlog.testing.capture_logs() as logs:
            nursery.start_soon(lambda: peers.join("d", via="ab"))
            await trio.sleep(600)
        said = [line for line in logs if line["event"] == "waiting to join"]
        assert ["memory-a", "memory-b"] == sorted({line["asked"] for line in said})
        assert all("no peer listens" in line["reason"] for line in said)
        assert 2 == len(said)  # not at every attempt
        with structlog.testing.capture_logs() as logs:
            for node_id in "abc":
                await peers.start(node_id)
            await peers.roles("abcd", within_s=30)
        assert ["warning"] == [line["log_level"] for line in logs if line["event"] == "joined"]


async def test_a_quick_join_logs_no_warning(autojump_clock: trio.abc.Clock) -> None:
    """The members start half a second after the joiner."""
    async with running("abc", absent="abc") as peers, trio.open_nursery() as nursery:
        with structlog.testing.capture_logs() as logs:
            nursery.start_soon(lambda: peers.join("d", via="ab"))
            await trio.sleep(0.5)
            for node_id in "abc":
                await peers.start(node_id)
            await peers.roles("abcd", within_s=30)
        assert [] == [line for line in logs if line["log_level"] == "warning"]


async def test_a_cancelled_join_leaves_a_reusable_data_directory(
    autojump_clock: trio.abc.Clock, tmp_path: Path
) -> None:
    async with running("a", disks=tmp_path) as peers:
        joining = peers.make_joining("d", via="x")
        with trio.move_on_after(30) as scope:
            async with joining:
                pytest.fail("entered")
        assert scope.cancelled_caught
        with pytest.raises(ClusterClosedError):
            joining.status()
        assert ["incarnation", "lock", "snapshots", "wal"] == sorted(p.name for p in (tmp_path / "d").iterdir())
        await peers.join("d")
        await peers.roles("ad")


async def test_another_task_can_shut_down_a_waiting_joiner(autojump_clock: trio.abc.Clock) -> None:
    async with running("a") as peers, trio.open_nursery() as nursery:
        joining = peers.make_joining("d", via="x")

        async def run() -> None:
            with pytest.raises(RuntimeError, match="started"):
                await nursery.start(joining.run)

        nursery.start_soon(run)
        await trio.sleep(5)
        with trio.fail_after(5):
            await joining.shutdown()


@pytest.mark.slow
async def test_ten_peers_join_at_once(autojump_clock: trio.abc.Clock) -> None:
    """They are added one after the other, and become voters up to the maximum."""
    async with running("abc") as peers:
        await peers["a"].store.put("k", 1)
        async with trio.open_nursery() as nursery:
            for number, node_id in enumerate("defghijklm"):
                nursery.start_soon(functools.partial(peers.join, node_id, via="abc"[number % 3]))
        assert [1] * 13 == [cluster.store["k"] for cluster in peers.all]
        await trio.sleep(10)
        roles = [member.role for member in peers["m"].status().members.values()]
        assert (5, 8) == (roles.count("voter"), roles.count("learner"))
        await peers.converge()


async def test_a_join_survives_the_loss_of_the_leader(autojump_clock: trio.abc.Clock, monkeypatch: Any) -> None:
    """The next leader either adds the peer or finds that it is already a member."""
    async with running("abcde") as peers, trio.open_nursery() as nursery:
        leader = id_of(await peers.leader())
        peers.network.set_faults(delay_s=(0.05, 0.05))
        nursery.start_soon(lambda: peers.join("x", via="".join({*"abcde"} - {leader})))
        await trio.sleep(0.5)
        await peers.kill(leader)
        with trio.fail_after(30):
            while "x" not in {id_of(cluster) for cluster in peers.all}:  # noqa: ASYNC110  # nothing to wait on
                await trio.sleep(0.1)
        await peers["x"].store.put("k", 1)
        assert "x" in peers["x"].status().members


# -- what they say of themselves ---------------------------------------------------------------------------------------


async def test_the_membership_records_zone_version_and_storage(autojump_clock: trio.abc.Clock, tmp_path: Path) -> None:
    """This covers both initial members and members that join later."""
    async with running("ab", settings=Settings(zone="east")) as peers:
        await peers.join("c", settings=Settings(zone="west"), learner=True)
        await peers.join("d")
        await peers.leader()
        await trio.sleep(5)
        for cluster in peers.all:
            known = {node_id: dict(record.attributes) for node_id, record in membership_of(cluster).members.items()}
            version = known["a"]["version"]
            assert version
            commands = str(peer_of(cluster).replica.supported_versions.commands)
            alike = {"commands": commands, "storage": "memory", "version": version, **announced(Settings()).encode()}
            alike |= {"origin": peers["a"].status().origin, "spreads": "yes", "marks": "yes"}
            assert {
                "a": {**alike, "zone": "east"},
                "b": {**alike, "zone": "east"},
                "c": {**alike, "zone": "west", "learner": "always"},
                "d": {**alike, "zone": "east"},
            } == known


async def test_a_new_zone_is_recorded_after_a_restart(autojump_clock: trio.abc.Clock, tmp_path: Path) -> None:
    """Votes are distributed by zone, so the membership must follow a peer that moves."""
    async with running("abc", disks=tmp_path) as peers:
        await peers["a"].store.put("k", 1)
        await peers.shutdown("b")
        await peers.restart("b", settings=Settings(zone="north"))
        await trio.sleep(5)
        assert ["north"] * 3 == [record_of(cluster, "b").attributes["zone"] for cluster in peers.all]
        assert "storage" not in record_of(peers["a"], "b").attributes


# -- refusals ----------------------------------------------------------------------------------------------------------


async def refused(cluster: Cluster, error: type[Exception], match: str, *, within_s: float = 60.0) -> None:
    """Check that the block of the cluster raises this error, at its beginning or later."""
    with trio.fail_after(within_s), pytest.raises(error, match=match):
        async with cluster:
            await trio.sleep_forever()


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("taken", ["a", "b", "c", "d"])
async def test_a_joiner_with_a_taken_node_id_is_refused(autojump_clock: trio.abc.Clock, taken: str) -> None:
    """The new peer is rejected if a leader, follower or learner has its id. That member is not affected."""
    async with running("abc") as peers:
        await peers.join("d", learner=True)
        await peers["a"].store.put("k", 1)
        await trio.sleep(2)
        before = [cluster.status().term for cluster in peers.all]
        via = "".join({*"abc"} - {taken})
        for asked in (via, taken):
            second = peers.make_joining(taken, via=asked, address="memory-second")
            await refused(second, WrongClusterError, rf"another process runs as '{taken}'.*give each its own node id")
        assert before == [cluster.status().term for cluster in peers.all]
        await peers[taken].store.put("k", 2)


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [0.0, 0.01, 0.1, 1.0])
async def test_only_one_of_two_joiners_with_one_id_is_admitted(autojump_clock: trio.abc.Clock, seconds: float) -> None:
    """They join at about the same time. One becomes a member, and the other gets WrongClusterError."""
    async with running("abc") as peers:
        await peers["a"].store.put("k", 1)
        entered: list[str] = []
        errors: list[str] = []
        async with trio.open_nursery() as nursery:

            async def join(address: str) -> None:
                try:
                    async with peers.make_joining("d", address=address) as cluster:
                        entered.append(address)
                        await trio.sleep(60)
                        assert 1 == await cluster.store.get("k")
                        await cluster.store.put("by", address)
                except WrongClusterError as exc:
                    errors.append(str(exc))

            nursery.start_soon(join, "memory-one")
            await trio.sleep(seconds)
            nursery.start_soon(join, "memory-other")
        assert 1 == len(errors)
        assert "another process runs as 'd'" in errors[0]
        assert peers["a"].store["by"] in entered


async def test_a_joiner_with_a_taken_address_is_refused(autojump_clock: trio.abc.Clock) -> None:
    """The error names that member and explains what to do. Nothing is changed."""
    async with running("abc") as peers:
        leader = await peers.leader()
        await leader.store.put("k", 1)
        joining = peers.make_joining("d", address="memory-b", listen="memory-d")
        await refused(joining, ConfigurationError, "the address 'memory-b' belongs to 'b': give 'd' its own")
        with pytest.raises(ConfigurationError, match="the address 'memory-b' belongs to 'b'"):
            await leader.add_member("d", "memory-b", learner=True)
        assert {*"abc"} == set(leader.status().members)


@pytest.mark.parametrize("by", ["members", "join"])
async def test_a_wiped_peer_joins_only_after_its_removal(
    autojump_clock: trio.abc.Clock, tmp_path: Path, by: str
) -> None:
    """A peer that has lost its disk is refused under its old id until that id has been removed."""
    async with running("abc", join=False, disks=tmp_path) as peers:
        await peers["a"].store.put("k", 1)
        await trio.sleep(5)
        await peers.shutdown("b")
        await trio.sleep(5)
        wiped = tmp_path / "wiped"
        make = peers.make if by == "members" else peers.make_joining
        await refused(
            make("b", data_dir=wiped),
            WrongClusterError,
            r"'b' is (registered|already a member) with a different data directory.*bring its disk back, or remove 'b'",
        )
        leader = await peers.leader()
        await leader.remove_member("b")
        joined = await peers.join("b", data_dir=tmp_path / "anew")
        assert 1 == joined.store["k"]
        await peers.roles("abc")


async def test_a_wiped_peer_joins_after_its_id_is_added_again(autojump_clock: trio.abc.Clock, tmp_path: Path) -> None:
    """After ``remove_member`` and ``add_member``, the first peer that connects with that id can join."""
    async with running("abc", disks=tmp_path) as peers:
        await peers["a"].store.put("k", 1)
        await trio.sleep(5)
        await peers.shutdown("b")
        leader = await peers.leader()
        await leader.remove_member("b")
        await leader.add_member("b", "memory-b", learner=True)
        joined = await peers.join("b", via="ac", data_dir=tmp_path / "anew")
        assert 1 == joined.store["k"]
        await trio.sleep(5)
        assert [peer_of(joined).identity.incarnation] * 3 == [record_of(c, "b").incarnation for c in peers.all]
        await joined.store.put("k", 2)


async def test_a_disk_from_another_cluster_is_refused(autojump_clock: trio.abc.Clock, tmp_path: Path) -> None:
    """The peer gets WrongClusterError from the cluster at its ``join=`` address."""
    async with running("abc", disks=tmp_path) as peers:
        await peers["a"].store.put("k", 1)
        async with peers.make("d", members={"d": "memory-d"}) as other:
            await other.store.put("k", "other")
            cluster_id = other.status().cluster_id
        await refused(
            peers.make_joining("d"), WrongClusterError, f"it belongs to cluster {cluster_id}.*check join= and data_dir"
        )
        assert {*"abc"} == set(peers["a"].status().members)
        async with peers.make("d", members={"d": "memory-d"}) as other:
            assert "other" == other.store["k"]


# -- strangers ---------------------------------------------------------------------------------------------------------


async def test_a_caller_that_sends_no_request_is_disconnected(autojump_clock: trio.abc.Clock) -> None:
    """Otherwise it would occupy one of a limited number of connection slots forever."""
    async with running("abc") as peers:
        await peers.leader()
        transport = MemoryTransport(peers.network)
        hello = Hello(cluster_id="", node_id="x", incarnation="x1")
        channel = await transport.call("memory-a", hello, Settings())
        with trio.fail_after(15), pytest.raises(trio.EndOfChannel):
            await channel.receive()


class ParticularTransport(MemoryTransport):
    """A transport with its own form of addresses."""

    def _check_address(self, address: str) -> None:
        if not address.startswith("memory-"):
            raise ConfigurationError(f"{address!r} is no address")


async def test_an_invalid_address_in_the_log_stops_no_peer(autojump_clock: trio.abc.Clock) -> None:
    """The address is replicated to every peer, and none of them may fail because of it."""
    network = MemoryNetwork()
    async with (
        Cluster("a", address="memory-a", transport=ParticularTransport(network)) as a,
        Cluster("b", address="memory-b", join=["memory-a"], transport=ParticularTransport(network)) as b,
    ):
        await a.add_member("c", "nonsense", learner=True)
        await trio.sleep(5)
        async with Cluster(
            "d", address="more nonsense", listen="memory-d", join=["memory-a"], transport=ParticularTransport(network)
        ):
            await trio.sleep(5)
            await b.store.put("k", 1)
            assert {*"abcd"} == set(a.status().members)


@pytest.mark.parametrize(
    "request_frame",
    [
        b"A{}",
        b"\x00",
        b'A{"kind":"join","node_id":"\\ud800","incarnation":"d1","address":"x:1"}',
        encode_request(JoinRequest("x", "x1", "")),
    ],
)
async def test_a_malformed_request_from_a_non_member_closes_its_channel_and_changes_nothing(
    autojump_clock: trio.abc.Clock, request_frame: bytes
) -> None:
    async with running("abc") as peers:
        leader = await peers.leader()
        await leader.store.put("k", 1)
        await trio.sleep(5)
        index = leader.status().last_index
        for node_id in "abc":
            transport = MemoryTransport(peers.network)
            hello = Hello(cluster_id="", node_id="x", incarnation="x1")
            channel = await transport.call(f"memory-{node_id}", hello, Settings())
            await channel.send(request_frame)
            with trio.fail_after(15), pytest.raises(trio.EndOfChannel):
                await channel.receive()
        assert index == leader.status().last_index
        await leader.store.put("k", 2)


async def test_a_joiner_reports_how_long_it_has_waited_and_why(autojump_clock: trio.abc.Clock) -> None:
    """``doctor()`` uses this diagnosis to explain why the peer has not started yet."""
    joiner = Joiner(MemoryTransport(), Settings(), node_id="d", address="m-d", listen="m-d", description=Description())
    assert joiner.diagnosis() == "joining for 0.0 s: no member has answered yet"
    with trio.move_on_after(5):
        await joiner.join(VolatileStorage(), lambda: ["m-a"])
    assert joiner.diagnosis() == (
        "joining for 5.0 s: cannot connect to 'm-a': no peer listens on 'm-a'; join= needs a running cluster: to"
        " bootstrap one, pass members= or expect="
    )


async def test_the_doctor_reports_another_cluster_at_a_members_address(
    autojump_clock: trio.abc.Clock, tmp_path: Path
) -> None:
    """This explains why there is no leader."""
    network = MemoryNetwork()
    async with Cluster("b", address="memory-b", transport=MemoryTransport(network)):
        members = {"a": "memory-a", "b": "memory-b"}
        async with Cluster("a", members=members, join=False, transport=MemoryTransport(network)) as cluster:
            await trio.sleep(5)
            assert any("wrong-cluster" in reason and "'b'" in reason for reason in cluster.doctor())
