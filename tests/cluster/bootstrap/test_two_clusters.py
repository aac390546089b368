"""Two clusters on one network never exchange data, however their addresses are reassigned."""

import contextlib
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import structlog.testing
import trio
from support.clusters import Peers, peer_of, running

from replikv import Cluster, Settings, WrongClusterError
from replikv.offline.recover import recover
from replikv.offline.restore import restore
from replikv.peer.membership.admission import Admission

SMALL = Settings(wal_segment_bytes=65536)
PRODUCTION, STAGING = Settings(cluster_name="production"), Settings(cluster_name="staging")


async def start(peers: Peers, node_id: str, *, join: bool = True) -> Cluster:
    """With the arguments of a manifest."""
    return await peers.start(node_id, members=peers.members, join=list(peers.members.values()) if join else ())


@contextlib.asynccontextmanager
async def twins(disks: Path | None) -> AsyncIterator[tuple[Peers, Peers]]:
    """Production and staging, with the same cluster id. In each, another member has joined again."""
    async with running(absent="abc", disks=disks and disks / "production") as production:
        staging = Peers("abc", Settings(), production.network, production._nursery, disks and disks / "staging")
        staging.members = {node_id: f"staging-{node_id}" for node_id in "abc"}
        for name, peers, lost in (("production", production, "b"), ("staging", staging, "a")):
            for node_id in "abc":
                await start(peers, node_id)
            await peers["c"].store.put(name, 1)
            await trio.sleep(0.5)
            await peers.shutdown(lost)
            if disks is not None:
                shutil.rmtree(disks / name / lost)
            await (await start(peers, lost)).wait_ready()
        for value in range(20):
            await staging["a"].store.put("staging", value)
        yield production, staging
        for name, peers in (("production", production), ("staging", staging)):
            for cluster in peers.all:
                await cluster.store.put(name, "last")
                assert [name] == list(cluster.store)
            assert {} == peers.removed
        for cluster in staging.all:
            await cluster.shutdown()


@pytest.mark.portable
@pytest.mark.parametrize("data", ["kept", "kept, without origins", "lost", "in memory", "in memory, without join"])
async def test_a_member_that_takes_over_another_clusters_address_rejoins_its_own_cluster(
    autojump_clock: trio.abc.Clock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, data: str
) -> None:
    """The other cluster dials it at that address. This holds even if the member has no data, or in the middle of an
    upgrade.
    """
    if "without origins" in data:
        monkeypatch.setattr(Admission, "_first_origin", lambda _: "")
    async with twins(None if "memory" in data else tmp_path) as (production, staging):
        await staging["c"].transfer_leadership("c")
        for peers in (production, staging):
            await peers.shutdown("b")
        await staging["c"].transfer_leadership("a")
        if data == "lost":
            shutil.rmtree(tmp_path / "production" / "b")
        production.members["b"] = staging.members["b"]
        moved = await start(production, "b", join="without join" not in data)
        seen: set[str] = set()
        moved.store.subscribe(lambda change: seen.add(change.key), snapshot=True)
        await trio.sleep(5)
        assert {"production"} == seen
        assert [] == production["a"].doctor()


@pytest.mark.slow
async def test_an_empty_peer_waits_for_the_cluster_that_join_names(
    autojump_clock: trio.abc.Clock, tmp_path: Path
) -> None:
    """While that cluster is down, it does not follow another one that dials it."""
    async with twins(tmp_path) as (production, staging):
        await staging.shutdown("b")
        for node_id in "abc":
            await production.shutdown(node_id)
        shutil.rmtree(tmp_path / "production" / "b")
        production.members["b"] = staging.members["b"]
        empty = await start(production, "b")
        await trio.sleep(8)
        assert [] == list(empty.store)
        for node_id in "ac":
            await start(production, node_id)


@pytest.mark.portable
async def test_a_new_peer_waits_if_its_join_addresses_belong_to_different_clusters(
    autojump_clock: trio.abc.Clock,
) -> None:
    """It cannot know which cluster is meant, and says so. The two clusters differ only in their origins."""
    async with twins(None) as (production, staging), trio.open_nursery() as nursery:
        statuses = [cluster.status() for cluster in (*production.all, *staging.all)]
        assert 1 == len({status.cluster_id for status in statuses})
        assert [statuses[0].origin] * 3 + [statuses[3].origin] * 3 == [status.origin for status in statuses]
        assert statuses[0].origin != statuses[3].origin
        new = production.make("d", address="memory-d", join=["staging-a", "memory-a"])
        nursery.start_soon(new.run)
        await trio.sleep(4)
        assert "staging-a and memory-a belong to different clusters" in new.doctor()[0]
        nursery.cancel_scope.cancel()


