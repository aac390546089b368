"""``Peers``: a whole cluster in one event loop, with fault injection, for testing applications."""

import contextlib
import math
from collections.abc import AsyncIterator, Iterable, Iterator

import pytest
import trio
from trio.testing import MockClock

from replikv import Cluster, ClusterClosedError, LeaseExpiredError, Settings, StateMachine, UnavailableError
from replikv.testing.peers import Peers

SETTINGS = Settings()


@pytest.fixture
async def peers() -> AsyncIterator[Peers]:
    async with Peers(3, seed=1) as running:
        yield running


async def lead(cluster: Cluster, log: list[tuple[str, float]]) -> None:
    """An application: while it leads, it works."""
    with contextlib.suppress(LeaseExpiredError, ClusterClosedError):
        async with cluster.leading("job", ttl_s=10):
            log.append((cluster.status().node_id, trio.current_time()))
            await trio.sleep_forever()


@pytest.mark.portable
def test_the_same_seed_reproduces_a_run() -> None:
    """The seed determines the elections, the network delays and the order of tasks."""

    async def run(seed: int) -> list[tuple[str, float]]:
        log: list[tuple[str, float]] = []
        async with Peers(3, seed=seed) as peers:
            peers.network.set_faults(delay_s=(0.01, 0.05), loss=0.05)
            for node_id in peers:
                peers.start_soon(node_id, lead, log)
            with peers.partition(await peers.leader()):
                await trio.sleep(12)
        return log

    runs = [trio.run(run, seed, clock=MockClock(autojump_threshold=0)) for seed in (7, 7, 8)]
    assert runs[0] == runs[1]
    assert runs[0] != runs[2]


# -- partitions --------------------------------------------------------------------------------------------------------


async def test_a_partition_heals_when_its_context_manager_exits(peers: Peers, autojump_clock: MockClock) -> None:
    """Naming a single peer isolates it. The others elect a new leader, and the isolated peer catches up afterwards."""
    former = await peers.leader()
    with peers.partition(former):
        assert await peers.leader() != former
        await peers.others(former)[0].store.put("key", 1)
        assert "key" not in peers[former].store
    assert await peers[former].store.get("key") == 1


async def test_partitions_can_be_nested(peers: Peers, autojump_clock: MockClock) -> None:
    """Exiting the inner ``with`` block leaves the outer partition in place. Peers that are not named form one group."""
    with peers.partition("a", "b"):
        with peers.partition("ab"):
            assert not peers.network.reaches("b", "c")
        assert not peers.network.reaches("a", "b")
        assert not peers.network.reaches("a", "c")
    assert peers.network.reaches("a", "b")
    assert peers.network.reaches("b", "c")


async def test_a_partition_of_an_unknown_peer_is_refused(peers: Peers, autojump_clock: MockClock) -> None:
    """A misspelt name would partition nothing, and the test would pass without its fault."""
    with pytest.raises(ValueError, match=r"unknown peers \['d'\]; the peers are a, b, c"), peers.partition("d"):
        pass


# -- kills -------------------------------------------------------------------------------------------------------------


async def test_a_killed_peer_restarts_with_its_data(peers: Peers, autojump_clock: MockClock) -> None:
    """Acknowledged writes survive even if all peers are killed at once."""
    await peers["a"].store.put("key", 1)
    before = peers["a"]
    async with peers.kill(*peers):
        with pytest.raises(ClusterClosedError):
            await before.store.get("key")
    assert await peers["a"].store.get("key") == 1


async def test_a_kill_does_not_revoke_leases_but_a_graceful_stop_does(peers: Peers, autojump_clock: MockClock) -> None:
    """A killed process's lease is left to expire."""
    log: list[tuple[str, float]] = []
    for node_id in peers:
        peers.start_soon(node_id, lead, log)
        await trio.sleep(1)
    killed_at = trio.current_time()
    async with peers.kill("a"):
        assert trio.current_time() == killed_at
        await trio.sleep(30)
        assert [name for name, _ in log] == ["a", "b"]
        assert log[1][1] > killed_at + 5

        stopped_at = trio.current_time()
        async with peers.stop("b"):
            await trio.sleep(5)
        assert [name for name, _ in log] == ["a", "b", "c"]
        assert log[2][1] < stopped_at + 1


async def test_a_restarted_process_revokes_its_former_leases(peers: Peers, autojump_clock: MockClock) -> None:
    """As with a real disk, another process can therefore take over the leadership before the TTL elapses."""
    log: list[tuple[str, float]] = []
    peers.start_soon("a", lead, log)
    await trio.sleep(1)
    peers.start_soon("b", lead, log)
    async with peers.kill("a"):
        restarted_at = trio.current_time()
    await trio.sleep(30)
    assert [name for name, _ in log] == ["a", "b"]
    assert log[1][1] < restarted_at + 3


async def test_a_killed_peer_can_be_restarted_inside_the_with_block(peers: Peers, autojump_clock: MockClock) -> None:
    """Exiting the ``with`` block does not restart it again."""
    async with peers.kill("a"):
        started = await peers.start("a")
    assert peers["a"] is started
    await started.store.put("key", 1)


