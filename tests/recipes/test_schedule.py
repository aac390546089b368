"""Scheduled jobs: each due run starts only once and in one process, whatever happens to the other processes."""

import asyncio
import datetime
import queue
import random
import sys
import threading
import zoneinfo

import pytest
import trio
from support.clusters import id_of, running

from replikv import Cluster, ConfigurationError, Put, aio, blocking
from replikv.aio import recipes as aio_recipes
from replikv.blocking import recipes as blocking_recipes
from replikv.control.jobs import describe_jobs, steer_job
from replikv.jobs.state import JobKeys, JobState, time_of_day
from replikv.recipes import Schedule
from replikv.recipes.jobs.triggers import Cron


class Work:
    """A job that notes its runs."""

    def __init__(self, *clusters, takes_s=0.0, **options):
        self.takes_s, self.options = takes_s, options
        self.runs, self.nodes = [], []
        self.active = self.active_max = 0
        for cluster in clusters:
            self.declare(cluster)

    def declare(self, cluster):
        @Schedule(cluster).every(**self.options)
        async def work(run):
            self.runs.append(run)
            self.nodes.append(id_of(cluster))
            self.active += 1
            self.active_max = max(self.active, self.active_max)
            try:
                if self.takes_s:
                    await trio.sleep(self.takes_s)
            finally:
                self.active -= 1

    @property
    def dues(self):
        """Seconds after the first run."""
        return [round((run.due - self.runs[0].due).total_seconds()) for run in self.runs]

    async def begun(self, count, within_s=60):
        with trio.fail_after(within_s):
            while len(self.runs) < count:  # noqa: ASYNC110
                await trio.sleep(0.05)


async def job_of(cluster):
    (job,) = await describe_jobs(cluster.store)
    return job


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize(("end", "within_s"), [("shutdown", 1), ("kill", 15)])
@pytest.mark.parametrize(("cut_off", "dues"), [("skip", [0, 20]), ("repeat", [0, 0, 20])])
async def test_another_process_takes_over(end, within_s, cut_off, dues, autojump_clock):
    """The run in progress is aborted, and is repeated only with ``cut_off="repeat"``. The next run is on time."""
    async with running() as peers:
        work = Work(*peers.all, takes_s=5, seconds=20, cut_off=cut_off, grace_s=2)
        await work.begun(1)
        await getattr(peers, end)(work.nodes[0])
        if cut_off == "repeat":
            await work.begun(2, within_s)
        else:
            await trio.sleep(within_s)
            assert "cut off" == (await job_of(peers.all[0]))["last"]["outcome"]
        await work.begun(len(dues))
        assert dues == work.dues


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("turns", range(0, 24, 2))
async def test_a_shutdown_while_a_run_is_being_claimed_loses_no_run(turns, autojump_clock):
    """A run that was claimed but has not started passes to the next process."""
    async with running() as peers:
        work = Work(*peers.all, seconds=2, missed="all")
        await work.begun(1)
        await trio.sleep((await job_of(peers[work.nodes[0]]))["next"] - time_of_day())
        for _ in range(turns):
            await trio.lowlevel.checkpoint()
        await peers.shutdown(work.nodes[0])
        await work.begun(3)
        assert [0, 2, 4] == work.dues[:3]


@pytest.mark.slow
async def test_a_partitioned_process_aborts_its_run_before_another_process_starts_one(autojump_clock):
    """The old run's fence fails from then on. Once the partition heals, the process is a candidate again."""
    async with running() as peers:
        work = Work(*peers.all, takes_s=100, seconds=1)
        await work.begun(1)
        await trio.sleep(10)
        assert 1 == len(work.runs)
        peers.network.isolate(work.nodes[0])
        await work.begun(2)
        peers.network.heal()
        await trio.sleep(15)
        old, new = work.runs
        assert [False, True] == [bool(await peers["a"].store.txn([run.fence], [Put("x", 1)])) for run in work.runs]
        assert (1, 0, True) == (work.active_max, old.remaining_s, old.token < new.token)
        job = await job_of(peers["a"])
        assert (3, "running") == (job["processes"], job["last"]["outcome"])


