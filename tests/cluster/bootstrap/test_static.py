"""The same arguments work for every start: they bootstrap a cluster, restart a peer, or rejoin after a removal or a
lost disk.

As long as one of the listed members has the data, two clusters never accept writes side by side.
"""

import random
import shutil

import pytest
import structlog.testing
import trio
from support.clusters import Peers, peer_of, running

from replikv import (
    Cluster,
    ConfigurationError,
    MemoryTransport,
    RemovedError,
    ReplikvError,
    Settings,
    UnavailableError,
    WrongClusterError,
)
from replikv.offline.recover import recover


def everywhere(peers: Peers) -> dict[str, object]:
    """The arguments for every start: the founding members, and the addresses of a running cluster."""
    return {"members": peers.members, "join": list(peers.members.values())}


async def start_all(peers: Peers, node_ids: str = "abc") -> None:
    for node_id in node_ids:
        await peers.start(node_id, **everywhere(peers))


# -- the first start ---------------------------------------------------------------------------------------------------


async def test_members_alone_form_no_second_cluster_when_two_disks_are_lost(autojump_clock, tmp_path) -> None:
    async with running("abc", disks=tmp_path) as peers:
        await peers["c"].store.put("orders", 1000)
        for node_id in "abc":
            await peers.shutdown(node_id)
        for node_id in "ab":
            shutil.rmtree(tmp_path / node_id)
            await peers.start(node_id)
        await trio.sleep(peers.settings.founding_timeout_s)
        with pytest.raises(UnavailableError):
            await peers["a"].store.increment("orders")


async def test_a_cluster_bootstraps_immediately_once_all_members_are_running(autojump_clock) -> None:
    """One peer campaigns as soon as the last one has started, without waiting for an election timeout."""
    async with running("abc") as peers:
        begun = trio.current_time()
        await peers["c"].store.put("k", 1)
        assert trio.current_time() < begun + peers.settings.election_timeout_s


@pytest.mark.parametrize(("absent", "part"), [("c", 0.5), ("a", 1.0)])
async def test_a_majority_bootstraps_without_the_third_member_after_a_delay(autojump_clock, absent, part) -> None:
    """The third member might have data, so nothing is written during the delay. A put issued at startup still succeeds
    within its timeout.
    """
    async with running("abc", absent=absent) as peers:
        begun = trio.current_time()
        assert peers["b"].doctor() == []
        await trio.sleep(4)
        assert f"has waited 4.0 s to hear from {absent}:" in peers["b"].doctor()[0]
        await peers["b"].store.put("k", 1)
        took_s = trio.current_time() - begun
        assert part * peers.settings.founding_timeout_s <= took_s < peers.settings.request_timeout_s
        late = await peers.start(absent)
        assert 1 == await late.store.get("k")
        await peers.roles("abc")


@pytest.mark.portable
@pytest.mark.parametrize("first", ["a", "ab"])
async def test_with_join_the_bootstrap_waits_for_every_listed_member(autojump_clock, tmp_path, first) -> None:
    """``doctor()`` reports this, so an operator who starts the members one by one can see why they wait."""
    async with running("abc", absent="abc", disks=tmp_path) as peers:
        await start_all(peers, first)
        await trio.sleep(100)
        with pytest.raises(UnavailableError):
            await peers["a"].store.put("k", 1)
        assert "the cluster starts once all listed members are running" in peers["a"].doctor()[0]
        await start_all(peers, "abc"[len(first) :])
        await peers["a"].store.put("k", 1)
        await peers.roles("abc")


@pytest.mark.portable
@pytest.mark.parametrize("joining", [True, False])
async def test_a_mistyped_member_list_can_be_corrected_before_the_bootstrap(autojump_clock, tmp_path, joining) -> None:
    """The members are restarted one after the other, and the list may change several times."""
    async with running("abc", absent="abc", disks=tmp_path) as peers:
        right = {"members": peers.members, "join": list(peers.members.values()) if joining else ()}
        wrong = {**right, "members": {"a": "memory-a", "b": "memory-b", "typo": "memory-typo", "d": "memory-d"}}
        for node_id in "ab":
            await peers.start(node_id, **wrong)
        for arguments in (right, wrong, right):
            for node_id in "ab":
                await trio.sleep(1)
                await peers.shutdown(node_id)
                await peers.start(node_id, **arguments)
        await peers.start("c", **right)
        await peers.roles("abc")
        await peers["c"].store.put("k", 1)


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("late", [0.0, 5.0])
async def test_losing_a_disk_before_the_bootstrap_does_not_block_it(autojump_clock, tmp_path, late) -> None:
    """The disk held no data yet."""
    async with running("abc", absent="abc", disks=tmp_path) as peers:
        await start_all(peers, "ab")
        await trio.sleep(3)
        await peers.shutdown("b")
        shutil.rmtree(tmp_path / "b")
        await start_all(peers, "b")
        await trio.sleep(late)
        await start_all(peers, "c")
        await peers.roles("abc")
        await peers["b"].store.put("k", 1)


