"""The application decides where and when jobs run: ``start``, ``stop``, ``run_now`` and ``REPLIKV_JOBS``."""

import asyncio
import threading

import pytest
import trio
from support.clusters import running
from support.projects import SMALL, project  # noqa: F401

from replikv import Cluster, ConfigurationError, LeaseExpiredError, Put, aio, blocking
from replikv.aio import recipes as aio_recipes
from replikv.blocking import recipes as blocking_recipes
from replikv.control.jobs import describe_jobs
from replikv.recipes import Schedule
from replikv.testing.__main__ import main as simulator


def declare(cluster, runs, label, takes_s=0.0, *, seconds=10, cut_off="skip", **options):
    schedule = Schedule(cluster, **options)

    @schedule.every(seconds=seconds, cut_off=cut_off)
    async def work(run):
        runs.append((label, "begin"))
        try:
            await trio.sleep(takes_s)
        finally:
            runs.append((label, "end"))
        return run

    return schedule


@pytest.mark.slow
async def test_jobs_run_only_between_start_and_stop_and_then_move_to_another_process(autojump_clock):
    async with running() as peers:
        runs = []
        a, b = (declare(peers[name], runs, name, 5, autostart=False) for name in "ab")
        await trio.sleep(60)
        assert [] == runs
        a.start()
        a.start()
        await trio.sleep(1)
        b.start()
        await trio.sleep(1)
        await a.stop()
        assert [("a", "begin"), ("a", "end")] == runs
        await trio.sleep(12)
        await b.stop()
        a.start()
        await trio.sleep(5)
        assert [("b", "begin"), ("b", "end"), ("a", "begin")] == runs[2:]


async def test_replikv_jobs_false_overrides_start_but_not_run_now(autojump_clock, monkeypatch):
    monkeypatch.setenv("REPLIKV_JOBS", "false")
    async with Cluster("a") as cluster:
        runs = []
        schedule = declare(cluster, runs, "a")
        schedule.start()
        await trio.sleep(60)
        assert ([], []) == (runs, list(cluster.store))
        await schedule.run_now("work")
        assert 2 == len(runs)


@pytest.mark.parametrize(("name", "value"), [("REPLIKV_JOBS", "never"), ("REPLIKV_JOB", "false")])
def test_an_invalid_or_misspelled_replikv_jobs_variable_is_rejected(name, value, monkeypatch):
    monkeypatch.setenv(name, value)
    with pytest.raises(ConfigurationError, match="REPLIKV_JOBS"):
        Cluster.from_env()


@pytest.mark.slow
async def test_manual_and_scheduled_runs_never_overlap_and_the_schedule_is_kept(autojump_clock):
    async with running() as peers:
        runs = []
        declare(peers["a"], runs, "scheduled", 3, seconds=100)
        command = declare(peers["b"], runs, "manual", 3, seconds=100, autostart=False)
        await trio.sleep(2)
        (before,) = await describe_jobs(peers["a"].store)
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(command.run_now, "work")
        assert [(label, step) for label in ["scheduled"] + ["manual"] * 3 for step in ("begin", "end")] == runs
        (after,) = await describe_jobs(peers["b"].store)
        assert (before["next"], "b", "done") == (after["next"], after["last"]["node"], after["last"]["outcome"])
        await trio.sleep(before["next"] - after["last"]["started"] - 4)
        await command.run_now("work")  # the scheduled run becomes due meanwhile
        await trio.sleep(10)
        assert [(label, step) for label in ("manual", "scheduled") for step in ("begin", "end")] == runs[8:]


async def test_a_manual_run_is_fenced_and_its_exception_is_raised_and_recorded(autojump_clock):
    async with Cluster("a") as cluster:
        schedule, runs = Schedule(cluster, autostart=False), []

        @schedule.every(days=1)
        async def report(run):
            runs.append(run)
            assert await cluster.store.txn([run.fence], [Put("report", 1)])
            raise KeyError("rates")

        with pytest.raises(KeyError, match="rates"):
            await schedule.run_now("report")
        (job,) = await describe_jobs(cluster.store)
        assert ("failed", "KeyError: 'rates'") == (job["last"]["outcome"], job["last"]["error"])
        assert not await cluster.store.txn([runs[0].fence], [Put("report", 2)])
        with pytest.raises(ConfigurationError, match="closest name is 'report'"):
            await schedule.run_now("reprot")


async def test_a_manual_run_that_loses_its_lease_is_cancelled(autojump_clock):
    async with running() as peers:
        schedule = declare(peers["a"], [], "a", 100, autostart=False)

        async def partition():
            await trio.sleep(5)
            peers.network.isolate("a")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(partition)
            with pytest.raises(LeaseExpiredError):
                await schedule.run_now("work")


@pytest.mark.slow
async def test_a_manual_run_cancelled_at_any_moment_leaves_the_job_free(autojump_clock):
    async with running() as peers:
        peers.network.set_faults(delay_s=(0.01, 0.01))
        schedule = declare(peers["a"], [], "a", 0.03, autostart=False)
        for step in range(30):
            with trio.move_on_after(step * 0.007):
                await schedule.run_now("work")
            with trio.fail_after(10):
                await schedule.run_now("work")


def run_on_trio(function, started):
    async def main():
        cluster = Cluster("a")
        schedule = Schedule(cluster, autostart=False)
        schedule.every(days=1, name="job")(function)
        if not started:
            return await schedule.run_now("job")
        async with cluster:
            return await schedule.run_now("job")

    return trio.run(main)