@pytest.mark.parametrize("kills", [3, pytest.param(100, marks=pytest.mark.long)])
async def test_no_run_starts_twice_despite_repeated_crashes(kills, autojump_clock, tmp_path):
    """The process that runs the job is killed at random moments and restarted."""
    chance = random.Random(kills)
    async with running(disks=tmp_path) as peers:
        work = Work(*peers.all, takes_s=0.5, seconds=1, missed="all")
        for _ in range(kills):
            await work.begun(len(work.runs) + 1)
            await trio.sleep(chance.random())
            await peers.kill(victim := work.nodes[-1])
            work.declare(await peers.restart(victim))
    assert (sorted(set(work.dues)), 1) == (work.dues, work.active_max)


@pytest.mark.parametrize(("missed", "dues"), [("once", [0]), ("all", [0, 3600, 7200]), ("skip", [])])
async def test_a_job_chooses_what_happens_to_missed_runs(missed, dues, autojump_clock):
    """No process has run for two and a half hours."""
    async with Cluster("a") as cluster:
        await cluster.store.put(JobKeys("work").state, {"when": "every 1 h", "next": time_of_day() - 9000})
        work = Work(cluster, hours=1, missed=missed)
        await trio.sleep(5)
        assert dues == work.dues
        assert 1700 < (await job_of(cluster))["next"] - time_of_day() < 3600


async def test_a_changed_schedule_counts_from_the_last_run(autojump_clock):
    """A new release does not wait for the time that the old one had planned."""
    async with Cluster("a") as cluster:
        now = time_of_day()
        await cluster.store.put(JobKeys("work").state, JobState("every 1 d", now + 80_000, due=now - 50).stored())
        work = Work(cluster, minutes=1)
        await work.begun(1)
        assert 10 == round(time_of_day() - now)


@pytest.mark.parametrize("error", [ValueError("no rates"), SystemExit("no rates")], ids=["error", "exit"])
async def test_a_failed_run_is_logged_and_recorded_and_its_process_keeps_the_job(error, autojump_clock, caplog):
    cluster, seen = Cluster("a"), []

    @Schedule(cluster).every(seconds=2)
    async def fail():
        seen.append(list(cluster.store.keys("_replikv/leading/")))
        await trio.sleep(0.5)
        raise error

    async with cluster:
        await cluster.wait_leader()
        await trio.sleep(5)
        last = (await job_of(cluster))["last"]
    assert [seen[0]] * 3 == seen
    assert ("failed", "a", pytest.approx(0.5)) == (last["outcome"], last["node"], last["duration_s"])
    assert last["error"].startswith(f"{type(error).__name__}: no rates")
    assert [error] == [record.exc_info[1] for record in caplog.records if record.exc_info]


async def test_a_paused_job_runs_only_on_request_and_does_not_catch_up_when_resumed(autojump_clock):
    async with Cluster("a") as cluster:
        work = Work(cluster, seconds=5, missed="all")
        await work.begun(1)
        for action in ("pause", "run", "resume"):
            await steer_job(cluster.store, "work", action)
            await trio.sleep(12)
        assert [0, 12, 29, 34] == work.dues
        with pytest.raises(ConfigurationError, match="the closest match is 'work'"):
            await steer_job(cluster.store, "wrok", "run")


async def test_a_cron_job_runs_at_its_times(autojump_clock):
    """It does not run when it is declared."""
    async with Cluster("a") as cluster:
        send, dues = trio.open_memory_channel(2)

        @Schedule(cluster).cron("* * * * *")
        async def minutely(run):
            await send.send(run)

        first, second = [(await dues.receive()).due.timestamp() for _ in range(2)]
        assert (0, 60, 0) == (first % 60, second - first, round(time_of_day() - second))


