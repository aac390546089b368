"""Contenders, the base of the recipes, also when they are cancelled at any step."""

from __future__ import annotations

import contextlib
import enum
from collections.abc import Sequence

import pytest
import trio
import trio.testing
from contending import EXPIRED_S, TTL_S, left_behind, until_keys
from support.clusters import id_of, running

from replikv import Claim, Cluster, ClusterClosedError, Contenders, Entry, LeaseExpiredError, Put

PREFIX = "rooms/12/"


async def test_contenders_are_in_the_order_in_which_they_came() -> None:
    """Kinds, values and later puts of their keys do not change the order."""
    async with Cluster("a") as cluster:
        contenders = Contenders(cluster.store, PREFIX, TTL_S)
        async with (
            contenders.join("one", kind="z-") as one,
            contenders.join("two", kind="a-") as two,
            contenders.join("three") as three,
        ):
            assert (await cluster.store.txn([one.fence], [Put(one.key, "uno", lease=one.lease)])).succeeded
            assert ["uno", "two", "three"] == [entry.value for entry in contenders.all()]
            assert [one.key, two.key] == [entry.key for entry in contenders.ahead_of(three)]
            assert two.token == contenders.entry_of(two).create_revision
            assert one.key.startswith(f"{PREFIX}z-")
        assert ([], 0) == left_behind(cluster)


class Room(str, enum.Enum):  # noqa: UP042  # formatted, this one is not its value
    TWELVE = PREFIX


async def test_a_member_of_a_str_enum_is_a_prefix() -> None:
    """It stands for its value, also in the names of the keys."""
    async with Cluster("a") as cluster, Contenders(cluster.store, Room.TWELVE, TTL_S).join() as claim:
        assert claim.key.startswith(PREFIX)
        assert [claim.key] == [entry.key for entry in Contenders(cluster.store, PREFIX, TTL_S).all()]


async def test_a_rule_selects_the_contenders_to_wait_for(autojump_clock: trio.abc.Clock) -> None:
    """The contender waits while all of these exist. Others may come and go."""
    async with running() as peers:
        await peers.leader()
        contenders = [Contenders(peers[node_id].store, PREFIX, TTL_S) for node_id in "abc"]
        leave = {name: trio.Event() for name in "1234"}
        entered = trio.Event()

        def two_of_three(ahead: Sequence[Entry]) -> Sequence[Entry]:
            important = [entry for entry in ahead if entry.value != "4"]
            return important if len(important) == 3 else ()

        async def stay(name: str) -> None:
            async with contenders[int(name) % 3].join(name):
                await leave[name].wait()

        async def come_in() -> None:
            async with contenders[0].join() as claim:
                await contenders[0].wait_turn(claim, two_of_three)
                entered.set()

        async with trio.open_nursery() as nursery:
            for number, name in enumerate("1234"):
                nursery.start_soon(stay, name)
                await until_keys(peers["a"].store, PREFIX, number + 1)
            nursery.start_soon(come_in)
            await until_keys(peers["a"].store, PREFIX, 5)
            leave["4"].set()
            await until_keys(peers["a"].store, PREFIX, 4)
            await trio.sleep(1.0)
            assert not entered.is_set()
            leave["2"].set()
            with trio.fail_after(1.0):
                await entered.wait()
            for event in leave.values():
                event.set()


async def test_a_lost_claim_raises_lease_expired_error() -> None:
    """A lost claim raises LeaseExpiredError, also if its key was put again."""
    async with Cluster("a") as cluster:
        contenders = Contenders(cluster.store, PREFIX, TTL_S)
        async with contenders.join() as claim:
            pass
        for value in (None, "forged"):
            if value is not None:
                await cluster.store.put(claim.key, value)
            for ask in (contenders.entry_of, contenders.ahead_of):
                with pytest.raises(LeaseExpiredError, match=f"{claim.key}' no longer exists"):
                    ask(claim)
        assert not (await cluster.store.txn([claim.fence], [])).succeeded


async def test_a_lost_key_is_reported_at_the_end_of_the_block() -> None:
    """If the body ends before it learns of the loss, the block raises the error, so the work does not count as done."""
    async with Cluster("a") as cluster:
        contenders = Contenders(cluster.store, PREFIX, TTL_S)

        async def lose() -> Claim:
            async with contenders.join() as claim:
                with trio.CancelScope(shield=True):
                    await cluster.store.delete(claim.key)
                    await trio.testing.wait_all_tasks_blocked()
            return claim

        with pytest.raises(LeaseExpiredError, match="was deleted by another process"):
            await lose()


async def test_a_key_that_is_gone_already_is_not_waited_for(autojump_clock: trio.abc.Clock) -> None:
    """If the key was deleted before the watch began, no change would come. The wait ends at once, also if other keys
    remain."""
    async with Cluster("a") as cluster:
        contenders = Contenders(cluster.store, PREFIX, TTL_S)
        async with contenders.join() as claim:
            with trio.fail_after(1.0):
                await contenders.wait_gone([f"{PREFIX}gone"])
                await contenders.wait_gone([claim.key, f"{PREFIX}gone"])
            with trio.move_on_after(0.1) as scope:
                await contenders.wait_gone([claim.key])
            assert scope.cancelled_caught


@pytest.mark.parametrize("dies", [False, True])
async def test_a_detached_key_is_attached_to_its_lease_again(autojump_clock: trio.abc.Clock, dies: bool) -> None:
    """A plain put or an import detaches the key. It is attached again, so that it is deleted with its holder."""
    async with running() as peers, trio.open_nursery() as nursery:
        holder, other = await peers.followers()
        left = trio.Event()

        async def hold(task_status: trio.TaskStatus[Claim]) -> None:
            with contextlib.suppress(ClusterClosedError):
                async with Contenders(holder.store, PREFIX, TTL_S).join("ann") as claim:
                    task_status.started(claim)
                    await left.wait()

        claim = await nursery.start(hold)
        await other.store.put(claim.key, "forged")
        await trio.sleep(1.0)
        assert ("forged", claim.lease.id) == (other.store[claim.key], other.store.entry(claim.key).lease)
        if dies:
            await peers.kill(id_of(holder))
        else:
            left.set()
        with trio.fail_after(EXPIRED_S):
            while claim.key in other.store:  # noqa: ASYNC110  # a test may look
                await trio.sleep(0.1)


async def test_a_just_detached_key_is_deleted_with_the_block() -> None:
    """The end of the block deletes the key if there was no time to attach it again."""
    async with Cluster("a") as cluster:
        async with Contenders(cluster.store, PREFIX, TTL_S).join() as claim:
            with trio.CancelScope(shield=True):
                await cluster.store.put(claim.key, "forged")
        assert ([], 0) == left_behind(cluster)


async def test_a_subclass_decides_who_is_a_contender(autojump_clock):
    class WithObservers(Contenders):
        def all(self):
            return [entry for entry in super().all() if entry.value != "observer"]

    async with Cluster("a") as cluster:
        contenders = WithObservers(cluster.store, "turns/", 10)
        async with contenders.join("observer"), contenders.join("player") as claim:
            with trio.fail_after(1):
                await contenders.wait_turn(claim)
