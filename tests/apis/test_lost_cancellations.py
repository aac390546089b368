"""Holders on asyncio and threads that keep running after they were told to stop."""

import asyncio
import contextlib
import threading
import time

import pytest
from support.polling import aio_until, wait_until

from replikv import ClusterClosedError, LeaseExpiredError, Settings, aio, blocking
from replikv.aio import recipes as aio_recipes
from replikv.blocking import recipes as blocking_recipes
from replikv.jobs.state import JobKeys

TIMEOUT_S = 0.1
BRIEF = Settings(cleanup_timeout_s=TIMEOUT_S, shutdown_timeout_s=0.05)
KEYS = JobKeys("feed")

LEADERSHIPS = {
    "leading": lambda cluster: cluster.leading("x"),
    "election": lambda cluster: aio_recipes.Election(cluster.store, "x").campaign(),
}
LOCKS = {
    "lock": lambda cluster, _: cluster.lock("x"),
    "semaphore": lambda cluster, recipes: recipes.Semaphore(cluster.store, "x", 2),
    "writer": lambda cluster, recipes: recipes.ReadWriteLock(cluster.store, "x").write(),
}


class Stubborn:
    """Code that loses its first cancellations, and runs until it gets another one or is released."""

    def __init__(self, loses):
        self.loses = loses
        self.cancelled_at = []
        self.started, self.released, self.ended = threading.Event(), threading.Event(), threading.Event()

    async def run(self):
        self.started.set()
        try:
            while not self.released.is_set():
                try:
                    await asyncio.sleep(0.01)
                except asyncio.CancelledError:
                    self.cancelled_at.append(time.monotonic())
                    if len(self.cancelled_at) > self.loses:
                        raise
        finally:
            self.ended.set()

    def block(self):
        self.started.set()
        self.released.wait(60)


def still_running(cluster):
    return [finding for finding in cluster.doctor(notices=False) if "is still running" in finding]


def errors(caplog):
    return [record.levelname for record in caplog.records if "holder did not stop" in record.getMessage()]


def key_of(held):
    return getattr(held, "claim", held).key


async def delete(cluster, key):
    """Delete a key from a task that the loss does not cancel."""
    with contextlib.suppress(ClusterClosedError):
        await cluster.store.delete(key)


@contextlib.contextmanager
def serving(api, declare, settings=BRIEF):
    """Yield the blocking API of a cluster whose schedule belongs to ``api``."""
    if api == "threads":
        with blocking.Cluster("a", settings=settings) as cluster:
            declare(blocking_recipes.Schedule(cluster))
            yield cluster
        return
    cluster, started, finished = aio.Cluster("a", settings=settings), threading.Event(), threading.Event()

    async def main():
        async with cluster:
            declare(aio_recipes.Schedule(cluster))
            started.set()
            await aio_until(finished.is_set)

    thread = threading.Thread(target=lambda: asyncio.run(main()), daemon=True)
    thread.start()
    try:
        assert started.wait(30)
        yield cluster.blocking
    finally:
        finished.set()
        thread.join(30)
        assert not thread.is_alive()


def revoke_run(cluster):
    """Take the job's run away, and keep it from starting again."""
    cluster.store[KEYS.state] |= {"paused": True}
    if entry := next(iter(cluster.store.entries(KEYS.running)), None):
        cluster.store.revoke_lease(entry.lease)


# -- leaderships and locks ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("loss", ["delete", "shutdown"])
@pytest.mark.parametrize("holder", LEADERSHIPS)
def test_a_deposed_leader_is_cancelled_repeatedly_but_only_inside_its_with_block(holder, loss, caplog):
    body = Stubborn(loses=3)

    async def main():
        async with aio.Cluster("a", settings=BRIEF) as cluster:
            with pytest.raises(LeaseExpiredError if loss == "delete" else ClusterClosedError):  # noqa: PT012
                async with LEADERSHIPS[holder](cluster) as held:
                    cause = asyncio.create_task(
                        delete(cluster, key_of(held)) if loss == "delete" else cluster.shutdown()
                    )
                    await body.run()
            await cause
            await asyncio.sleep(0.15)
            assert 0 == asyncio.current_task().cancelling()
            assert loss == "shutdown" or [] == still_running(cluster)

    asyncio.run(main())
    assert (4, ["ERROR"]) == (len(body.cancelled_at), errors(caplog))


def test_a_leader_that_obeys_a_repeated_cancellation_keeps_its_shielded_cleanup():
    body, closing = Stubborn(loses=1), []

    async def function():
        try:
            await body.run()
        finally:
            closing.append(asyncio.create_task(asyncio.sleep(0.1, "closed")))
            await asyncio.shield(closing[0])

    async def main():
        async with aio.Cluster("a", settings=BRIEF) as cluster:
            task = asyncio.create_task(cluster.lead("x", function))
            await aio_until(body.started.is_set)
        await asyncio.gather(task, return_exceptions=True)
        assert "closed" == await closing[0]

    asyncio.run(main())