@pytest.mark.parametrize(
    ("start", "expected"),
    [
        ("2026-03-28T12:00+01:00", ["29 03:00+0200", "30 02:30+0200"]),
        ("2026-10-24T12:00+02:00", ["25 02:30+0200", "26 02:30+0100"]),
        ("2026-10-25T02:10+01:00", ["26 02:30+0100", "27 02:30+0100"]),
    ],
)
def test_a_daily_job_runs_once_across_a_daylight_saving_change(start, expected):
    """02:30 does not exist on the day of the spring change, and occurs twice on the day of the autumn change."""
    cron, zone = Cron("30 2 * * *", "Europe/Berlin"), zoneinfo.ZoneInfo("Europe/Berlin")
    first = cron.first(datetime.datetime.fromisoformat(start).timestamp(), 0)
    times = (first, cron.after(first, first))
    assert expected == [f"{datetime.datetime.fromtimestamp(each, zone):%d %H:%M%z}" for each in times]


@pytest.mark.parametrize("zone", ["Australia/Lord_Howe", "Pacific/Chatham", "Europe/Berlin", "America/Santiago"])
@pytest.mark.parametrize(
    ("line", "minutes", "hours"),
    [
        ("0 * * * *", [0], range(24)),
        ("15,45 * * * *", [15, 45], range(24)),
        ("50 */2 * * *", [50], range(0, 24, 2)),
        ("*/10 0-3 * * *", range(0, 60, 10), range(4)),
    ],
)
def test_a_wildcard_cron_line_follows_local_time_across_daylight_saving_changes(zone, line, minutes, hours):
    def local(moment):
        return datetime.datetime.fromtimestamp(moment, zoneinfo.ZoneInfo(zone))

    year, day_s, cron = int(datetime.datetime(2027, 1, 1, tzinfo=datetime.UTC).timestamp()), 86_400, Cron(line, zone)
    days = [day for day in range(year, year + 365 * day_s, day_s) if local(day).dst() != local(day + day_s).dst()]
    assert 2 == len(days)
    for day in days:
        moments = range(day - day_s // 2, day + 2 * day_s, 300)
        expected = [moment for moment in moments if local(moment).minute in minutes and local(moment).hour in hours]
        assert expected[1:] == [cron.after(moment, moment) for moment in expected[:-1]]


@pytest.mark.parametrize(
    ("declare", "words"),
    [
        (lambda schedule: schedule.cron("61 * * * *"), "bad minute"),
        (lambda schedule: schedule.cron("0 0 31 2 *"), "not a valid cron expression"),
        (lambda schedule: schedule.cron("* * *"), "number of fields"),
        (lambda schedule: schedule.cron("@daily", zone="Europe/Berln"), "unknown time zone"),
        (lambda schedule: schedule.cron("@daily", zone="Europe"), "unknown time zone"),
        (lambda schedule: schedule.every(), "needs an interval"),
        (lambda schedule: schedule.every(hours=-1), "hours must be"),
        (lambda schedule: schedule.every(hours=1, missed="never"), "missed must be"),
        (lambda schedule: schedule.every(hours=1, cut_off=True), "cut_off must be"),
        (lambda schedule: schedule.every(hours=1, timeout_s=0), "timeout_s must be"),
        (lambda schedule: schedule.cron("@daily", retries=True), "retries must be"),
        (lambda schedule: schedule.every(hours=1, retries=-1), "retries must be"),
        (lambda schedule: schedule.cron("@daily", grace_s=float("inf")), "grace_s must be"),
        (lambda schedule: schedule.every(hours=1, name="a/b")(print), "name="),
        (lambda schedule: schedule.every(hours=1)(lambda a, b: None), "takes no arguments or a single Run"),
        (lambda schedule: [schedule.every(hours=1)(print) for _ in "ab"], "already has a job 'print'"),
        (lambda schedule: Schedule(aio.Cluster("a")), "replikv.aio.recipes"),
    ],
)
def test_an_invalid_job_is_rejected_when_it_is_declared(declare, words):
    """The cluster does not have to be running."""
    with pytest.raises(ConfigurationError, match=words):
        declare(Schedule(Cluster("a")))


def test_cron_names_the_extra_to_install_if_cronsim_is_missing(monkeypatch):
    monkeypatch.setitem(sys.modules, "cronsim", None)
    with pytest.raises(ConfigurationError, match=r"replikv\[cron\]"):
        Schedule(Cluster("a")).cron("@daily")


# -- where functions run -----------------------------------------------------------------------------------------------


async def test_a_plain_job_runs_in_a_thread_on_trio():
    """It can use the store through ``trio.from_thread``, like any trio worker thread."""
    async with Cluster("a") as cluster, cluster.store.watch("x") as changes:
        Schedule(cluster).every(hours=1)(lambda: trio.from_thread.run(cluster.store.put, "x", 1))
        assert 1 == (await anext(changes)).value


def test_async_jobs_run_on_asyncio_and_are_cancelled_at_shutdown():
    """They run in the application's event loop, even if a plain function returns the coroutine."""
    cluster, ended = aio.Cluster("a"), []
    schedule, begun = aio_recipes.Schedule(cluster, ttl_s=60), asyncio.Queue()

    @schedule.every(hours=1, grace_s=0)
    async def work(run):
        begun.put_nowait(bool(await cluster.store.txn([run.fence], [Put("x", run.token)])))
        try:
            await asyncio.Event().wait()
        finally:
            ended.append(run.name)

    async def main():
        async with cluster:
            schedule.every(hours=1, name="wrapped", grace_s=0)(lambda run: work(run))
            assert [True, True] == [await begun.get(), await begun.get()]
        assert ["work", "wrapped"] == sorted(ended)

    asyncio.run(main())


def test_a_blocking_cluster_signals_plain_jobs_and_cancels_async_ones_at_shutdown():
    """A run keeps its lease until its function returns."""
    cluster, seen = blocking.Cluster("a", settings=blocking.Settings(shutdown_timeout_s=60)), queue.Queue()
    schedule = blocking_recipes.Schedule(cluster, ttl_s=60)

    @schedule.every(hours=1, grace_s=0)
    def plain(run):
        seen.put("begun")
        run.lost.wait()
        seen.put(bool(cluster.store.txn([run.fence], [Put("x", 1)])))

    with cluster:

        @schedule.every(hours=1, grace_s=0)
        async def waiting():
            seen.put("begun")
            try:
                await asyncio.Event().wait()
            finally:
                seen.put("cancelled")

        assert ["begun", "begun"] == [seen.get(), seen.get()]
    assert {True, "cancelled"} == set(seen.queue)


@pytest.mark.portable
def test_a_job_thread_that_outlives_the_shutdown_keeps_its_lease(tmp_path):
    """The shutdown neither waits forever nor lets another run start alongside the thread."""
    begun, free, network = threading.Event(), threading.Event(), blocking.MemoryNetwork()
    settings = blocking.Settings(shutdown_timeout_s=0.3)

    def peer(name, **more):
        transport = blocking.MemoryTransport(network)
        return blocking.Cluster(name, address=name, transport=transport, settings=settings, **more)

    with peer("a") as staying:
        try:
            with peer("b", join=["a"], learner=True) as leaving:
                blocking_recipes.Schedule(leaving, ttl_s=60).every(hours=1, name="j", grace_s=0.3)(
                    lambda: begun.set() or free.wait()
                )
                begun.wait()
            assert staying.store.get(JobKeys("j").running)
        finally:
            free.set()


async def test_cancelled_error_from_a_plain_job_is_recorded_as_a_job_error():
    """``asyncio.run`` raises it after awaiting a cancelled task. Threads are never cancelled, so it is the job's own
    error.
    """

    def work():
        raise asyncio.CancelledError

    async with Cluster("a") as cluster, cluster.store.watch(JobKeys("work").state) as changes:
        Schedule(cluster).every(hours=1)(work)
        while not (error := (await anext(changes)).value["error"]):
            pass
        assert "CancelledError" in error


@pytest.mark.parametrize(
    ("days", "missed", "dues"), [(365, "once", [0, 2]), (365, "skip", [0, 2]), (365, "all", []), (1, "once", [0, 2])]
)
async def test_a_job_resumes_after_a_clock_that_was_far_ahead_is_corrected(days, missed, dues, autojump_clock):
    """With ``missed="all"``, the runs up to that future time count as done, so the planned time stands."""
    async with Cluster("a") as cluster:
        then = time_of_day() + days * 86_400
        await cluster.store.put(JobKeys("work").state, JobState("every 2 s", then + 2, due=then).stored())
        work = Work(cluster, seconds=2, missed=missed)
        await trio.sleep(5)
        assert dues == work.dues
