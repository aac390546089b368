"""Many threads share one ``replikv.blocking`` cluster: calls, context managers, timeouts and callbacks."""
# ruff: noqa: PT012  # a whole block raises

import asyncio
import functools
import itertools
import random
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from queue import SimpleQueue
from types import FrameType
from typing import Any

import pytest
import trio
from support.disks import use_disk
from support.faults import FailingDisk

from replikv.blocking import (
    Cluster,
    ClusterClosedError,
    ConfigurationError,
    LeaseExpiredError,
    MemoryNetwork,
    MemoryTransport,
    OutcomeUnknownError,
    StorageError,
    WrongThreadError,
)
from replikv.blocking.recipes import Barrier, Election, Lock, Queue, Semaphore
from replikv.storage.disk import DiskStorage

PATIENCE_S = 60.0
"""Nothing here takes so long, however busy the machine is."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster("a") as cluster:
        yield cluster


@pytest.fixture
def disk() -> FailingDisk:
    return FailingDisk()


def test_fifty_threads_lose_no_increments_and_read_their_own_writes(cluster: Cluster) -> None:
    together = threading.Barrier(50)

    def work(number: int) -> None:
        together.wait()
        for turn in range(5):
            cluster.store[f"threads/{number}"] = turn
            assert turn == cluster.store[f"threads/{number}"] == cluster.store.get(f"threads/{number}")
            cluster.store.increment("sum")

    with ThreadPoolExecutor(50) as pool:
        list(pool.map(work, range(50)))
    assert 250 == cluster.store["sum"]


def test_one_thread_holds_a_lock_at_a_time(cluster: Cluster) -> None:
    """The threads share one Lock object. A thread that re-enters it gets a RuntimeError, and still holds the lock."""
    lock = Lock(cluster.store, "shared")
    inside: list[int] = []

    def work(number: int) -> int:
        with lock as claim:
            inside.append(number)
            assert [number] == inside
            with pytest.raises(RuntimeError, match="this thread already holds or is waiting for locks/shared"), lock:
                pass
            assert lock.locked()
            inside.remove(number)
            return claim.token

    with ThreadPoolExecutor(10) as pool:
        assert 20 == len(set(pool.map(work, range(20))))
    with pytest.raises(RuntimeError, match="does not hold"):
        lock.__exit__(None, None, None)


def test_a_thread_is_notified_when_it_loses_leadership(cluster: Cluster) -> None:
    """``lost`` is set, and exiting the ``with`` block raises the reason, unless the block raises its own exception."""
    with pytest.raises(LeaseExpiredError), cluster.leading("job") as leadership:
        assert not leadership.lost.is_set()
        del cluster.store[leadership.key]
        assert leadership.lost.wait(PATIENCE_S)
    with pytest.raises(ZeroDivisionError), cluster.leading("job") as leadership:
        del cluster.store[leadership.key]
        assert leadership.lost.wait(PATIENCE_S)
        raise ZeroDivisionError


def test_waits_raise_timeout_error_after_timeout_s(cluster: Cluster) -> None:
    """This applies to calls, context managers and iterators. No lease leaks, and a new watch still works."""
    store = cluster.store.scoped("timeouts/")
    watch = store.watch(timeout_s=0.01)
    with Lock(store, "held"), ThreadPoolExecutor(1) as pool:
        for wait in (
            lambda: next(watch),
            lambda: next(Election(store, "none").observe(timeout_s=0.01)) or next(watch),
            lambda: pool.submit(Lock(store, "held").wait_released, timeout_s=0.01).result(),
            lambda: Barrier(store, "two", 2).wait(timeout_s=0.01),
            Queue(store, "empty").take(timeout_s=0.01).__enter__,
            lambda: Lock(store, "held").wait_released(timeout_s=0),
        ):
            with pytest.raises(TimeoutError, match=r"timed out after 0(\.01)? s"):
                wait()
        with pytest.raises(TimeoutError):
            pool.submit(Lock(store, "held", timeout_s=0.01).__enter__).result()
        assert 1 == len(cluster.store.leases())
    store["a"] = 1
    watch = store.watch(timeout_s=PATIENCE_S, since=store.revision - 1)
    assert 1 == next(watch).value
    assert 1 == store.get("a", timeout_s=float("inf"))


def test_callbacks_run_in_threads_of_their_own(cluster: Cluster) -> None:
    """They may use the cluster. If a callback raises, ``on_error`` is called and the next change is still delivered."""
    store = cluster.store.scoped("callbacks/")
    errors: list[Exception] = []
    done = threading.Event()

    def double(change: Any) -> None:
        assert threading.current_thread() is not threading.main_thread()
        cluster.store[f"doubled/{change.key}"] = change.value * 2
        if change.value == 1:
            raise ZeroDivisionError
        done.set()

    subscription = store.subscribe(double, on_error=errors.append)
    store["a"] = 1
    store["b"] = 2
    assert done.wait(PATIENCE_S)
    subscription.cancel()
    assert {"a": 2, "b": 4} == dict(cluster.store.scoped("doubled/").items())
    assert [ZeroDivisionError] == [type(error) for error in errors]

    async def later(change: Any) -> None: ...

    with pytest.raises(ConfigurationError, match="a callback must be a plain function"):
        store.subscribe(later)


def test_a_callback_may_close_its_cluster() -> None:
    """``close`` returns inside the callback instead of deadlocking."""
    closed = threading.Event()
    cluster = Cluster("b")
    cluster.start()
    cluster.store.subscribe(lambda _: cluster.close() or closed.set())  # type: ignore[func-returns-value]
    cluster.store["stop"] = True
    assert closed.wait(PATIENCE_S)
    with pytest.raises(ClusterClosedError):
        cluster.store.get("stop")


def test_closing_the_cluster_wakes_all_waiting_threads() -> None:
    """A thread that holds a lock is notified through ``lost``, and the cluster waits for it to exit its
    ``with`` block.
    """
    cluster = Cluster("b")
    cluster.start()
    store = cluster.store
    ready = threading.Barrier(6)

    def hold() -> None:
        with Lock(store, "held") as claim:
            ready.wait()
            assert claim.lost.wait(PATIENCE_S)

    def wait_for(function: Callable[[], object]) -> None:
        ready.wait()
        function()

    with ThreadPoolExecutor(5) as pool:
        holder = pool.submit(hold)
        waits = [
            lambda: next(store.watch("never/")),
            lambda: Lock(store, "held").__enter__(),
            lambda: Queue(store, "empty").take().__enter__(),
            lambda: Barrier(store, "two", 2).wait(),
        ]
        waiting = [pool.submit(wait_for, wait) for wait in waits]
        ready.wait()
        cluster.close()
        for future in [holder, *waiting]:
            assert isinstance(future.exception(), ClusterClosedError)


@pytest.mark.parametrize("workers", [False, True])
def test_every_call_reports_the_cause_after_the_peer_fails(workers: bool, disk: FailingDisk, tmp_path: Path) -> None:
    """With ``start()`` there is no ``with`` block to raise the storage error, so ``close()`` raises it.

    Threads that make no calls can wait for the ``lost`` event. With ``workers``, the disk of the host's peer fails.
    """
    network = MemoryTransport(MemoryNetwork())

    cluster = Cluster("b", address="b:1", data_dir=tmp_path, transport=network, workers=workers)
    runner = cluster._lifecycle.runner

    async def run_on_failing_disk(*arguments, run=runner.run):  # runs in the peer's thread, which has its own context
        use_disk(functools.partial(DiskStorage, filesystem=disk))
        await run(*arguments)

    runner.run = run_on_failing_disk
    cluster.start()
    store = cluster.store
    store["a"] = 1
    disk.broken = True
    with pytest.raises(OutcomeUnknownError):
        store["a"] = 2
    assert cluster.lost.wait(60.0)
    uses: list[Callable[[], object]] = [
        *(lambda: store["a"], lambda: store.get("a"), lambda: store.put("a", 3), lambda: [*store.items()]),
        *(lambda: next(store.watch()), lambda: Lock(store, "l").__enter__(), cluster.status, cluster.wait_leader),
    ]
    for use in uses:
        with pytest.raises(ClusterClosedError, match="the peer failed with StorageError: cannot sync"):
            use()
    with pytest.raises(StorageError, match="cannot sync"):
        cluster.close()
    cluster.close()


def test_calls_in_an_event_loop_say_which_api_to_import(cluster: Cluster) -> None:
    """Blocking calls would stall the loop. Local reads work there, and a rejected ``close`` leaves the cluster open."""
    store = cluster.store
    store["plain"] = 1

    async def use() -> None:
        assert 1 == store["plain"] == dict(store.items("plain"))["plain"]
        assert cluster.is_leader
        uses: list[Callable[[], object]] = [
            *(lambda: store.get("plain"), lambda: store.put("plain", 2), lambda: next(store.watch())),
            *(lambda: store.subscribe(print), Lock(store, "l").__enter__, cluster.close, Cluster("b").start),
        ]
        for call in uses:
            with pytest.raises(WrongThreadError, match=r"import Cluster from replikv(\.aio)? and await its calls"):
                call()

    asyncio.run(use())
    trio.run(use)
    assert 1 == store.get("plain")


def test_run_blocks_its_thread_until_another_thread_calls_shutdown() -> None:
    cluster = Cluster("b")
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(cluster.run)
        while not cluster.is_leader:
            threading.Event().wait(0.01)
            assert not running.done()
        cluster.store["a"] = 1
        cluster.shutdown()
        assert running.result() is None
    with cluster:
        assert "a" not in cluster.store


class Interruption(BaseException):
    """What the signal handler raises, as the default one raises KeyboardInterrupt."""


@pytest.mark.slow
@pytest.mark.posix("sends a signal to one thread")
def test_an_interrupt_at_any_moment_leaks_no_lease(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The signal arrives at random points in calls and context managers, and the cluster remains usable."""
    store = cluster.store.scoped("interrupted/")
    queue = Queue(store, "queue", retry_after_s=0)
    random_s = random.Random(1)
    armed = False

    def interrupt(number: int, frame: FrameType | None) -> None:
        nonlocal armed
        # No Python code can handle an exception that comes before the first statement of ``__exit__``.
        if armed and not (frame.f_code.co_name == "__exit__" and frame.f_lineno == frame.f_code.co_firstlineno):
            armed = False
            raise Interruption

    def enter(block: Any) -> None:
        with block:
            pass

    def take() -> None:
        queue.put(1)
        enter(queue.take())

    uses: list[Callable[[], object]] = [
        lambda: store.put("a", 1),
        lambda: enter(Lock(store, "lock")),
        lambda: enter(Semaphore(store, "semaphore", 2)),
        lambda: enter(store.lease()),
        lambda: enter(store.watch()),
        lambda: enter(cluster.leading("interrupted")),
        lambda: enter(Cluster("b")),
        take,
    ]
    main = threading.get_ident()
    due: SimpleQueue[bool] = SimpleQueue()  # an interruption could leave a semaphore's lock held

    def send() -> None:
        while due.get():
            time.sleep(random_s.random() * 0.003)
            signal.pthread_kill(main, signal.SIGUSR1)

    # Python discards an exception that interrupts a finalizer, and pytest would report that as an error.
    report = sys.unraisablehook
    monkeypatch.setattr(sys, "unraisablehook", lambda args: args.exc_type is Interruption or report(args))
    former = signal.signal(signal.SIGUSR1, interrupt)
    sender = threading.Thread(target=send)
    sender.start()
    interrupted = 0
    try:
        for _, use in zip(range(400), itertools.cycle(uses), strict=False):
            try:
                try:
                    armed = True  # a signal that was meant for an earlier call may arrive at once
                    due.put(True)
                    use()
                finally:
                    armed = False
            except Interruption:
                interrupted += 1
            assert [] == cluster.store.leases()
    finally:
        armed = False
        due.put(False)
        sender.join()
        signal.signal(signal.SIGUSR1, former)
    assert interrupted