def test_lead_campaigns_again_after_repeated_cancellations():
    body, terms = Stubborn(loses=1), []

    async def function(leadership):
        terms.append(leadership)
        return "second term" if len(terms) == 2 else await body.run()

    async def main():
        async with aio.Cluster("a", settings=BRIEF) as cluster:
            task = asyncio.create_task(cluster.lead("x", function))
            await aio_until(lambda: terms)
            await cluster.store.delete(terms[0].key)
            assert "second term" == await task

    asyncio.run(main())


def test_a_lost_cancellation_from_the_caller_takes_effect_when_the_cluster_shuts_down():
    body = Stubborn(loses=2)

    async def main():
        async with aio.Cluster("a", settings=BRIEF) as cluster:
            task = asyncio.create_task(cluster.lead("x", body.run))
            await aio_until(body.started.is_set)
            task.cancel()
            await asyncio.sleep(2 * TIMEOUT_S)
            assert (1, []) == (len(body.cancelled_at), still_running(cluster))  # it is still the leader
        await asyncio.wait([task])
        assert task.cancelled()

    asyncio.run(main())


def test_the_timeout_starts_when_a_blocked_loop_delivers_the_cancellation():
    body = Stubborn(loses=1)

    async def main():
        async with aio.Cluster("a", settings=BRIEF) as cluster:
            with pytest.raises(LeaseExpiredError):  # noqa: PT012
                async with cluster.leading("x") as held:
                    thread = threading.Thread(target=cluster.blocking.store.delete, args=[held.key])
                    thread.start()
                    wait_until(lambda: still_running(cluster))
                    unblocked_at = time.monotonic()
                    await body.run()
            thread.join()
            early_s = time.get_clock_info("monotonic").resolution  # asyncio may run a timer that much before it is due
            assert body.cancelled_at[1] - unblocked_at >= TIMEOUT_S - early_s

    asyncio.run(main())


def test_a_leaders_cleanup_within_the_timeout_is_neither_interrupted_nor_reported(caplog):
    body = Stubborn(loses=1)

    async def main():
        async with aio.Cluster("a") as cluster:
            task = asyncio.create_task(cluster.lead("x", body.run))
            await aio_until(body.started.is_set)
            closing = asyncio.create_task(cluster.shutdown())
            await aio_until(lambda: body.cancelled_at)
            await asyncio.sleep(0.15)
            body.released.set()
            await asyncio.gather(task, closing, return_exceptions=True)

    asyncio.run(main())
    assert (1, []) == (len(body.cancelled_at), errors(caplog))


@pytest.mark.parametrize("holder", LOCKS)
def test_a_locks_holder_on_asyncio_is_reported_but_cancelled_only_once(holder, caplog):
    body, keys = Stubborn(loses=1), []

    async def hold(cluster):
        async with LOCKS[holder](cluster, aio_recipes) as held:
            keys.append(held.key)
            await body.run()

    async def main():
        async with aio.Cluster("a", settings=BRIEF) as cluster:
            task = asyncio.create_task(hold(cluster))
            await aio_until(lambda: keys)
            await cluster.store.delete(keys[0])
            await aio_until(lambda: still_running(cluster))
            await asyncio.sleep(0.1)
            body.released.set()
            with pytest.raises(LeaseExpiredError):
                await task
            assert [] == still_running(cluster)

    asyncio.run(main())
    assert (1, ["ERROR"]) == (len(body.cancelled_at), errors(caplog))


@pytest.mark.parametrize("holder", [*LOCKS, "leading"])
def test_a_thread_that_ignores_the_loss_is_reported_until_it_exits_the_block(holder, caplog):
    with blocking.Cluster("a", settings=BRIEF) as cluster:
        block = cluster.leading("x") if holder == "leading" else LOCKS[holder](cluster, blocking_recipes)
        with pytest.raises(LeaseExpiredError), block as held:  # noqa: PT012
            cluster.store.delete(held.key)
            [finding] = wait_until(lambda: still_running(cluster))
        assert "cleanup_timeout_s" in finding
        assert [] == still_running(cluster)
    wait_until(lambda: errors(caplog) == ["ERROR"])


def test_a_thread_can_exit_its_block_after_the_cluster_has_restarted():
    cluster, exited = blocking.Cluster("a", settings=BRIEF), []

    def hold(body):
        with contextlib.suppress(ClusterClosedError), cluster.lock("x"):
            body.block()
        exited.append(body)

    with contextlib.closing(cluster):
        cluster.start()
        for _ in range(5):
            body = Stubborn(loses=0)
            threading.Thread(target=hold, args=[body], daemon=True).start()
            assert body.started.wait(30)
            cluster.close()
            cluster.start()
            body.released.set()
            wait_until(lambda body=body: body in exited, 10)
            cluster.store.delete_prefix("locks/")


