"""Which process runs which job, what idle jobs cost, and what happens when names or clocks disagree."""

import asyncio
import collections
import contextlib
import time

import pytest
import trio
from support.clusters import id_of, running

from replikv import Cluster, ConfigurationError, Settings, aio, blocking
from replikv.aio import recipes as aio_recipes
from replikv.blocking import recipes as blocking_recipes
from replikv.control.inspection import holders
from replikv.control.jobs import describe_job
from replikv.jobs import state as job_state
from replikv.recipes import Schedule
from replikv.recipes.jobs import job


def declare(cluster, count, owners, **options):
    schedule = Schedule(cluster)
    for number in range(count):

        @schedule.every(name=f"50%-{number}", **options)
        async def work(run):
            owners[run.name] = id_of(cluster)

    return schedule


@pytest.mark.slow
async def test_jobs_are_spread_and_only_the_share_of_a_process_that_leaves_moves(autojump_clock):
    async with running() as peers:
        owners = {}
        schedules = {id_of(cluster): declare(cluster, 45, owners, seconds=10) for cluster in peers.all}
        await trio.sleep(15)
        before = owners.copy()
        assert 4 <= min(collections.Counter(before.values())[name] for name in "abc")
        await schedules["a"].stop()
        await trio.sleep(10)
        assert {name for name, owner in before.items() if owner == "a"} == {n for n in owners if owners[n] != before[n]}


@pytest.mark.slow
async def test_idle_jobs_share_one_lease_write_nothing_and_are_not_listed_as_locks(autojump_clock):
    async with Cluster("a", settings=Settings(operations_per_command_max=16)) as cluster:
        owners = {}
        declare(cluster, 100, owners, hours=1)
        await trio.sleep(5)
        revision, tasks = cluster.store.revision, trio.lowlevel.current_statistics().tasks_living
        await trio.sleep(60)
        assert (100, 1, revision, True) == (
            len(owners),
            len(cluster.store.leases()),
            cluster.store.revision,
            tasks < 60,
        )
        async with cluster.leading("mail"):
            assert ["mail"] == [each["name"] for each in await holders(cluster.store)]


async def test_a_stored_candidate_without_an_origin_delays_a_job_only_until_its_lease_expires(autojump_clock):
    """Before 0.2.0, a candidate's key ended with just its lease, and its value was the node ID."""
    async with Cluster("a") as cluster:
        owners, names = {}, {f"50%-{number}" for number in range(10)}
        lease = await cluster.store.grant_lease(10)
        for name in names:
            await cluster.store.put(f"{job_state.JobKeys(name).candidates}{lease:016x}", "a", lease=lease)
        declare(cluster, len(names), owners, seconds=1)
        await trio.sleep(5)
        assert set() < owners.keys() < names
        await trio.sleep(10)
        assert (names, []) == (owners.keys(), cluster.doctor())


async def test_a_job_starts_anew_when_its_keys_are_deleted(autojump_clock):
    async with Cluster("a") as cluster:
        owners = {}
        declare(cluster, 1, owners, days=1)
        await trio.sleep(1)
        owners.clear()
        await cluster.store.delete_prefix("_replikv/")
        await trio.sleep(1)
        assert owners


# -- clocks ------------------------------------------------------------------------------------------------------------


@pytest.fixture
def set_clock():
    """Move the jobs' wall clock, which follows the mock clock, by some seconds."""
    return lambda seconds: job_state._origin.set(job_state._origin.get(time.time()) + seconds)


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize(("missed", "expected"), [("once", [0, 60, 120]), ("skip", [0, 60, 120]), ("all", [0])])
async def test_an_interval_job_keeps_its_pace_when_the_clock_is_set_back(missed, expected, set_clock, autojump_clock):
    """The exception is ``missed="all"``, where the runs of the repeated hour count as already done."""
    async with Cluster("a") as cluster:
        times = []

        @Schedule(cluster).every(minutes=1, missed=missed)
        async def work():
            times.append(trio.current_time())

        await trio.sleep(30)
        set_clock(-3600)
        await trio.sleep(100)
        assert expected == [round(each - times[0]) for each in times]
        assert (missed == "all") == any("check the hosts' clocks" in finding for finding in cluster.doctor())


async def test_a_long_backoff_ends_on_time_when_the_clock_is_set_back(set_clock, autojump_clock, monkeypatch):
    """Skipping an overdue run rewrites the job's state, which must not restart the backoff."""
    monkeypatch.setattr(job, "LATE_S", 1.0)
    async with Cluster("a") as cluster:
        times = []

        @Schedule(cluster).every(seconds=0.5, missed="skip", retries=1)
        async def work():
            times.append(trio.current_time())
            raise OSError

        await trio.sleep(0.75)
        set_clock(-3600)
        before = len(times)
        await trio.sleep(5)
        assert len(times) > before > 0