@pytest.mark.slow
async def test_an_initial_member_can_join_through_a_newly_elected_leader(autojump_clock) -> None:
    """That leader's log does not contain a membership change yet."""
    async with running("abc", absent="b") as peers:
        while not (leaders := [node_id for node_id in "ac" if peers[node_id].is_leader]):  # noqa: ASYNC110  # no event
            await trio.sleep(0.001)
        joined = await peers.join("b", via=leaders[0])
        await peers.roles("abc")
        await joined.store.put("k", 1)


# -- later starts ------------------------------------------------------------------------------------------------------


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("emptied", [True, False])
@pytest.mark.parametrize("late", [0.0, 6.0, 60.0])
async def test_removed_members_rejoin_with_their_original_arguments(autojump_clock, tmp_path, emptied, late) -> None:
    """They accept no writes until the only member with the data starts, which it does last."""
    async with running("abc", absent="abc", disks=tmp_path) as peers:
        await start_all(peers)
        await peers["a"].store.put("orders", 17)
        for node_id in "cb":
            await peers["a"].remove_member(node_id)
        await trio.sleep(10)
        assert {"b", "c"} == set(peers.removed)
        await peers.shutdown("a")
        if emptied:
            for node_id in "bc":
                shutil.rmtree(tmp_path / node_id)
        await start_all(peers, "bc")
        await trio.sleep(late)
        for node_id in "bc":
            with pytest.raises(UnavailableError):
                await peers[node_id].store.put("orders", 1)
        await start_all(peers, "a")
        await peers.roles("abc", within_s=30)
        assert 17 == await peers["b"].store.get("orders")
        assert 17 == peers["c"].store["orders"]
        async with peers["c"].store.lease() as lease:  # it is a member as any other
            await peers["c"].store.put("held", 1, lease=lease)


@pytest.mark.parametrize("emptied", [True, False])
async def test_rejoining_members_cause_no_unexpected_warnings(autojump_clock, tmp_path, emptied) -> None:
    """Two members that were removed or lost their disks rejoin automatically. The only warning is "rejoining
    cluster".
    """
    async with running("abcde", absent="abcde", disks=tmp_path) as peers:
        await start_all(peers, "abcde")
        await peers["a"].store.put("k", 1)
        if not emptied:
            await peers["a"].change_members(remove=["d", "e"])
            await trio.sleep(10)
        for node_id in "de":
            if emptied:
                await peers.shutdown(node_id)
                shutil.rmtree(tmp_path / node_id)
        with structlog.testing.capture_logs() as logs:
            await start_all(peers, "de")
            await peers.roles("abcde", within_s=30)
        warnings = [line for line in logs if line["log_level"] == "warning" and line["event"] != "rejoining cluster"]
        assert [] == warnings


async def test_a_removed_member_gets_removed_error_once(autojump_clock, tmp_path) -> None:
    """It was down when it was removed. Its next start raises RemovedError, and the one after that rejoins."""
    async with running("abc", join=False, disks=tmp_path) as peers:
        await peers["a"].store.put("k", 1)
        await peers.shutdown("c")
        await peers["a"].remove_member("c")
        with pytest.raises(RemovedError, match="removed"):
            async with peers.make("c"):
                await trio.sleep_forever()
        await peers.start("c")
        await peers.roles("abc")
        assert 1 == peers["c"].store["k"]


async def test_a_member_that_was_removed_while_down_rejoins_on_its_next_start(autojump_clock, tmp_path) -> None:
    """With both ``join=`` and ``members=``, the start succeeds even though the disk still has the removed member's
    data.
    """
    async with running("abc", absent="abc", disks=tmp_path) as peers:
        await start_all(peers)
        await peers["a"].store.put("k", 1)
        await peers.shutdown("c")
        await peers["a"].remove_member("c")
        await peers["a"].store.put("k", 2)
        cluster = await peers.start("c", **everywhere(peers))
        await cluster.wait_ready()
        assert 2 == cluster.store["k"]
        assert {} == peers.removed
        await peers["a"].remove_member("c")  # a member that takes part ends
        await trio.sleep(10)
        assert {"c"} == set(peers.removed)


