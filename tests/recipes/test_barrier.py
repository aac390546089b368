"""The barrier: it opens for all parties or for none, can be used again, and does not wait for dead parties."""

from collections.abc import Awaitable, Callable

import pytest
import trio
from contending import EXPIRED_S, TTL_S, left_behind, until_keys
from support.clusters import Peers, id_of, running

from replikv import Cluster, ConfigurationError, Contenders, LeaseExpiredError, Store
from replikv.recipes import Barrier, Passage

KEYS = "barriers/job/"


def barrier_of(store: Store, parties: int = 3) -> Barrier:
    return Barrier(store, "job", parties, ttl_s=TTL_S)


async def pass_by(peers: Peers, node_id: str, passages: list[Passage]) -> None:
    passages.append(await barrier_of(peers[node_id].store).wait())


async def test_no_party_passes_before_all_have_arrived(autojump_clock: trio.abc.Clock) -> None:
    """All parties then pass in the same generation, each with an index that reflects its arrival order."""
    async with running() as peers:
        await peers.leader()
        passages: list[Passage] = []
        async with trio.open_nursery() as nursery:
            for number, node_id in enumerate("ca"):
                nursery.start_soon(pass_by, peers, node_id, passages)
                await until_keys(peers["a"].store, KEYS, number + 1)
            await trio.sleep(2 * TTL_S)
            assert [] == passages
            assert (2, 3) == (barrier_of(peers["a"].store).waiting(), barrier_of(peers["a"].store).parties)
            assert 2 == (await barrier_of(peers["b"].store).wait()).index
        assert [0, 1] == sorted(passage.index for passage in passages)
        assert 1 == len({passage.generation for passage in passages})
        await trio.sleep(1.0)
        assert ([], 0) == left_behind(peers["a"])


async def test_a_barrier_is_reusable(autojump_clock: trio.abc.Clock) -> None:
    """The parties come back at different speeds, but all see the same increasing sequence of generations."""
    rounds = 10
    async with running() as peers:
        await peers.leader()
        came = dict.fromkeys("abc", 0)
        generations: dict[str, list[int]] = {node_id: [] for node_id in "abc"}

        async def go_round(node_id: str, pause_s: float) -> None:
            barrier = barrier_of(peers[node_id].store)
            for number in range(1, rounds + 1):
                came[node_id] += 1
                generations[node_id].append((await barrier.wait()).generation)
                assert min(came.values()) >= number
                await trio.sleep(pause_s)

        async with trio.open_nursery() as nursery:
            for number, node_id in enumerate("abc"):
                nursery.start_soon(go_round, node_id, number * 0.05)
        assert generations["a"] == generations["b"] == generations["c"]
        assert sorted(set(generations["a"])) == generations["a"]
        assert rounds == len(generations["a"])


async def test_surplus_parties_pass_in_full_generations(autojump_clock: trio.abc.Clock) -> None:
    """If seven tasks arrive at a barrier for three, two generations pass and one task keeps waiting."""
    async with running() as peers:
        await peers.leader()
        passages: dict[int, Passage] = {}

        async def come(number: int) -> None:
            passages[number] = await barrier_of(peers["abc"[number % 3]].store).wait()

        async with trio.open_nursery() as nursery:
            for number in range(7):
                nursery.start_soon(come, number)
            with trio.fail_after(10.0):
                while len(passages) < 6:  # noqa: ASYNC110  # a test may look
                    await trio.sleep(0.01)
            await trio.sleep(1.0)
            assert 6 == len(passages)
            nursery.cancel_scope.cancel()
        generations = [passage.generation for passage in passages.values()]
        assert [3, 3] == [generations.count(generation) for generation in sorted(set(generations))]
        assert [0, 0, 1, 1, 2, 2] == sorted(passage.index for passage in passages.values())


async def test_a_party_that_dies_while_waiting_is_not_counted(autojump_clock: trio.abc.Clock) -> None:
    """Once its lease expires, another party has to take its place. The partitioned party gets LeaseExpiredError."""
    async with running() as peers:
        await peers.leader()
        lost, other = await peers.followers()
        passages: list[Passage] = []
        failed = trio.Event()

        async def be_lost() -> None:
            with pytest.raises(LeaseExpiredError):
                await barrier_of(lost.store).wait()
            failed.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(be_lost)
            await until_keys(other.store, KEYS, 1)
            peers.network.isolate(id_of(lost))
            await failed.wait()
            with trio.fail_after(EXPIRED_S):
                await until_keys(other.store, KEYS, 0)
            for number in range(2):
                nursery.start_soon(pass_by, peers, id_of(other), passages)
                await until_keys(other.store, KEYS, number + 1)
            await trio.sleep(2 * TTL_S)
            assert [] == passages
            peers.network.heal()
            await peers.leader()
            await pass_by(peers, id_of(lost), passages)
        assert [0, 1, 2] == sorted(passage.index for passage in passages)