def run_on_asyncio(function, started):
    async def main():
        cluster = aio.Cluster("a")
        schedule = aio_recipes.Schedule(cluster, autostart=False)
        schedule.every(days=1, name="job")(function)
        if not started:
            return await schedule.run_now("job")
        async with cluster:
            return await schedule.run_now("job")

    return asyncio.run(main())


def run_on_threads(function, started):
    cluster = blocking.Cluster("a")
    schedule = blocking_recipes.Schedule(cluster, autostart=False)
    schedule.every(days=1, name="job")(function)
    if not started:
        return schedule.run_now("job")
    with cluster:
        return schedule.run_now("job")


@pytest.mark.parametrize("started", [True, False], ids=["running", "no cluster"])
@pytest.mark.parametrize("run_now", [run_on_trio, run_on_asyncio, run_on_threads])
def test_run_now_returns_the_result_or_raises_on_every_api(run_now, started):
    async def coroutine(run):
        return run.name, run.remaining_s > 0

    def fail():
        raise OSError("no mail server")

    assert ("job", True) == run_now(coroutine, started) == run_now(lambda run: coroutine(run), started)
    assert (run_now is run_on_threads) == (threading.current_thread() is run_now(threading.current_thread, started))
    with pytest.raises(OSError, match="no mail server"):
        run_now(fail, started)


@pytest.mark.parametrize("api", ["trio", "asyncio"])
def test_cancelling_run_now_signals_a_plain_function_and_waits_for_it(api):
    began, ended = threading.Event(), []

    def job(run):
        began.set()
        ended.append(run.lost.wait(30))

    async def on_trio():
        async with Cluster("a") as cluster, trio.open_nursery() as nursery:
            schedule = Schedule(cluster, autostart=False)
            schedule.every(days=1)(job)
            nursery.start_soon(schedule.run_now, "job")
            await trio.to_thread.run_sync(began.wait)
            nursery.cancel_scope.cancel()

    async def on_asyncio():
        async with aio.Cluster("a") as cluster:
            schedule = aio_recipes.Schedule(cluster, autostart=False)
            schedule.every(days=1)(job)
            task = asyncio.create_task(schedule.run_now("job"))
            await asyncio.to_thread(began.wait)
            task.cancel()
            await asyncio.wait([task])
            assert (True, [True]) == (task.cancelled(), ended)

    trio.run(on_trio) if api == "trio" else asyncio.run(on_asyncio())
    assert [True] == ended


@pytest.mark.portable
@pytest.mark.usefixtures("project")
def test_run_now_in_a_command_connects_and_runs_nothing_else():
    with blocking.Cluster.from_env(settings=SMALL) as server:
        server.store["count"] = 1
    cluster, others = blocking.Cluster.from_env(settings=SMALL), []
    schedule = blocking_recipes.Schedule(cluster)
    schedule.every(days=1, name="count")(lambda: cluster.store.increment("count"))
    schedule.every(days=1, name="other")(lambda: others.append(1))
    assert (2, [], False) == (schedule.run_now("count"), others, cluster.healthy())


@pytest.mark.slow
@pytest.mark.usefixtures("project")
def test_a_manual_run_that_starts_the_cluster_by_using_it_does_not_start_the_jobs():
    cluster, scheduled = blocking.Cluster.from_env(settings=SMALL), threading.Event()
    schedule = blocking_recipes.Schedule(cluster)
    schedule.every(days=1, name="count")(lambda: cluster.store.increment("count"))
    schedule.every(days=1, name="other")(scheduled.set)
    assert (1, False) == (schedule.run_now("count"), scheduled.wait(1.5))
    with cluster:
        assert scheduled.wait(30)
    cluster.close()


@pytest.mark.parametrize("run_now", [run_on_trio, run_on_asyncio])
def test_a_job_that_raises_stop_iteration_does_not_hang(run_now):
    with pytest.raises(RuntimeError, match="StopIteration"):
        run_now(lambda: next(iter([])), True)


def test_start_and_stop_work_on_asyncio_and_threads():
    async def main():
        cluster, began, ended = aio.Cluster("a"), asyncio.Event(), []
        schedule = aio_recipes.Schedule(cluster, autostart=False)

        @schedule.every(days=1, grace_s=0)
        async def job():
            began.set()
            try:
                await asyncio.Event().wait()
            finally:
                ended.append(True)

        await schedule.stop()
        async with cluster:
            schedule.start()
            await began.wait()
            await schedule.stop()
            assert [True] == ended

    asyncio.run(main())
    cluster, began, ended = blocking.Cluster("a"), threading.Event(), []
    schedule = blocking_recipes.Schedule(cluster, autostart=False)
    schedule.every(days=1, name="job", grace_s=0)(lambda run: (began.set(), ended.append(run.lost.wait(30))))
    schedule.stop()
    schedule.start()
    with cluster:
        assert began.wait(30)
        schedule.stop()
        assert [True] == ended


@pytest.mark.slow
def test_manual_runs_keep_the_guarantees_of_jobs_under_faults(capsys):
    options = ["--set=focus=jobs", "--set=manual_runs=true", "--jobs=1", "--no-shrink"]
    assert 0 == simulator(["simulate", "--seeds", "1..2", *options])
    assert "manual job runs" in capsys.readouterr().out
