"""In a job's own thread, a wait for an item, a change or a lock ends when the run is told to stop."""

import asyncio
import contextlib
import contextvars
import dataclasses
import os
import threading
import time

import pytest
import trio
import trio.testing
from support.polling import aio_until, until, wait_until

import replikv
from replikv import Settings, aio, blocking, recipes
from replikv.aio import recipes as aio_recipes
from replikv.blocking.recipes import (
    Barrier,
    Election,
    Queue,
    ReadWriteLock,
    RunStopped,
    Schedule,
    Semaphore,
    ServiceRegistry,
)
from replikv.control.jobs import describe_job, steer_job
from replikv.process.stopping import REPEAT_INTERVAL_S, stop_of_thread


@dataclasses.dataclass
class Item:
    name: str


@pytest.fixture
def cluster(caplog):
    with blocking.Cluster("a") as cluster:
        yield cluster
    assert [] == [record.getMessage() for record in caplog.get_records("call") if record.levelname == "ERROR"]


def pause(cluster, name="job"):
    cluster._call(None, steer_job, cluster._wrapped.store, name, "pause")


def outcomes(cluster, name="job"):
    return [run["outcome"] for run in describe_job(cluster._wrapped.store, name)["runs"] if run["outcome"] != "running"]


def start(cluster, function, name="job"):
    """Run a function as a permanent task, and return the list that receives the class of each exception it raises."""
    runs, errors = [], []

    @Schedule(cluster).forever(name=name)
    def job(run):
        runs.append(run)
        try:
            function(run)
        except BaseException as error:
            errors.append(type(error))
            raise

    wait_until(lambda: runs)
    return errors


def stop(cluster, name="job"):
    pause(cluster, name)
    assert ["done"] == wait_until(lambda: outcomes(cluster, name))


def enter(manager):
    with manager:
        pytest.fail("the block was entered")


def leave(manager):
    with manager:
        pass


def hold_until_lost(manager):
    with manager as held:
        held.lost.wait()


def test_every_wait_ends_and_leaves_nothing_behind(cluster):
    store = cluster.store
    shared_queue, shared_watch = Queue(store, "empty"), store.watch("nothing/")
    waits = {
        "take": lambda: enter(shared_queue.take()),
        "receive": lambda: enter(shared_queue.receive()),
        "watch": lambda: next(shared_watch),
        "same_watch": lambda: next(shared_watch),
        "typed_watch": lambda: next(store.typed("nothing/", Item).watch()),
        "lock": lambda: enter(cluster.lock("x")),
        "released": lambda: cluster.lock("x").wait_released(),
        "read": lambda: enter(ReadWriteLock(store, "x").read()),
        "semaphore": lambda: enter(Semaphore(store, "x", 2)),
        "same_semaphore": lambda: enter(Semaphore(store, "x", 2)),
        "campaign": lambda: enter(Election(store, "x").campaign()),
        "observe": lambda: list(Election(store, "x").observe()),
        "lead": lambda: cluster.lead("x", pytest.fail),
        "leader": lambda: cluster.lead("free", lambda: enter(shared_queue.take(timeout_s=600))),
        "barrier": lambda: Barrier(store, "x", 2).wait(),
        "barrier_exit": lambda: leave(Barrier(store, "exit", 2)),
        "endpoints": lambda: list(ServiceRegistry(store).watch("x")),
        "endpoint": lambda: enter(ServiceRegistry(store).balancer("x").endpoint()),
        "held": lambda: hold_until_lost(cluster.lock("free")),
        "cluster": cluster.lost.wait,
    }
    held = [cluster.lock("x"), ReadWriteLock(store, "x").write(), Election(store, "x").campaign(), cluster.leading("x")]
    with contextlib.ExitStack() as stack:
        for manager in (*held, Semaphore(store, "x", 2), Semaphore(store, "x", 2)):
            stack.enter_context(manager)
        errors = {name: start(cluster, lambda _, wait=wait: wait(), name) for name, wait in waits.items()}
        with Barrier(store, "exit", 2):
            wait_until(lambda: (store.count("semaphores/"), store.count("barriers/")) == (4, 2))
            for name in reversed(waits):
                pause(cluster, name)
            for name in waits:
                assert (name, ["done"]) == (name, wait_until(lambda name=name: outcomes(cluster, name)))
                assert [True] == [issubclass(error, RunStopped) for error in errors[name]]
    assert [] == list(store)


