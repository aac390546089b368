"""Removing one or several members: the errors that they get, and the outcome of a change when the leader is lost."""

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing
from support.clusters import Peers, id_of, membership_of, peer_of, running

from replikv import (
    Cluster,
    ClusterClosedError,
    ConfigurationError,
    OutcomeUnknownError,
    RemovedError,
    UnavailableError,
)
from replikv.peer.membership.messages import Denial, Denied, encode_answer
from replikv.transport.base import Channel


async def removed(cluster: Cluster, *, within_s: float = 30.0) -> str:
    """Run a removed peer, and return its error."""
    with trio.fail_after(within_s), pytest.raises(RemovedError) as caught:
        async with cluster:
            await trio.sleep_forever()
    return str(caught.value)


# -- who is removed ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("restarted", ["nobody", "everybody"])
async def test_a_peer_removed_while_down_gets_removed_error(
    autojump_clock: trio.abc.Clock, tmp_path: Path, restarted: str
) -> None:
    """It gets RemovedError at each later start. Until it connects, it believes that it is a member."""
    async with running("abc", disks=tmp_path) as peers:
        await peers["a"].store.put("k", 1)
        await trio.sleep(5)
        gone = id_of((await peers.followers())[0])
        await peers.shutdown(gone)
        await (await peers.leader()).remove_member(gone)
        await peers.roles("".join(sorted({*"abc"} - {gone})))
        if restarted == "everybody":
            for node_id in sorted({*"abc"} - {gone}):
                await peers.shutdown(node_id)
            for node_id in sorted({*"abc"} - {gone}):
                await peers.restart(node_id)
            await peers.leader()
        for _ in range(2):
            assert "with an empty data_dir and join=" in await removed(peers.make(None, data_dir=tmp_path / gone))
        joined = await peers.join(gone, via="abc", data_dir=tmp_path / "anew")
        assert 1 == joined.store["k"]
        await peers.roles("abc")


async def test_a_removed_in_memory_peer_rejoins_only_with_join(autojump_clock: trio.abc.Clock) -> None:
    """With ``join=False``, it stays removed."""
    async with running("abc", join=False) as peers:
        await peers["a"].store.put("k", 1)
        await trio.sleep(2)
        await peers["b"].remove_member("c")
        await trio.sleep(5)
        assert ["c"] == list(peers.removed)
        assert "with an empty data_dir and join=" in await removed(peers.make("c"))
        joined = await peers.join("c")
        assert 1 == joined.store["k"]
        await peers.roles("abc")


async def test_a_removal_cancels_the_with_block(autojump_clock: trio.abc.Clock) -> None:
    """The ``async with`` statement raises RemovedError unwrapped, after the code inside it has cleaned up."""
    async with running("ab") as peers:
        steps: list[str] = []

        async def body() -> None:
            async with peers.make_joining("c"):
                steps.append("entered")
                try:
                    await trio.sleep_forever()
                finally:
                    steps.append("cleaned up")

        async def run() -> None:
            with pytest.raises(RemovedError, match=r"c was removed from the cluster.*join="):
                await body()
            steps.append("left")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(run)
            await peers.roles("abc")
            await peers["a"].remove_member("c")
        assert ["entered", "cleaned up", "left"] == steps


@pytest.mark.portable
async def test_pending_calls_of_a_removed_peer_have_correct_outcomes(autojump_clock: trio.abc.Clock) -> None:
    """Each pending call returns, or raises an error that says whether it was applied, and the data agrees with that."""
    async with running("abc") as peers:
        joined = await peers.join("d")
        await peers.roles("abcd")
        done: list[int] = []
        unknown: list[int] = []
        refused: list[int] = []

        async def put(number: int) -> None:
            try:
                await joined.store.put(f"k{number:03}", number)
                done.append(number)
            except OutcomeUnknownError:
                unknown.append(number)
            except ClusterClosedError, UnavailableError:
                refused.append(number)

        async with trio.open_nursery() as nursery:
            for number in range(200):
                if number == 20:
                    nursery.start_soon(peers["a"].remove_member, "d")
                nursery.start_soon(put, number)
                await trio.sleep(0.005)
        assert [*range(200)] == sorted(done + unknown + refused)
        assert done
        assert refused
        applied = set(dict(peers["a"].store.local).values())
        assert {*done} <= applied
        assert applied <= {*done, *unknown}
        await trio.sleep(2)
        assert ["d"] == list(peers.removed)