@pytest.mark.slow
@pytest.mark.parametrize("recovered_before", [False, True])
async def test_the_doctor_reports_a_lost_majority_of_disks(autojump_clock, tmp_path, recovered_before) -> None:
    """The members that lost their disks report the response from the last remaining voter."""

    async def lose_disks():
        await peers.roles("abc", within_s=60)
        await peers["a"].store.put("k", 1)
        await trio.sleep(2)
        for node_id in "abc":
            await peers.shutdown(node_id)
        for node_id in "ab":
            shutil.rmtree(tmp_path / node_id)

    async with running("abc", absent="abc", disks=tmp_path) as peers:
        await start_all(peers)
        await lose_disks()
        if recovered_before:
            recover(tmp_path / "c", dict.fromkeys("abc"))
            await start_all(peers, "cab")
            await lose_disks()
        await start_all(peers)
        await trio.sleep(60)
        for _ in range(50):
            await trio.sleep(0.1)
            assert "their disks are lost" in peers["c"].doctor()[0]
            for node_id in "ab":
                assert "no leader; 2 of 3 voters cannot be reached from c: a, b" in peers[node_id].doctor()[0]


async def grow_from_one(peers) -> dict[str, object]:
    """Found a cluster of a, put a key, and let b and c join. Returns the arguments that all of them have."""
    arguments = {"members": peers.members, "join": [f"memory-{node_id}" for node_id in "abc"]}
    await peers.start("a", **arguments)
    await peers["a"].store.put("k", 1)
    for node_id in "bc":
        await peers.start(node_id, address=f"memory-{node_id}", **arguments)
    await peers.roles("abc")
    return arguments


@pytest.mark.slow
async def test_a_cluster_does_not_bootstrap_while_name_resolution_fails(autojump_clock, tmp_path, monkeypatch) -> None:
    """The only listed member has lost its disk. It cannot resolve the addresses of the members that have the data, so
    it waits.
    """
    async with running("a", absent="a", disks=tmp_path) as peers:
        arguments = await grow_from_one(peers)
        await peers.shutdown("a")
        shutil.rmtree(tmp_path / "a")
        with monkeypatch.context() as patch:

            async def resolve(*_):
                return []

            patch.setattr(MemoryTransport, "resolve", resolve)
            again = await peers.start("a", **arguments)
            peers.network.isolate("a")
            await trio.sleep(60)
            with pytest.raises(UnavailableError):
                await again.store.put("k", 2)
            assert "none of the host names in join= or address= can be resolved" in again.doctor()[0]
        peers.network.heal()
        assert 1 == await again.store.get("k")
        await peers.roles("abc")


async def test_a_member_that_lost_its_disk_rejoins_automatically_only_with_join(autojump_clock, tmp_path) -> None:
    """With ``join=False``, each start fails with an error that explains what to do, and leaves nothing to clean up."""
    async with running("abc", join=False, disks=tmp_path) as peers:
        await peers["a"].store.put("k", 1)
        await trio.sleep(2)
        await peers.shutdown("c")
        shutil.rmtree(tmp_path / "c")
        for _ in range(2):
            with pytest.raises(WrongClusterError, match="bring its disk back, or remove 'c'"):
                async with peers.make("c"):
                    await trio.sleep_forever()
        incarnation = peer_of(peers["a"]).supervisor.runtime.admission.known_incarnation("c")
        cluster = await peers.start("c", **everywhere(peers))
        await cluster.wait_ready()
        assert 1 == cluster.store["k"]
        assert incarnation != peer_of(cluster).identity.incarnation
        await peers.shutdown("c")
        shutil.rmtree(tmp_path / "c")
        with pytest.raises(WrongClusterError):
            async with peers.make("c"):
                await trio.sleep_forever()
        await peers["a"].remove_member("c")
        await peers.start("c")  # the directory of the start that was refused does no harm
        await peers.roles("abc")


@pytest.mark.parametrize("order", ["abc", "bca"])
async def test_a_single_member_grows_to_three_when_its_member_list_is_extended(autojump_clock, tmp_path, order) -> None:
    """Whichever starts first, the new peers join the existing member instead of bootstrapping their own cluster."""
    async with running("a", disks=tmp_path) as peers:
        await peers["a"].store.put("k", 1)
        await peers.shutdown("a")
        peers.members = {node_id: f"memory-{node_id}" for node_id in "abc"}
        for node_id in order:
            await peers.start(node_id, **everywhere(peers))
            await trio.sleep(5)
        await peers.roles("abc")
        assert [1, 1, 1] == [cluster.store["k"] for cluster in peers.all]