def test_a_paused_consumer_takes_nothing_more_although_it_catches_every_exception(cluster):
    queue, taken = Queue(cluster.store, "x"), []

    def consume(run):
        for delivery in queue:
            with contextlib.suppress(Exception), delivery as item:
                taken.append(item)
                run.lost.wait()

    queue.put_many(["first", "second"])
    errors = start(cluster, consume)
    wait_until(lambda: taken)
    stop(cluster)
    assert (["first"], [RunStopped]) == (taken, errors)
    with queue.receive() as delivery:
        assert ("second", 1, 1) == (delivery.item, delivery.count, queue.size)


def test_an_item_that_is_claimed_as_the_run_stops_is_given_back(cluster):
    queue = Queue(cluster.store, "x", max_deliveries=1)
    runs = []

    async def put_and_stop():
        await trio.testing.wait_all_tasks_blocked()
        await queue._wrapped.put("item")
        runs[0].lost.set()  # the consumer is awake, but claiming takes it two more commands

    errors = start(cluster, lambda run: (runs.append(run), enter(queue.take())))
    wait_until(lambda: runs)
    cluster._call(None, put_and_stop)
    assert [RunStopped] == wait_until(lambda: errors)
    pause(cluster)
    with queue.receive() as delivery:
        assert ("item", 1) == (delivery.item, delivery.count)


def test_a_stop_is_not_a_failure_of_the_item_that_is_held(cluster):
    queue = Queue(cluster.store, "x", retry_after_s=600)

    def consume(_):
        with queue.take(), cluster.lock("x", timeout_s=600):
            pass

    queue.put("item")
    with cluster.lock("x"):
        start(cluster, consume)
        wait_until(lambda: cluster.store.count("locks/") == 2)
        stop(cluster)
    assert "item" == queue.peek()


def test_cleanup_can_write_acknowledge_and_take_a_free_lock(cluster):
    store, queue = cluster.store, Queue(cluster.store, "x")

    def consume(_):
        with queue.receive() as delivery, store.watch("cleaned") as changes:
            try:
                store["waiting"] = True
                next(changes)
            finally:
                with cluster.lock("free"), store.lease(10), ServiceRegistry(store).register("x", "x:1"):
                    store.transact(lambda tx: tx.put("cleaned", 1))
                    store["cleaned"] = store.get("cleaned") + 1
                cluster.wait_leader()
                queue.put("next")
                delivery.acknowledge()
                for wait in (lambda: next(changes), lambda: enter(queue.take_nowait())):
                    with pytest.raises(RunStopped, match="the job 'job' was told to stop"):
                        wait()

    queue.put("item")
    errors = start(cluster, consume)
    wait_until(lambda: "waiting" in store)
    stop(cluster)
    assert ([RunStopped], 2, "next", 1) == (errors, store["cleaned"], queue.peek(), queue.size)


@pytest.mark.parametrize("learns_by", ["lost", "exception"])
def test_cleanup_waits_for_a_lock_that_another_holds(cluster, learns_by):
    def consume(run):
        try:
            run.lost.wait(600) if learns_by == "lost" else enter(Queue(cluster.store, "x").take())
        finally:
            with cluster.lock("x"):
                cluster.store["flushed"] = True

    with cluster.lock("x"):
        start(cluster, consume)
        pause(cluster)
        wait_until(lambda: cluster.store.count("locks/x/") == 2)
        cluster.store.barrier()
    wait_until(lambda: "flushed" in cluster.store)


def test_a_stop_is_not_mistaken_for_an_empty_queue(cluster):
    def drain(_):
        with contextlib.suppress(TimeoutError):
            enter(Queue(cluster.store, "x").take(timeout_s=600))
        cluster.store["complete"] = True

    errors = start(cluster, drain)
    stop(cluster)
    assert ([RunStopped], False) == (errors, "complete" in cluster.store)


def test_a_loop_with_a_bare_except_does_not_spin(cluster):
    queue, times = Queue(cluster.store, "x"), []

    def consume(_):
        for _ in range(3):
            with contextlib.suppress(BaseException):
                enter(queue.take())
            times.append(time.monotonic())

    start(cluster, consume)
    stop(cluster)
    assert times[-1] - times[0] > REPEAT_INTERVAL_S