async def test_a_put_on_a_removed_peer_fails_with_the_reason(autojump_clock: trio.abc.Clock) -> None:
    """The error names the removal, and another member can determine the outcome."""
    async with running("abc") as peers:
        joined = await peers.join("d")
        await peers.roles("abcd")
        await peers["a"].remove_member("d")
        await peer_of(joined).supervisor.runtime.removed.wait()
        with pytest.raises((OutcomeUnknownError, UnavailableError), match="d was removed from the cluster") as caught:
            await joined.store.put("k", 1)
        if isinstance(caught.value, OutcomeUnknownError):
            assert ("k" in peers["a"].store) == (await peers["a"].outcome(caught.value.token)).applied


async def test_a_learner_can_be_removed_but_a_non_member_cannot(autojump_clock: trio.abc.Clock) -> None:
    async with running("abc") as peers:
        await peers.join("d", learner=True)
        await peers["d"].remove_member("d")
        await trio.sleep(5)
        assert ["d"] == list(peers.removed)
        with pytest.raises(ConfigurationError, match="'d' is not a member of this cluster; the members are a, b, c"):
            await peers["b"].remove_member("d")


# -- many at once ------------------------------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def counting(peers: Peers, *node_ids: str) -> AsyncIterator[list[int]]:
    """Increment by these peers during the block. No increment is lost or repeated."""
    counted: list[int] = []
    unknown = 0

    async def count(node_id: str) -> None:
        nonlocal unknown
        while True:
            try:
                counted.append(await peers[node_id].store.increment("n"))
            except OutcomeUnknownError:
                unknown += 1
            await trio.sleep(0.02)

    async with trio.open_nursery() as nursery:
        for node_id in node_ids:
            nursery.start_soon(count, node_id)
        yield counted
        nursery.cancel_scope.cancel()
    assert len(counted) == len(set(counted))
    total = await peers[node_ids[0]].store.get("n")
    assert max(counted) <= total <= len(counted) + unknown + len(node_ids)  # those cancelled may have been done


@pytest.mark.slow
async def test_three_voters_are_replaced_in_one_change(autojump_clock: trio.abc.Clock) -> None:
    """Increments continue throughout, and none is lost or repeated."""
    async with running("abc") as peers:
        for node_id in "xyz":
            await peers.join(node_id, learner=True)
        await peers.roles("abc", "xyz")
        async with counting(peers, "x", "y") as counted:
            await trio.sleep(1)
            await peers["x"].change_members(promote="xyz", remove="abc")
            assert {*"xyz"} == set(peers["x"].status().members)
            assert not membership_of(peers["x"]).joint
            await trio.sleep(5)
        assert len(counted) > 100
        assert {*"abc"} == set(peers.removed)
        await peers.roles("xyz")
        await peers.converge()


async def test_a_membership_change_is_refused_while_another_is_in_progress(autojump_clock: trio.abc.Clock) -> None:
    """The error says to try again, and the refused change has no effect. Changes made one after the other succeed."""
    async with running("abc") as peers:
        for node_id in "de":
            await peers.join(node_id, learner=True)
        await peers.roles("abc", "de")
        leader = await peers.leader()
        follower = (await peers.followers())[0]

        async def add_absent() -> None:
            """Add an unreachable member. The request waits for a while before it is rejected."""
            with pytest.raises(UnavailableError, match="x cannot be reached"):
                await leader.add_member("x", "memory-x")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(add_absent)
            await trio.sleep(0.02)
            for cluster in (leader, follower):
                with pytest.raises(UnavailableError, match="another membership change is in progress: try again"):
                    await cluster.remove_member("e")
        assert {*"abcde"} == set(leader.status().members)
        await leader.promote("d")
        await follower.remove_member("e")
        await peers.roles("abcd")


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize(
    "kill_after_s",
    [0.0, 0.06, 0.12, 0.2, *(pytest.param(after_s, marks=pytest.mark.long) for after_s in (0.03, 0.09, 0.15, 0.3))],
)
@pytest.mark.parametrize("cut_off", [False, True])
async def test_a_change_has_a_correct_outcome_if_the_leader_is_lost(
    autojump_clock: trio.abc.Clock, kill_after_s: float, cut_off: bool
) -> None:
    """The leader is killed or partitioned at various points. The call returns only if the change was made, and raises
    UnavailableError only if it was not.
    """
    async with running("abcde", request_timeout_s=8.0) as peers:
        await peers.join("x", learner=True)
        await peers.roles("abcde", "x")
        leader = id_of(await peers.leader())
        others = sorted({*"abcde"} - {leader})
        peers.network.set_faults(delay_s=(0.02, 0.03))
        outcome: list[str] = []

        async def change() -> None:
            try:
                await peers[others[0]].change_members(promote=["x"], remove=[others[1]])
                outcome.append("done")
                assert {*"abcdex"} - {others[1]} == set(peers[others[0]].status().members)
            except OutcomeUnknownError:
                outcome.append("unknown")
            except UnavailableError:
                outcome.append("surely not")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(change)
            await trio.sleep(kill_after_s)
            if cut_off:
                peers.network.isolate(leader)
            else:
                await peers.kill(leader)
        peers.network.heal()
        await trio.sleep(10)
        left = [cluster for cluster in peers.all if id_of(cluster) != others[1]]
        known = {membership_of(cluster).voters for cluster in left}
        assert 1 == len(known)
        done = known == {frozenset({*"abcdex"} - {others[1]})}
        assert done or known == {frozenset("abcde")}
        assert outcome in (["done"], ["unknown"]) if done else outcome in (["surely not"], ["unknown"])
        await peers[others[0]].store.put("k", 1)