async def clean_up_at_end(cluster: Cluster) -> None:
    """An application with a slow clean-up."""
    try:
        await trio.sleep_forever()
    finally:
        with trio.CancelScope(shield=True):
            await trio.sleep(5)
            await cluster.store.put("key", "cleaned up")


async def test_a_kill_cancels_the_tasks_of_the_process(peers: Peers, autojump_clock: MockClock) -> None:
    """Their clean-up cannot reach the cluster, and its errors have no effect. The kill does not wait for it."""
    peers.start_soon("a", clean_up_at_end)
    await trio.sleep(1)
    killed_at = trio.current_time()
    async with peers.kill("a"):
        assert trio.current_time() == killed_at
        with pytest.raises(ClusterClosedError, match="a is not running"):
            peers.start_soon("a", clean_up_at_end)
        await trio.sleep(10)
        assert await peers["b"].store.get("key") is None


async def test_a_stop_lets_the_tasks_of_the_process_clean_up(peers: Peers, autojump_clock: MockClock) -> None:
    """The peer stops after them, and keeps its data."""
    peers.start_soon("a", clean_up_at_end)
    await trio.sleep(1)
    async with peers.stop("a"):
        assert await peers["b"].store.get("key") == "cleaned up"
    assert peers["a"].store["key"] == "cleaned up"


# -- disks -------------------------------------------------------------------------------------------------------------


async def test_a_slow_disk_delays_its_peer(peers: Peers, autojump_clock: MockClock) -> None:
    """A write needs the disks of a majority: one slow disk delays nobody, and two delay all."""
    leader = await peers.leader()
    slow = [node_id for node_id in peers if node_id != leader]
    with peers.slow_disk(slow[0], 0.3):
        began = trio.current_time()
        await peers[leader].store.put("key", 1)
        assert trio.current_time() == began
        with peers.slow_disk(slow[1], 0.2):
            await peers[leader].store.put("key", 2)
            assert trio.current_time() == pytest.approx(began + 0.2)


async def test_a_hung_disk_resumes_when_its_context_manager_exits(peers: Peers, autojump_clock: MockClock) -> None:
    """While two of three disks hang, no write is acknowledged."""
    leader = await peers.leader()
    hanging = [node_id for node_id in peers if node_id != leader]
    with peers.slow_disk(hanging[0], math.inf), peers.slow_disk(hanging[1], math.inf):
        with trio.move_on_after(3) as waited:
            await peers[leader].store.put("key", 1)
        assert waited.cancelled_caught
    await peers["a"].store.put("key", 2)
    await peers[hanging[0]].shutdown()
    await peers.start(hanging[0])
    assert await peers[hanging[0]].store.get("key") == 2


# -- the block ---------------------------------------------------------------------------------------------------------


async def test_an_exception_propagates_without_an_exception_group(autojump_clock: MockClock) -> None:
    """This applies to exceptions from the ``with`` block, and from a peer's tasks."""
    with pytest.raises(ZeroDivisionError):
        async with Peers(1):
            _ = 1 // 0

    async def fail(_: Cluster) -> None:
        raise LookupError

    with pytest.raises(LookupError):  # noqa: PT012  # the error ends the whole block
        async with Peers(1) as peers:
            peers.start_soon("a", fail)
            await trio.sleep_forever()


async def test_the_context_manager_can_be_cancelled_during_startup_and_faults(autojump_clock: MockClock) -> None:
    for after_s in (0.0, 0.05, 0.1, 1.0, 3.0):
        with trio.move_on_after(after_s) as cancelled:
            async with Peers(3, seed=1) as peers, peers.kill("a"):
                with peers.partition("b"):
                    await trio.sleep_forever()
        assert cancelled.cancelled_caught


async def test_the_number_of_peers_is_limited() -> None:
    """Each peer is named after one letter of the alphabet."""
    for count in (0, 27):
        with pytest.raises(ValueError, match="count must be between 1 and 26"):
            Peers(count)


class Tally(StateMachine):
    """A state machine of the application: it counts its commands."""

    def __init__(self) -> None:
        self.count = 0

    def apply(self, position: int, command: bytes) -> bytes:
        self.count += 1
        return b"%d" % self.count

    def snapshot(self) -> Iterator[bytes]:
        return iter([b"%d" % self.count])

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.count = int(b"".join(chunks))


async def test_peers_use_the_given_settings_and_machines(autojump_clock: MockClock) -> None:
    """Each start of a peer creates a new state machine, which recovers its state from disk."""
    async with Peers(2, seed=1, settings=Settings(request_timeout_s=2), machine=Tally) as peers:
        assert await peers["a"].propose(b"") == b"1"
        async with peers.kill("a"):
            began = trio.current_time()
            with pytest.raises(UnavailableError):
                await peers["b"].store.get("key")
            assert trio.current_time() < began + 3
        await peers.leader()  # an election may take longer than a request
        assert await peers["a"].propose(b"") == b"2"