async def test_a_barrier_stays_closed_if_a_party_leaves_at_the_last_moment() -> None:
    """The last party has found all others, but one leaves before the transaction is applied."""
    async with Cluster("a") as cluster:
        barrier = barrier_of(cluster.store, 2)
        contenders = Contenders(cluster.store, KEYS, TTL_S)
        async with contenders.join() as last:
            async with contenders.join():
                seen = contenders.all()
            await barrier._open(seen)
            assert [last.key] == list(cluster.store.keys(KEYS))
            assert contenders.entry_of(last).value is None


async def test_a_cancelled_party_is_not_counted(autojump_clock: trio.abc.Clock) -> None:
    """A cancelled party leaves no key, and the others continue to wait."""
    async with Cluster("a") as cluster:
        with trio.move_on_after(1.0):
            await barrier_of(cluster.store).wait()
        assert ([], 0) == left_behind(cluster)
        with trio.move_on_after(1.0) as scope:
            async with trio.open_nursery() as nursery:
                for _ in range(2):
                    nursery.start_soon(barrier_of(cluster.store).wait)
        assert scope.cancelled_caught


async def test_the_with_block_exits_only_when_all_parties_have_finished(autojump_clock: trio.abc.Clock) -> None:
    """As a context manager, the barrier is a double barrier: all parties enter together and leave together."""
    async with running() as peers:
        await peers.leader()
        story = []

        async def work(number: int, node_id: str) -> None:
            await trio.sleep(number)
            async with barrier_of(peers[node_id].store):
                story.append("in")
                await trio.sleep(3.0 - number)
                story.append("done")
            story.append("out")

        async with trio.open_nursery() as nursery:
            for number, node_id in enumerate("abc"):
                nursery.start_soon(work, number, node_id)
        assert ["in"] * 3 + ["done"] * 3 + ["out"] * 3 == story
        await trio.sleep(1.0)
        assert ([], 0) == left_behind(peers["a"])


async def test_exiting_does_not_wait_for_later_generations(autojump_clock: trio.abc.Clock) -> None:
    async with running() as peers, trio.open_nursery() as nursery:
        await peers.leader()
        story = []

        async def work(name: str, inside_s: float) -> None:
            async with barrier_of(peers["a"].store, 2):
                story.append(f"{name} in")
                await trio.sleep(inside_s)
            story.append(f"{name} out")

        for name, inside_s in (("early", 1.0), ("early too", 2.0), ("late", 60.0), ("late too", 60.0)):
            nursery.start_soon(work, name, inside_s)
            await trio.sleep(0.1)
        await trio.sleep(5.0)
        assert ["early in", "early too in", "late in", "late too in"] == sorted(story[:4])
        assert ["early out", "early too out"] == sorted(story[4:])
        nursery.cancel_scope.cancel()


async def test_exiting_does_not_wait_for_its_own_key_to_be_deleted(autojump_clock: trio.abc.Clock) -> None:
    """A partitioned process may be unable to delete its key, or to learn that it was deleted."""
    async with running() as peers:
        await peers.leader()
        (lost, _) = await peers.followers()
        with trio.fail_after(30.0):
            async with barrier_of(lost.store, 1):
                peers.network.isolate(id_of(lost))
        assert 1 == len(lost.store)
        peers.network.heal()


async def test_exiting_does_not_wait_for_dead_or_failed_parties(autojump_clock: trio.abc.Clock) -> None:
    """One party is partitioned, and another raises. The third continues once the first one's lease has expired."""
    async with running() as peers:
        await peers.leader()
        lost, other = await peers.followers()
        ended: dict[str, Exception] = {}
        error = KeyError("mine")

        async def be_lost() -> None:
            async with barrier_of(lost.store):
                peers.network.isolate(id_of(lost))
                await trio.sleep_forever()

        async def fail() -> None:
            async with barrier_of(other.store):
                raise error

        async def meet(name: str, party: Callable[[], Awaitable[None]], expected: type[Exception]) -> None:
            with pytest.raises(expected) as caught:
                await party()
            ended[name] = caught.value

        async with trio.open_nursery() as nursery:
            nursery.start_soon(meet, "lost", be_lost, LeaseExpiredError)
            nursery.start_soon(meet, "failed", fail, KeyError)
            async with barrier_of(other.store):
                with trio.fail_after(1.0):
                    while "failed" not in ended:  # noqa: ASYNC110  # a test may look
                        await trio.sleep(0.01)
            assert {"lost", "failed"} == ended.keys()
            assert error is ended["failed"]
            peers.network.heal()


async def test_a_task_inside_a_barrier_cannot_wait_on_it_again() -> None:
    """The task would otherwise count as two parties."""
    async with Cluster("a") as cluster:
        barrier = barrier_of(cluster.store, 1)
        async with barrier as passage:
            assert 0 == passage.index
            with pytest.raises(RuntimeError, match="already holds or is waiting for barriers/job"):
                await barrier.wait()


@pytest.mark.parametrize("parties", [0, True, "2"])
async def test_an_invalid_number_of_parties_is_refused(parties: int) -> None:
    """It must be an int of at least 1."""
    async with Cluster("a") as cluster:
        with pytest.raises(ConfigurationError, match="parties must be"):
            Barrier(cluster.store, "job", parties)
