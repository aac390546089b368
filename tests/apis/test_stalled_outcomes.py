"""``outcome`` resolves the token of a call that had begun when the peer's thread stalled."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from asyncio_runs import run
from support.workers import Total

from replikv import MemoryNetwork, MemoryTransport, OutcomeUnknownError, Settings, UnavailableError, aio, blocking
from replikv.blocking.recipes import Counter, Queue

SETTINGS = Settings(request_timeout_s=2.0)


@pytest.fixture
def resumed():
    event = threading.Event()
    yield event
    event.set()


def token_of(call, resumed):
    try:
        with pytest.raises(OutcomeUnknownError, match="stalled") as raised:
            call()
    finally:
        resumed.set()
    return json.loads(json.dumps(raised.value.token))


def test_a_command_with_an_invalid_result_counts_as_applied(resumed):
    class Slow(Total):
        def apply(self, position, command):
            return resumed.wait(60)

    async def main():
        async with aio.Cluster("a", machine=Slow(), settings=SETTINGS) as cluster:
            with pytest.raises(OutcomeUnknownError, match="stalled") as raised:
                await cluster.propose(b"1")
            resumed.set()
            assert await cluster.outcome(raised.value.token)

    run(main)


def test_the_outcome_of_an_applied_command_has_its_result(resumed):
    class Slow(Total):
        def apply(self, position, command):
            resumed.wait(60)
            return b"result"

    async def main():
        async with aio.Cluster("a", machine=Slow(), settings=SETTINGS) as cluster:
            with pytest.raises(OutcomeUnknownError, match="stalled") as raised:
                await cluster.propose(b"1")
            resumed.set()
            outcome = await cluster.outcome(raised.value.token)
            assert (True, b"result") == (outcome.applied, outcome.result)
            with pytest.raises(OutcomeUnknownError, match="only once"):
                await cluster.outcome(raised.value.token)

    run(main)


@pytest.mark.slow
@pytest.mark.parametrize("source", ["balance", "missing"])
def test_the_outcome_of_a_transaction_matches_the_map(resumed, source):
    with blocking.Cluster("a", settings=SETTINGS) as cluster:
        store = cluster.store
        store["balance"] = 1
        token = token_of(lambda: store.transact(lambda tx: resumed.wait() and tx.put("copy", tx[source])), resumed)
        assert bool(cluster.outcome(token)) == (store.get("copy") == 1)


@pytest.mark.slow
def test_the_outcome_of_exiting_take_says_whether_the_item_was_acknowledged(resumed):
    def consume():
        with queue.take():
            cluster._caller.peer_loop.call_soon(resumed.wait)

    with blocking.Cluster("a", settings=SETTINGS) as cluster:
        queue = Queue(cluster.store, "mails")
        queue.put("mail")
        assert cluster.outcome(token_of(consume, resumed))
        assert 0 == queue.size


@pytest.mark.slow
def test_a_stall_fails_pending_reads_as_unavailable_and_gives_a_write_an_outcome_token(resumed):
    """Reads are safe to retry. The write's token identifies its command, whose outcome the cluster later determines."""
    network, members, settings = MemoryNetwork(), {"a": "a:1", "b": "b:1"}, Settings(request_timeout_s=5.0)
    a, b = (blocking.Cluster(n, members=members, transport=MemoryTransport(network), settings=settings) for n in "ab")
    with a, b, ThreadPoolExecutor(3) as pool:
        a.wait_leader()
        a.store["key"] = 1
        loop = a._caller.peer_loop
        loop.call_sync(lambda: network.isolate("a"))
        reads = [pool.submit(a.store.get, "key"), pool.submit(Counter(a.store, "visits").get)]
        write = pool.submit(a.store.put, "key", 2)
        while a.status().leader or not write.running():
            resumed.wait(0.05)
        loop.call_soon(resumed.wait)
        errors = [type(read.exception()) for read in reads]
        token = token_of(write.result, resumed)
        assert [UnavailableError] * 2 == errors
        loop.call_sync(network.heal)
        b.wait_leader()
        assert bool(b.outcome(token)) == (b.store.get("key") == 2)