def test_a_thread_that_the_job_started_keeps_waiting(cluster):
    queue, taken, threads = Queue(cluster.store, "x"), [], []

    def take():
        with queue.take() as item:
            taken.append(item)

    def job(_):
        threads.append(threading.Thread(target=take, context=contextvars.copy_context()))
        threads[0].start()
        enter(queue.take())

    start(cluster, job)
    stop(cluster)
    queue.put("item")
    threads[0].join()
    assert ["item"] == taken


@pytest.mark.parametrize("cause", ["timeout", "lost lease"])
@pytest.mark.parametrize("is_manual", [False, True])
def test_a_timeout_or_a_lost_lease_ends_the_wait_and_is_the_outcome(cause, is_manual, caplog):
    with blocking.Cluster("a") as cluster:
        schedule, queue = Schedule(cluster, autostart=not is_manual), Queue(cluster.store, "x")
        ended = threading.Event()

        @schedule.every(days=1, timeout_s=0.1 if cause == "timeout" else None)
        def job():
            if cause == "lost lease":
                cluster.store.revoke_lease(cluster.store.entry("_replikv/jobs/job/running").lease)
            try:
                enter(queue.take())
            finally:
                ended.set()

        if is_manual:
            with pytest.raises(TimeoutError if cause == "timeout" else replikv.LeaseExpiredError):
                schedule.run_now("job")
        assert ended.wait(60)
        if cause == "timeout" or not is_manual:
            assert ["timed out" if cause == "timeout" else "cut off"] == wait_until(lambda: outcomes(cluster))
    assert "a job has failed" not in caplog.text


def test_a_pause_also_ends_a_job_that_the_task_runs_with_run_now(cluster):
    manual = Schedule(cluster, autostart=False)

    @manual.every(days=1)
    def inner():
        cluster.store["waiting"] = True
        enter(Queue(cluster.store, "x").take())

    errors = start(cluster, lambda _: manual.run_now("inner"))
    wait_until(lambda: "waiting" in cluster.store)
    stop(cluster)
    assert ([RunStopped], ["cut off"]) == (errors, outcomes(cluster, "inner"))


@pytest.mark.posix("forks")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_child_that_the_job_forks_is_not_part_of_the_run(cluster):
    statuses = []

    def job(_):
        if (pid := os.fork()) == 0:
            os._exit(stop_of_thread() is not None)
        statuses.append(os.waitpid(pid, 0)[1])

    start(cluster, job)
    assert 0 == wait_until(lambda: statuses)[0]


def test_a_shutdown_ends_the_wait_of_a_plain_job_on_asyncio():
    steps = []

    async def main():
        async with aio.Cluster("a", settings=Settings(shutdown_timeout_s=600)) as cluster:

            @aio_recipes.Schedule(cluster).forever()
            def job():
                try:
                    steps.append("waiting")
                    enter(Queue(cluster.blocking.store, "x").take())
                finally:
                    steps.append(cluster.blocking.store.increment("cleaned"))

            await aio_until(lambda: steps)

    asyncio.run(main())
    assert ["waiting", 1] == steps


@pytest.mark.parametrize("wait", ["take", "lock", "watch"])
async def test_a_pause_ends_a_wait_that_a_plain_job_makes_through_from_thread_on_trio(wait, caplog):
    async def waiting():
        async with store.watch("nothing") as changes:
            await store.put("waiting", True)
            if wait == "watch":
                await anext(changes)
            async with recipes.Queue(store, "x").take() if wait == "take" else cluster.lock("x"):
                pytest.fail("the block was entered")

    async with replikv.Cluster("a") as cluster, cluster.lock("x"):
        store = cluster.store

        @recipes.Schedule(cluster).forever()
        def job():
            try:
                trio.from_thread.run(waiting)
            except RunStopped:
                trio.from_thread.run(store.put, "cleaned", True)
                raise

        await until(lambda: "waiting" in store)
        await steer_job(store, "job", "pause")
        await until(lambda: [run["outcome"] for run in describe_job(store, "job")["runs"]] == ["done"])
        assert (True, 1) == (store["cleaned"], store.count("locks/"))
    assert "a job has failed" not in caplog.text