async def test_a_member_keeps_running_if_its_join_address_now_belongs_to_another_cluster(
    autojump_clock: trio.abc.Clock, tmp_path: Path
) -> None:
    async with running("ab", disks=tmp_path) as peers:
        await (await peers.join("c")).wait_ready()
        await peers.shutdown("c")
        async with peers.make("x", members={"x": "memory-x"}):
            member = await peers.join("c", via="x")
            await trio.sleep(5)
            await member.store.put("key", 1)


@pytest.mark.parametrize("word", ["removed", "machine-missing", "wrong-incarnation"])
async def test_a_refusal_from_a_non_member_does_not_stop_a_peer(autojump_clock: trio.abc.Clock, word: str) -> None:
    """The same refusal from a member would stop it."""
    async with running() as peers:
        await peers["a"].store.put("key", 1)
        identities = [peer_of(cluster).identity for cluster in peers.all]
        for cluster, identity in zip(peers.all, identities, strict=True):
            peer_of(cluster).supervisor.connections.refused("x", f"{word}: not {identity.incarnation[:8]}")
        await trio.sleep(1)
        assert identities == [peer_of(cluster).identity for cluster in peers.all]


async def test_the_origin_survives_removal_of_the_initial_member_a_snapshot_and_a_restart(
    autojump_clock: trio.abc.Clock, tmp_path: Path
) -> None:
    async with running("a", disks=tmp_path) as peers:
        await (await peers.join("b")).wait_ready()
        origin = peers["a"].status().origin
        await peers["b"].remove_member("a")
        await peers["b"].snapshot()
        await trio.sleep(3)
        await peers.shutdown("b")
        assert "" != origin == (await peers.restart("b")).status().origin


@pytest.mark.parametrize("theirs", ["production", ""])
@pytest.mark.parametrize("via", ["a", "b"])
async def test_a_joiner_with_a_different_cluster_name_is_refused(
    autojump_clock: trio.abc.Clock, theirs: str, via: str
) -> None:
    """The error shows both names, even if the contacted member has no name in its own settings."""
    async with running("a", settings=Settings(cluster_name=theirs)) as peers:
        await peers.join("b", settings=Settings())
        with pytest.raises(WrongClusterError, match=f"cluster_name='staging'.*cluster_name='{theirs}'"):
            await peers.make_joining("s", via=via, settings=STAGING).run()
        assert {"a", "b"} == set(peers["a"].status().members)


async def test_the_cluster_name_survives_a_restart_without_the_setting(
    autojump_clock: trio.abc.Clock, tmp_path: Path
) -> None:
    """A peer with that name can still join. A peer without a name can too, with a warning."""
    async with running("a", settings=PRODUCTION, disks=tmp_path) as peers:
        await trio.sleep(1)
        await peers.shutdown("a")
        await peers.restart("a", settings=Settings())
        await trio.sleep(1)
        with pytest.raises(WrongClusterError, match=r"'staging'.*'production'"):
            await peers.make_joining("s", settings=STAGING).run()
        with structlog.testing.capture_logs() as logs:
            await peers.join("b", settings=Settings())
            await peers.join("c")
        (warning,) = [line for line in logs if line["event"] == "joined without a cluster name"]
        assert ("b", True) == (warning["node"], "'production'" in warning["reason"])


async def test_a_join_address_whose_cluster_has_a_different_name_is_skipped(autojump_clock: trio.abc.Clock) -> None:
    """The peer joins through the next address in ``join=``."""
    async with running("a", settings=PRODUCTION) as peers, peers.make("s", STAGING, members={"s": "memory-s"}):
        assert {"a", "b"} == set((await peers.join("b", via="sa")).status().members)


@pytest.mark.portable
async def test_restore_and_recover_give_new_origins(autojump_clock: trio.abc.Clock, tmp_path: Path) -> None:
    """This holds even if one backup is restored twice for the same members, which gives the same cluster id."""
    origins = set()
    for name in ("first", "restored", "restored again"):
        async with running("ab", absent="" if name == "first" else "ab", disks=tmp_path / name) as peers:
            for node_id in "" if name == "first" else "ab":
                restore(tmp_path / "backup", tmp_path / name / node_id, node_id, members=peers.members, settings=SMALL)
                await peers.restart(node_id)
            await peers["a"].store.put("key", 1)
            await trio.sleep(0.5)
            origins.add(peers["a"].status().origin)
            if name == "first":
                await peers["a"].backup(tmp_path / "backup")
    recover(tmp_path / "first" / "a", {"a": None, "b": None}, settings=SMALL)
    async with running(absent="abc", disks=tmp_path / "first") as peers:
        await peers.restart("a")
        await (await peers.join("b", settings=PRODUCTION, data_dir=tmp_path / "b")).wait_ready()
        origins.add(peers["b"].status().origin)
    assert 4 == len(origins - {""})