async def test_a_change_without_a_quorum_has_a_correct_outcome(autojump_clock: trio.abc.Clock) -> None:
    """If the change may have been proposed, the outcome is unknown. Otherwise, the error says that nothing
    was changed.
    """
    async with running("abc", request_timeout_s=5.0) as peers:
        await peers.join("x", learner=True)
        await peers.roles("abc", "x")
        leader = await peers.leader()
        follower = (await peers.followers())[0]
        others = {*"abcx"} - {id_of(leader), id_of(follower)}
        # The leader hears its follower, and the others do not: proposed on it, and never committed.
        for node_id in others:
            peers.network.isolate(node_id)
        peers.network.cut(id_of(follower), id_of(leader))
        started = trio.current_time()
        with pytest.raises(OutcomeUnknownError, match="it may still take effect"):
            await leader.remove_member("x", force=True)
        assert trio.current_time() - started <= 5.0
        with pytest.raises(UnavailableError, match="nothing was changed"):
            await follower.promote("x")
        peers.network.heal()
        await trio.sleep(10)
        await peers["a"].store.put("k", 1)


async def test_a_change_is_retried_successfully_after_its_response_is_lost(
    autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first request made the change, so the retry must not fail with "not a member"."""
    async with running("abc") as peers:
        await peers.join("x", learner=True)
        await peers.roles("abc", "x")
        leader = await peers.leader()
        follower = (await peers.followers())[0]
        membership_changes = peer_of(leader).supervisor.runtime.membership_changes
        serve = membership_changes.serve
        served = 0

        async def lose_the_first(node_id: str, channel: Any, frame: bytes) -> None:
            nonlocal served
            served += 1
            if served > 1:
                await serve(node_id, channel, frame)
                return
            silent = trio.testing.memory_stream_pair()[0]  # takes the answer, and tells nobody

            class Nowhere:
                async def send(self, frame: bytes) -> None:
                    await silent.send_all(frame)

            await serve(node_id, Nowhere(), frame)  # type: ignore[arg-type]  # all that is called

        monkeypatch.setattr(membership_changes, "serve", lose_the_first)
        await follower.remove_member("x")
        assert 2 == served
        assert {*"abc"} == set(follower.status().members)
        with pytest.raises(ConfigurationError, match="not a member"):
            await follower.remove_member("x")


@pytest.mark.portable
async def test_a_change_that_may_still_commit_is_not_reported_as_failed(
    autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The outcome of the first attempt is unknown. Even if a retry is rejected, the first attempt may still be in the
    log.
    """
    async with running() as peers:
        leader = await peers.leader()
        served = 0

        async def say_nothing_and_then_no(node_id: str, channel: Channel, frame: bytes) -> None:
            nonlocal served
            served += 1
            if served > 1:
                await channel.send(encode_answer(Denied(Denial.LATER, "another change is under way")))

        monkeypatch.setattr(peer_of(leader).supervisor.runtime.membership_changes, "serve", say_nothing_and_then_no)
        with pytest.raises(OutcomeUnknownError, match="it may still take effect"):
            await peers.without(leader)[0].remove_member(id_of(peers.without(leader)[1]))
        assert served > 1


async def test_a_lagging_caller_does_not_report_its_change_as_failed(autojump_clock: trio.abc.Clock) -> None:
    """The leader has made the change, but the caller's peer does not apply it in time. The error must not claim that
    nothing was changed.
    """
    async with running("abc", request_timeout_s=5.0) as peers:
        await peers.join("x", learner=True)
        await peers.roles("abc", "x")
        leader = await peers.leader()
        follower = (await peers.followers())[0]
        driver = peer_of(follower).supervisor.runtime.driver
        take, driver._handle_frames = driver._handle_frames, lambda: None  # type: ignore[method-assign]  # deaf to the log
        with pytest.raises(OutcomeUnknownError, match=r"the membership was changed, but .* did not apply entry"):
            await follower.remove_member("x")
        assert {*"abc"} == set(leader.status().members)
        driver._handle_frames = take  # type: ignore[method-assign]
        await peers.roles("abc")


@pytest.mark.portable
async def test_a_peer_that_was_removed_and_added_again_while_down_keeps_running(
    autojump_clock: trio.abc.Clock, tmp_path: Path
) -> None:
    """Its disk is still valid, and it applies both changes."""
    async with running("abc", disks=tmp_path) as peers:
        await peers["a"].store.put("k", 1)
        await peers.join("d")
        await peers.roles("abcd", within_s=30)
        await peers.shutdown("d")
        await trio.sleep(1.5)
        await peers["a"].remove_member("d")
        await peers["a"].add_member("d", "memory-d", learner=True)
        back = await peers.restart("d")
        await trio.sleep(10)
        assert {} == peers.removed
        await back.store.put("k", 2)
        assert "learner" == back.status().members["d"].role


async def test_reusing_an_id_closes_the_connections_of_the_removed_process(
    autojump_clock: trio.abc.Clock, tmp_path: Path
) -> None:
    """The old process may be paused and continue later. Its frames must not count as those of the new one."""
    async with running("abc", disks=tmp_path) as peers:
        leader = await peers.leader()
        await leader.store.put("k", 1)
        await peers.join("d")
        await peers.roles("abcd", within_s=30)
        for node_id in "abc":
            peers.network.cut(node_id, "d")  # as if d were stopped: its connections stay up
        await leader.remove_member("d", force=True)
        await leader.add_member("d", "memory-d2", learner=True)
        incoming = peers.network._fabric.listeners[f"memory-{leader.status().node_id}"].sessions
        assert [] == [session for session in incoming if session.sender == "d" and session.open]


async def hold(cluster: Cluster, other: Cluster, ended: trio.Event) -> None:
    """Keep a key with a lease until the body is cancelled."""
    async with cluster.store.lease(ttl_s=30) as lease:
        await cluster.store.put("held", True, lease=lease)
        try:
            await trio.sleep_forever()
        finally:
            assert other.store.local.get("held")
            ended.set()


async def freed(cluster: Cluster) -> None:
    with trio.fail_after(1.5):
        while "held" in cluster.store:  # noqa: ASYNC110  # nothing to wait on
            await trio.sleep(0.05)


@pytest.mark.parametrize("leads", [False, True])
@pytest.mark.parametrize("replaced", [False, True])
async def test_the_leases_of_a_removed_peer_are_revoked(
    autojump_clock: trio.abc.Clock, leads: bool, replaced: bool
) -> None:
    """They are revoked as soon as their holders have exited their ``async with`` blocks."""
    async with running("abc", voters_max=3) as peers:
        if replaced:
            await peers.join("d")
        leader = await peers.leader()
        holder = leader if leads else (await peers.followers())[0]
        other = peers.without(holder)[0]
        body_ended = trio.Event()

        async def run() -> None:
            with pytest.raises(ClusterClosedError):
                await hold(holder, other, body_ended)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(run)
            await trio.sleep(1.0)
            await other.remove_member(id_of(holder))
            await freed(other)
            assert body_ended.is_set()


async def test_a_removed_peer_that_holds_a_lease_raises_removed_error(autojump_clock: trio.abc.Clock) -> None:
    """The caller gets the cause, not an error about the lost lease."""
    async with running("ab") as peers:
        body_ended = trio.Event()

        async def body() -> None:
            async with peers.make_joining("c") as cluster:
                await hold(cluster, peers["a"], body_ended)

        async def run() -> None:
            with pytest.raises(RemovedError, match="c was removed from the cluster"):
                await body()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(run)
            await peers.roles("abc")
            await trio.sleep(1.0)
            await peers["a"].remove_member("c")
            await freed(peers["a"])
            assert body_ended.is_set()
