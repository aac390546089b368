"""A ``forever()`` job runs in one process at a time, and starts again whenever it ends."""

import asyncio
import itertools
import threading

import pytest
import trio
from support.clusters import id_of, running
from support.polling import until, wait_until
from support.tiers import long

from replikv import Cluster, ConfigurationError, Settings, aio, blocking
from replikv.aio import recipes as aio_recipes
from replikv.blocking import recipes as blocking_recipes
from replikv.control.jobs import describe_job, steer_job
from replikv.jobs.state import RUNS_MAX, JobKeys, JobState, time_of_day
from replikv.recipes import Schedule

KEYS = JobKeys("feed")


def shown(cluster):
    return describe_job(cluster.store, "feed")


def declare(cluster, events, *, cleanup_s=0):
    schedule, node = Schedule(cluster), id_of(cluster)

    @schedule.forever()
    async def feed():
        events.append(node)
        try:
            await trio.sleep_forever()
        finally:
            if cleanup_s:
                with trio.CancelScope(shield=True):
                    await trio.sleep(cleanup_s)
            events.append("stop")

    return schedule


@pytest.mark.parametrize(("fails", "seconds", "kept"), [(True, 20, 5), (False, 20, 5), long(True, 1300, RUNS_MAX)])
async def test_a_task_that_keeps_ending_is_restarted_with_bounded_backoff(fails, seconds, kept, autojump_clock, caplog):
    async with Cluster("a") as cluster:
        times = []

        @Schedule(cluster, ttl_s=600).forever()
        async def feed():
            times.append(trio.current_time())
            assert not fails

        await trio.sleep(seconds)
        for number, (earlier, later) in enumerate(itertools.pairwise(times)):
            assert 0.99 < (later - earlier) / min(2**number, 60) < 1.3
        assert kept == len(shown(cluster)["runs"])
        assert cluster.store.revision < 3 * len(times) + 5
        assert ["failed"] * fails == list(shown(cluster)["problems"])
        assert "no attempts left" not in caplog.text
        logged = {(record.name, record.levelname) for record in caplog.records if record.exc_info}
        assert [("replikv.jobs", "ERROR")] * fails == list(logged)  # what Sentry's logging integration captures
        count = len(times)
        await steer_job(cluster.store, "feed", "run")
        await trio.sleep(0.5)
        assert count + 1 == len(times)


@pytest.mark.portable
async def test_a_minute_of_running_clears_the_error_and_the_backoff(autojump_clock):
    async with Cluster("a") as cluster:
        attempts, breaks = [], trio.Event()

        @Schedule(cluster).forever()
        async def feed(run):
            attempts.append(run.attempt)
            if len(attempts) == 4:
                await breaks.wait()
            raise OSError("no feed")

        await until(lambda: len(attempts) == 4)
        await trio.sleep(55)
        assert "no feed" in shown(cluster)["problems"]["failed"]
        revision = cluster.store.revision
        for wait_s in (6, 70):
            await trio.sleep(wait_s)
            assert ({}, None, revision) == (shown(cluster)["problems"], shown(cluster)["next"], cluster.store.revision)
        breaks.set()
        await trio.sleep(1.5)
        assert [1, 2, 3, 4, 2] == attempts


@pytest.mark.parametrize(("end", "within_s", "problems"), [("shutdown", 1, []), ("kill", 15, ["aborted"])])
async def test_another_process_takes_over(end, within_s, problems, autojump_clock):
    async with running() as peers:
        events = []
        for cluster in peers.all:
            declare(cluster, events)
        await trio.sleep(3)
        [first] = events
        survivor = next(cluster for cluster in peers.all if id_of(cluster) != first)
        with trio.fail_after(within_s):
            await getattr(peers, end)(first)
            await until(lambda: len(events) == 3)
        assert ("stop", problems) == (events[1], list(shown(survivor)["problems"]))


async def test_a_task_that_loses_its_lease_is_stopped_and_restarted(autojump_clock):
    async with running() as peers:
        events = []
        for cluster in peers.all:
            declare(cluster, events)
        await trio.sleep(3)
        [first] = events
        peers.network.isolate(first)
        await until(lambda: len(events) == 3)
        assert ("stop", True) == (events[1], events[2] != first)
        peers.network.heal()
        await trio.sleep(8)
        assert 3 == len(events)


async def test_a_name_conflict_appears_and_disappears_during_a_run(autojump_clock):
    async with running() as peers:
        first, second, third = peers.all
        declare(first, events := [])
        await until(lambda: events)
        declare(second, events)
        other = Schedule(third)

        @other.forever()
        async def feed(): ...

        await trio.sleep(1)
        assert ["name conflict"] == list(shown(first)["problems"])
        await other.stop()
        await trio.sleep(1)
        assert ({}, 1) == (shown(first)["problems"], len(events))


@pytest.mark.parametrize("prefix", [KEYS.prefix, KEYS.running, KEYS.state])
async def test_a_task_restarts_when_its_keys_are_deleted(prefix, autojump_clock):
    async with Cluster("a") as cluster:
        declare(cluster, events := [])
        await trio.sleep(1)
        await cluster.store.delete_prefix(prefix)
        await trio.sleep(3)
        assert (["a", "stop", "a"], True) == (events, shown(cluster)["busy"])


async def test_a_takeover_waits_for_a_function_that_outlasts_its_schedule(autojump_clock):
    async with running() as peers:
        first, second, _ = peers.all
        schedule = declare(first, events := [], cleanup_s=15)
        await until(lambda: events)
        declare(second, events)
        with trio.fail_after(3):
            await schedule.stop()
        for wait_s, expected in ((12, []), (2, ["stop", id_of(second)])):
            await trio.sleep(wait_s)
            assert (expected, {}) == (events[1:], shown(second)["problems"])


