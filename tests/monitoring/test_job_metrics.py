"""The Prometheus metrics about scheduled jobs."""

import asyncio
import contextlib

import pytest
import trio
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families
from support.clusters import id_of, running
from support.projects import SMALL

from replikv import Cluster, aio, blocking
from replikv.aio import recipes as aio_recipes
from replikv.blocking import recipes as blocking_recipes
from replikv.jobs.state import JobKeys, time_of_day
from replikv.jobs.status import FINDINGS_MAX
from replikv.prometheus import ClusterCollector, MonitoredCluster
from replikv.recipes import Schedule


def scrape(cluster: MonitoredCluster, job_name: str | None = "work") -> dict[str, float]:
    """Return one job's samples, keyed by the rest of their name and their other labels. None selects the rest."""
    registry = CollectorRegistry()
    registry.register(ClusterCollector(cluster))
    return {
        " ".join([sample.name.removeprefix("replikv_job_"), *sample.labels.values()]): sample.value
        for family in text_string_to_metric_families(generate_latest(registry).decode())
        for sample in family.samples
        if sample.labels.pop("job_name", None) == job_name
    }


def problems(cluster: MonitoredCluster) -> list[str]:
    return [name.removeprefix("problem ") for name in scrape(cluster) if name.startswith("problem ")]


def fail() -> None:
    raise ValueError("broken")


async def test_a_job_that_has_not_finished_a_run_starts_at_zero(autojump_clock: trio.abc.Clock) -> None:
    async with Cluster("a") as cluster:
        started = trio.Event()

        @Schedule(cluster).every(hours=1)
        async def work() -> None:
            started.set()
            await trio.sleep(60)

        await started.wait()
        await trio.sleep(7)
        assert {
            "runs_total done": 0,
            "runs_total failed": 0,
            "runs_total timed out": 0,
            "runs_total cut off": 0,
            "duration_seconds_count": 0,
            "duration_seconds_sum": 0,
            "last_success_timestamp_seconds": 0,
            "running_seconds": pytest.approx(7, abs=0.1),
        } == scrape(cluster)


async def test_every_peer_reports_the_runs_of_the_whole_cluster(autojump_clock: trio.abc.Clock) -> None:
    async with running("abc") as peers:
        durations_s, succeeded = [2, 3, 60], []

        @Schedule(peers["a"]).every(seconds=10, timeout_s=5)
        async def work() -> None:
            await trio.sleep(duration_s := durations_s.pop(0))
            if duration_s == 3:
                fail()
            succeeded.append(time_of_day())

        await peers.converge()
        await trio.sleep(28)
        assert scrape(peers["a"]) == scrape(peers["b"]) == scrape(peers["c"])
        assert scrape(peers["b"]) == pytest.approx(
            {
                "runs_total done": 1,
                "runs_total failed": 1,
                "runs_total timed out": 1,
                "runs_total cut off": 0,
                "duration_seconds_count": 3,
                "duration_seconds_sum": 10,
                "last_duration_seconds": 5,
                "last_success_timestamp_seconds": succeeded[0],
                "running_seconds": 0,
                "problem timed out": 1,
            },
            abs=0.5,
        )


@pytest.mark.portable
async def test_a_run_whose_process_died_is_counted_without_a_duration(autojump_clock: trio.abc.Clock) -> None:
    async with running("abc") as peers:
        started, schedules = trio.Event(), [Schedule(peers[node], autostart=node == "a") for node in "ab"]

        async def work() -> None:
            started.set()
            await trio.sleep_forever()

        for schedule in schedules:
            schedule.every(hours=1)(work)
        await started.wait()
        schedules[1].start()
        await peers.kill("a")
        await trio.sleep(30)
        found = scrape(peers["c"])
        assert (1, 1) == (found["runs_total cut off"], found["problem aborted"])
        assert (0, 0) == (found["duration_seconds_count"], found["running_seconds"])
        assert "last_duration_seconds" not in found


async def test_a_problem_disappears_after_a_successful_run(autojump_clock: trio.abc.Clock) -> None:
    async with Cluster("a") as cluster:
        steps = [fail, lambda: None]

        @Schedule(cluster).every(seconds=10)
        async def work() -> None:
            steps.pop(0)()

        await trio.sleep(5)
        assert ["failed"] == problems(cluster)
        await trio.sleep(10)
        assert [] == problems(cluster)


async def test_a_success_recorded_by_a_release_without_history_is_reported(autojump_clock: trio.abc.Clock) -> None:
    async with Cluster("a") as cluster:
        await cluster.wait_ready()
        now = time_of_day()
        run = {"run": "1234", "due": now - 60, "started": now - 60, "outcome": "done", "duration_s": 4.0}
        await cluster.store.put(JobKeys("work").state, {"when": "every 1 h", "next": now + 3540, **run})
        found = scrape(cluster)
        assert (now - 56, 4) == (found["last_success_timestamp_seconds"], found["last_duration_seconds"])


async def test_job_findings_do_not_count_as_problems_of_the_host(autojump_clock: trio.abc.Clock) -> None:
    """Otherwise, one failed job would raise an alert for every host."""
    async with Cluster("a") as cluster:

        async def work() -> None:
            fail()

        names, schedule = ["'quoted'", 'a "b" \\ c\n', *map(str, range(FINDINGS_MAX))], Schedule(cluster)
        for name in names:
            schedule.every(hours=1, name=name)(work)
        await trio.sleep(5)
        assert FINDINGS_MAX + 1 == len(cluster.doctor())
        assert 0 == scrape(cluster, None)["replikv_problems"]
        assert 1 == scrape(cluster, names[1])["problem failed"]


@pytest.mark.portable
async def test_a_partitioned_peer_does_not_report_its_stale_view(autojump_clock: trio.abc.Clock) -> None:
    async with running("abc") as peers:
        leader, (follower, _) = await peers.leader(), await peers.followers()

        @Schedule(leader).every(seconds=5)
        async def work() -> None: ...

        await trio.sleep(2)
        assert 1 == scrape(follower)["runs_total done"]
        peers.network.isolate(id_of(follower))
        await trio.sleep(25)
        assert {} == scrape(follower)
        assert (6, []) == (scrape(leader)["runs_total done"], problems(leader))


def test_totals_survive_a_restart_and_are_omitted_while_the_cluster_is_closed(tmp_path) -> None:
    for runs in (1, 2):
        cluster = blocking.Cluster("a", data_dir=tmp_path, settings=SMALL)
        schedule = blocking_recipes.Schedule(cluster, autostart=False)
        schedule.every(hours=1, name="work")(lambda: None)
        assert {} == scrape(cluster)
        with cluster:
            cluster.wait_ready()
            schedule.run_now("work")
            assert runs == scrape(cluster)["runs_total done"]
        assert {} == scrape(cluster)


def test_the_jobs_of_an_asyncio_cluster_are_exported() -> None:
    async def main() -> None:
        async with aio.Cluster("a") as cluster:
            schedule = aio_recipes.Schedule(cluster, autostart=False)
            schedule.every(hours=1, name="work")(fail)
            await cluster.wait_ready()
            with contextlib.suppress(ValueError):
                await schedule.run_now("work")
            assert 1 == scrape(cluster)["runs_total failed"]

    asyncio.run(main())
