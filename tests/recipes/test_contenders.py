"""``Contenders``, the queue of leased keys that the recipes are built on."""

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


async def test_contenders_are_ordered_by_arrival() -> None:
    """Their kinds, their values and later writes to their keys do not affect the order."""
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


async def test_a_str_enum_member_can_be_used_as_a_prefix() -> None:
    """The keys are built from the member's value."""
    async with Cluster("a") as cluster, Contenders(cluster.store, Room.TWELVE, TTL_S).join() as claim:
        assert claim.key.startswith(PREFIX)
        assert [claim.key] == [entry.key for entry in Contenders(cluster.store, PREFIX, TTL_S).all()]


async def test_a_rule_selects_the_contenders_to_wait_for(autojump_clock: trio.abc.Clock) -> None:
    """The contender waits for as long as all the selected contenders exist. Others may come and go."""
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
    """This holds even if its key has been recreated."""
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


async def test_a_lost_key_is_reported_when_the_with_block_exits() -> None:
    """If the holder finishes before it is cancelled, the exit still raises, so that the work does not count as done."""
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


async def test_wait_gone_returns_at_once_if_a_key_is_already_deleted(autojump_clock: trio.abc.Clock) -> None:
    """A deletion before the watch starts produces no event. One missing key is enough, even if the others remain."""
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


async def test_a_just_detached_key_is_deleted_when_the_with_block_exits() -> None:
    """There was no time to reattach the key to its lease."""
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