async def test_doctor_says_that_the_only_process_has_died(autojump_clock):
    async with running() as peers:
        first, second, _ = peers.all
        declare(first, events := [])
        await until(lambda: events)
        await peers.kill(id_of(first))
        await until(lambda: any("is not running, because no process" in finding for finding in second.doctor()))


@pytest.mark.parametrize("line", ["0 0 29 2 *", lambda: "0 0 29 2 *"])
@pytest.mark.parametrize("outcome", ["done", "running", "not begun"])
async def test_a_task_that_becomes_a_cron_job_waits_for_its_time(line, outcome, autojump_clock):
    async with Cluster("a") as cluster:
        state = JobState(when="forever", next=time_of_day(), run="old", outcome=outcome, attempt=1)
        await cluster.store.put(KEYS.state, state.stored())
        Schedule(cluster).cron(line, name="feed", cut_off="repeat")(trio.lowlevel.checkpoint)
        await trio.sleep(3)
        assert ("old", "0 0 29 2 * UTC") == (cluster.store[KEYS.state]["run"], shown(cluster)["when"])


async def test_a_pause_does_not_stop_a_manual_run(autojump_clock):
    async with Cluster("a") as cluster:
        schedule = Schedule(cluster, autostart=False)

        @schedule.forever()
        async def feed(run):
            await steer_job(cluster.store, "feed", "pause")
            await trio.sleep(1)
            return run.lost.is_set()

        assert await schedule.run_now("feed") is False


async def test_a_pause_stops_the_task_until_it_is_resumed(autojump_clock, caplog):
    async with Cluster("a") as cluster:
        events = []
        schedule = declare(cluster, events)
        await trio.sleep(1)
        with pytest.raises(ConfigurationError, match="already running"):
            await steer_job(cluster.store, "feed", "run")
        with pytest.raises(ConfigurationError, match="already running"):
            await schedule.run_now("feed")
        await steer_job(cluster.store, "feed", "pause")
        for wait_s in (0.1, 70):
            await trio.sleep(wait_s)
            assert (["a", "stop"], {}) == (events, shown(cluster)["problems"])
        with pytest.raises(ConfigurationError, match="resume it"):
            await steer_job(cluster.store, "feed", "run")
        await steer_job(cluster.store, "feed", "resume")
        await trio.sleep(0.1)
        assert ["a", "stop", "a"] == events
    assert "cut off" not in caplog.text


async def test_a_task_that_no_process_takes_over_is_overdue(autojump_clock):
    async with Cluster("a") as cluster:
        schedule = declare(cluster, [])
        await trio.sleep(1)
        await schedule.stop()
        await trio.sleep(61)
        assert ["overdue"] == list(shown(cluster)["problems"])


async def test_run_now_calls_a_task_that_is_not_running():
    async with Cluster("a") as cluster:
        schedule = Schedule(cluster, autostart=False)
        schedule.forever(name="feed")(lambda: 7)
        assert 7 == await schedule.run_now("feed")


@pytest.mark.parametrize("when", ["every 1 d", "forever"])
async def test_neither_a_former_schedule_nor_a_fast_clock_delays_the_start(when, autojump_clock):
    async with Cluster("a") as cluster:
        await cluster.store.put(KEYS.state, JobState(when=when, next=time_of_day() + 3600).stored())
        declare(cluster, events := [])
        await trio.sleep(1)
        assert ["a"] == events


async def test_resuming_waits_for_a_thread_that_is_slow_to_stop():
    async with Cluster("a") as cluster:
        runs, may_return = [], threading.Event()

        @Schedule(cluster).forever()
        def feed(run):
            runs.append(run)
            run.lost.wait(30)
            may_return.wait(30)

        await until(lambda: runs)
        await steer_job(cluster.store, "feed", "pause")
        await until(runs[0].lost.is_set)
        await steer_job(cluster.store, "feed", "resume")
        await trio.sleep(0.1)
        assert (1, True) == (len(runs), shown(cluster)["busy"])
        may_return.set()
        await until(lambda: len(runs) == 2)


@pytest.mark.parametrize("api", ["asyncio", "threads"])
@pytest.mark.parametrize("is_async", [True, False])
def test_a_pause_and_a_shutdown_stop_the_function_and_wait_for_its_cleanup(api, is_async, caplog):
    events, settings = [], Settings(shutdown_timeout_s=600)

    def plain(run):
        events.append("start")
        events.append("stop" if run.lost.wait(30) else "late")

    async def coroutine():
        events.append("start")
        try:
            await asyncio.sleep(30)
        except asyncio.CancelledError:
            await asyncio.sleep(0.05)
            events.append("stop")
            raise

    def pause_and_resume(store):
        wait_until(lambda: events)
        store[KEYS.state] |= {"paused": True}
        wait_until(lambda: KEYS.running not in store)
        assert (["start", "stop"], "done") == (events, store[KEYS.state]["outcome"])
        store[KEYS.state] |= {"paused": False, "resumed": True}
        wait_until(lambda: len(events) == 3)

    async def main():
        async with aio.Cluster("a", settings=settings) as cluster:
            aio_recipes.Schedule(cluster).forever(name="feed")(coroutine if is_async else plain)
            await asyncio.to_thread(pause_and_resume, cluster.blocking.store)

    if api == "asyncio":
        asyncio.run(main())
    else:
        with blocking.Cluster("a", settings=settings) as cluster:
            blocking_recipes.Schedule(cluster).forever(name="feed")(coroutine if is_async else plain)
            pause_and_resume(cluster.store)
    assert ["start", "stop"] * 2 == events
    assert not [record for record in caplog.records if record.name == "replikv.jobs" and record.levelname != "INFO"]