@pytest.mark.parametrize("removed", [True, False])
async def test_initial_members_without_data_rejoin_the_members_that_joined_later(
    autojump_clock, tmp_path, removed
) -> None:
    """The only listed member has lost its disk, and must not bootstrap a second cluster."""
    async with running("a", absent="a", disks=tmp_path) as peers:
        arguments = await grow_from_one(peers)
        if removed:
            await peers["b"].remove_member("a")
            await trio.sleep(10)
        else:
            await peers.shutdown("a")
        shutil.rmtree(tmp_path / "a")
        again = await peers.start("a", **arguments)
        assert 1 == await again.store.get("k")
        await peers.roles("abc")


@pytest.mark.portable
async def test_the_list_of_initial_members_can_change(autojump_clock, tmp_path) -> None:
    """Other members have joined since the bootstrap, and the original member has been removed."""
    async with running("a", disks=tmp_path) as peers:
        await peers["a"].store.put("k", 1)
        for node_id in "bcd":
            await peers.join(node_id)
        await peers.roles("abcd")
        await peers["b"].remove_member("a")
        await trio.sleep(10)
        peers.members = {node_id: f"memory-{node_id}" for node_id in "cde"}
        for node_id in "cde":
            if node_id != "e":
                await peers.shutdown(node_id)
            await peers.start(node_id, **everywhere(peers))
            await peers[node_id].wait_ready()
        assert 1 == peers["e"].store["k"]


async def test_an_unlisted_peer_joins_with_the_same_arguments_as_the_initial_members(autojump_clock, tmp_path) -> None:
    """This works even if it starts before them."""
    async with running("abc", absent="abc", disks=tmp_path) as peers, trio.open_nursery() as nursery:
        arguments = everywhere(peers)
        nursery.start_soon(lambda: peers.start("d", address="memory-d", **arguments))
        await trio.sleep(5)
        await start_all(peers)
        await peers.roles("abcd")
        with pytest.raises(ConfigurationError, match="not among the members"):
            Cluster("d", members=peers.members)


async def test_clusters_with_different_names_stay_apart(autojump_clock, tmp_path) -> None:
    """A peer does not join another cluster at the given addresses."""
    async with running("ab", disks=tmp_path) as peers:
        await peers["a"].store.put("k", 1)
        await peers.shutdown("b")
        settings = Settings(cluster_name="other", request_timeout_s=3)
        stranger = peers.make("b", settings, data_dir=tmp_path / "other", **everywhere(peers))
        async with stranger:
            await trio.sleep(20)
            with pytest.raises(UnavailableError):
                await stranger.store.put("k", 2)
            assert any("wrong-cluster" in reason for reason in stranger.doctor())


# -- anything, in any order --------------------------------------------------------------------------------------------


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("seed", [*range(6), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(6, 12))])
async def test_random_failures_never_create_a_second_cluster_or_lose_a_write(autojump_clock, tmp_path, seed) -> None:
    """Peers with fixed arguments are killed, wiped, removed and started at random. No acknowledged write is lost as
    long as a majority of the disks is intact at every moment.
    """
    chance = random.Random(seed)
    async with running("abc", absent="abc", disks=tmp_path, request_timeout_s=4.0) as peers:
        up: set[str] = set()
        last = 0
        for number in range(1, 40):
            what = chance.choice(["start", "start", "start", "kill", "empty", "remove", "put", "put"])
            node_id = chance.choice("abc")
            whole = up == {*"abc"} and await is_whole(peers)
            if what == "start" and node_id not in up:
                await peers.start(node_id, **everywhere(peers))
                up.add(node_id)
            elif what == "kill" and node_id in up:
                await peers.kill(node_id)
                up.discard(node_id)
            elif what == "empty" and whole:  # the others vote, and have everything
                await peers.kill(node_id)
                up.discard(node_id)
                shutil.rmtree(tmp_path / node_id)
            elif what == "remove" and whole:
                other = peers[chance.choice(sorted({*"abc"} - {node_id}))]
                await other.remove_member(node_id)
                await trio.sleep(10)
                up.discard(node_id)
            elif what == "put" and node_id in up:
                try:
                    await peers[node_id].store.put("k", number)
                except ReplikvError:
                    continue
                last = number
            up &= set(peers._clusters)
            await trio.sleep(chance.choice([0.0, 0.3, 3.0]))
        for node_id in sorted({*"abc"} - set(peers._clusters)):
            await peers.start(node_id, **everywhere(peers))
        await peers.roles("abc", within_s=60)
        assert 1 == len({cluster.status().cluster_id for cluster in peers.all})
        found = await peers["a"].store.get("k", default=0)
        assert last <= found


async def is_whole(peers: Peers) -> bool:
    """Whether all three are voters with equal data."""
    with trio.move_on_after(3):
        await peers.converge()
        members = [{i for i, m in cluster.status().members.items() if m.role == "voter"} for cluster in peers.all]
        return members == [{*"abc"}] * 3 and all(cluster.status().leader for cluster in peers.all)
    return False