@pytest.mark.parametrize(("is_down", "expected"), [(False, [0, 60]), (True, [0, 100])], ids=["running", "stopped"])
async def test_a_restart_after_the_clock_was_set_back_delays_a_job_by_at_most_an_interval(
    is_down, expected, set_clock, autojump_clock
):
    async with Cluster("a") as cluster:
        schedule, times = Schedule(cluster), []

        @schedule.every(minutes=1)
        async def work():
            times.append(trio.current_time())

        await trio.sleep(30)
        if is_down:
            await schedule.stop()
        set_clock(-3600)
        await trio.sleep(10)
        await schedule.stop()
        schedule.start()
        await trio.sleep(70)
        assert expected == [round(each - times[0]) for each in times]


async def test_a_job_notices_at_once_when_the_clock_is_set_forward(set_clock, autojump_clock):
    async with Cluster("a") as cluster:
        owners = {}
        declare(cluster, 1, owners, hours=1)
        await trio.sleep(5)
        owners.clear()
        set_clock(3600)
        await trio.sleep(2)
        assert owners


# -- names -------------------------------------------------------------------------------------------------------------


def function_of(module, body="pass", file="tasks.py"):
    namespace = {"__name__": module}
    exec(compile(f"async def cleanup():\n    {body}", file, "exec"), namespace)
    return namespace["cleanup"]


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize(
    ("other", "options", "reported"),
    [
        pytest.param(function_of("mail.tasks"), {}, [True, True], id="module"),
        pytest.param(function_of("billing.tasks", "print"), {}, [False, True], id="code"),
        pytest.param(function_of("billing.tasks"), {"hours": 1}, [False, True], id="schedule"),
        pytest.param(function_of("billing.tasks", "print"), {"hours": 1}, [True, True], id="code and schedule"),
        pytest.param(function_of("billing.tasks", "print", "mail.py"), {}, [True, True], id="code and file"),
        pytest.param(function_of("tasks", file="script.py"), {}, [False, False], id="run as a script"),
        pytest.param(function_of("mail.tasks"), {"name": "cleanup"}, [False, False], id="explicit name"),
    ],
)
async def test_different_functions_with_one_name_are_reported(
    other, options, reported, autojump_clock, caplog, monkeypatch
):
    """Functions that differ only in code or only in schedule are assumed to be two versions, until a deploy would have
    finished.
    """
    monkeypatch.setattr("replikv.recipes.jobs.runner.DEPLOY_S", 20)
    async with Cluster("a", address="a", transport=aio.MemoryTransport(network := aio.MemoryNetwork())) as first:
        Schedule(first).every(days=1)(function_of("billing.tasks"))
        async with Cluster("b", address="b", transport=aio.MemoryTransport(network), join="a", learner=True) as second:
            schedule = Schedule(second)
            schedule.every(days=1, **options)(other)
            for expected, wait_s in zip(reported, (2, 20), strict=True):
                await trio.sleep(wait_s)
                assert expected == any("billing.tasks.cleanup on a" in finding for finding in second.doctor())
                assert expected == ("job name conflict" in caplog.text)
            await schedule.stop()
            await trio.sleep(1)
            assert [] == first.doctor()


@pytest.mark.parametrize("new_schedule", [False, True], ids=["one schedule", "a schedule per lifespan"])
@pytest.mark.parametrize("is_open", [False, True], ids=["restarted", "kept open"])
async def test_a_lifespan_that_runs_again_replaces_its_jobs(new_schedule, is_open, autojump_clock):
    cluster, seen = Cluster("a"), []
    shared = Schedule(cluster)

    async def lifespan(pool):
        async with cluster.lifespan():

            @(Schedule(cluster) if new_schedule else shared).every(seconds=10)
            async def work():
                seen.append(pool)

            await trio.sleep(19)
            assert 1 == describe_job(cluster.store, "work")["processes"]

    async with cluster if is_open else contextlib.nullcontext():
        for pool in range(3):
            await lifespan(pool)
    assert [0, 0, 1, 1, 2, 2] == seen


@pytest.mark.parametrize("api", ["asyncio", "threads"])
def test_a_job_can_be_declared_again_in_a_new_event_loop(api):
    cluster = aio.Cluster("a") if api == "asyncio" else blocking.Cluster("a")
    schedule = (aio_recipes if api == "asyncio" else blocking_recipes).Schedule(cluster)

    async def lifespan(pool):
        schedule.every(days=1, name="work")(lambda: pool)
        return await (schedule.run_now("work") if api == "asyncio" else asyncio.to_thread(schedule.run_now, "work"))

    assert [0, 1] == [asyncio.run(lifespan(pool)) for pool in range(2)]


async def test_a_name_that_is_used_twice_is_still_an_error(autojump_clock):
    cluster = Cluster("a")
    async with cluster:
        Schedule(cluster).every(days=1)(function_of("billing"))
        async with cluster.connect():
            pass
        with pytest.raises(ConfigurationError, match="already has a job 'cleanup'"):
            Schedule(cluster).every(days=1)(function_of("billing"))
    with pytest.raises(ConfigurationError, match="already has a job 'cleanup'"):
        Schedule(cluster).every(days=1)(function_of("mail"))