# -- jobs --------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("stop", ["pause", "revoke", "shutdown"])
@pytest.mark.parametrize("api", ["asyncio", "threads"])
def test_an_async_permanent_task_is_cancelled_repeatedly_until_it_exits(api, stop, caplog):
    body = Stubborn(loses=3)
    with serving(api, lambda schedule: schedule.forever(name="feed")(body.run)) as cluster:
        assert body.started.wait(30)
        if stop == "pause":
            cluster.store[KEYS.state] |= {"paused": True}
        elif stop == "revoke":
            revoke_run(cluster)
        if stop != "shutdown":
            assert body.ended.wait(30)
            wait_until(lambda: not still_running(cluster))
    assert body.ended.wait(30)
    assert (4, ["ERROR"]) == (len(body.cancelled_at), errors(caplog))


@pytest.mark.parametrize("is_async", [True, False])
@pytest.mark.parametrize("api", ["asyncio", "threads"])
def test_a_periodic_job_is_reported_but_cancelled_only_once(api, is_async, caplog):
    body = Stubborn(loses=1)
    function = body.run if is_async else body.block
    with serving(api, lambda schedule: schedule.every(hours=1, name="feed", timeout_s=0.05)(function)) as cluster:
        [finding] = wait_until(lambda: still_running(cluster))
        time.sleep(0.1)
        body.released.set()
        wait_until(lambda: not still_running(cluster))
    assert finding.startswith("job 'feed' is still running on a")
    assert (is_async, ["ERROR"]) == (len(body.cancelled_at), errors(caplog))


def test_a_jobs_thread_is_reported_after_its_cluster_has_shut_down(caplog):
    body, settings = Stubborn(loses=0), Settings(cleanup_timeout_s=0.5, shutdown_timeout_s=0.05)
    with serving("threads", lambda schedule: schedule.forever(name="feed")(body.block), settings) as cluster:
        assert body.started.wait(30)
    wait_until(lambda: errors(caplog))
    with cluster:
        assert 1 == len(still_running(cluster))
        body.released.set()
        wait_until(lambda: not still_running(cluster))


@pytest.mark.parametrize("api", ["asyncio", "threads"])
def test_a_job_that_times_out_in_a_blocked_loop_is_cancelled_once(api):
    """Both the peer and the loop's own timer report the loss. The tasks of a task group can clean up too."""
    cleaned = []

    async def clean_up():
        await asyncio.sleep(0.1)
        cleaned.append(None)

    async def child():
        try:
            await asyncio.sleep(60)
        finally:
            await clean_up()

    async def feed(run):
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(child())
                await asyncio.sleep(0)
                wait_until(run.lost.is_set)
        finally:
            await clean_up()

    with serving(api, lambda schedule: schedule.every(hours=1, timeout_s=0.1)(feed), Settings()):
        wait_until(lambda: len(cleaned) == 2, 10)


def test_a_jobs_own_loop_lets_the_tasks_that_outlast_the_function_clean_up():
    """``gather`` raises as soon as its first child has been cancelled."""
    started, flushed, helpers = [], set(), []

    async def consume(name, flush_s):
        try:
            started.append(name)
            await asyncio.sleep(60)
        finally:
            await asyncio.sleep(flush_s)
            flushed.add(name)

    async def feed():
        helpers.append(asyncio.create_task(consume("helper", 0.1)))
        await asyncio.gather(consume("quick", 0), consume("slow", 0.1))

    with serving("threads", lambda schedule: schedule.forever()(feed), Settings()):
        wait_until(lambda: len(started) == 3)
    assert {"helper", "quick", "slow"} == flushed


@pytest.mark.parametrize("is_told", [True, False])
def test_a_jobs_own_loop_cancels_its_other_tasks_before_they_begin_to_clean_up(is_told):
    started, flushed = threading.Event(), threading.Event()

    async def write(stop):
        with contextlib.suppress(asyncio.CancelledError):  # an old-style timeout, which never calls uncancel()
            asyncio.current_task().cancel()
            await asyncio.sleep(60)
        try:
            started.set()
            await stop.wait()
        finally:
            await asyncio.sleep(0.1)
            flushed.set()

    async def feed():
        writer = asyncio.create_task(write(stop := asyncio.Event()))
        try:
            await asyncio.sleep(60)
        finally:
            if is_told:
                stop.set()
            await asyncio.wait([writer])

    with serving("threads", lambda schedule: schedule.forever()(feed), Settings()):
        assert started.wait(30)
    assert flushed.wait(10)


@pytest.mark.parametrize("api", ["asyncio", "threads"])
def test_a_manual_run_of_a_permanent_task_is_cancelled_repeatedly_until_it_exits(api):
    body = Stubborn(loses=2)
    package, recipes = (aio, aio_recipes) if api == "asyncio" else (blocking, blocking_recipes)
    cluster = package.Cluster("a", settings=BRIEF)
    schedule = recipes.Schedule(cluster, ttl_s=0.5, autostart=False)
    schedule.forever(name="feed")(body.run)
    threads = cluster.blocking if api == "asyncio" else cluster
    thread = threading.Thread(target=lambda: body.started.wait(30) and revoke_run(threads))
    with threads:
        thread.start()
        with pytest.raises(LeaseExpiredError):
            asyncio.run(schedule.run_now("feed")) if api == "asyncio" else schedule.run_now("feed")
        thread.join()
    assert 3 == len(body.cancelled_at)
