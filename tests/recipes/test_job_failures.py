"""A job that fails, hangs or crashes is retried within limits, recorded, and reported."""

import asyncio
import dataclasses
import itertools
import queue
import threading
import urllib.parse

import pydantic
import pytest
import trio
from support.clusters import id_of, running
from support.polling import until

from replikv import Cluster, Put, Settings, aio, blocking
from replikv.aio import recipes as aio_recipes
from replikv.blocking import recipes as blocking_recipes
from replikv.control.jobs import describe_job, steer_job
from replikv.jobs.state import JobKeys, JobState, time_of_day
from replikv.recipes import Schedule
from replikv.recipes.jobs.runner import ABANDONED_MAX


def outcomes(cluster):
    return [run["outcome"] for run in reversed(describe_job(cluster.store, "work")["runs"])]


def job_findings(cluster):
    return [finding for finding in cluster.doctor() if "job" in finding]


def gaps(times):
    """Return the intervals between times, without the rounding error of Unix timestamps (under a microsecond)."""
    return [round(later - earlier, 5) for earlier, later in itertools.pairwise(times)]


# -- retries -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("failures", "expected"), [(2, ["failed", "failed", "done"]), (9, ["failed"] * 4)])
async def test_a_failed_run_is_retried_with_exponential_backoff(failures, expected, autojump_clock, caplog):
    async with Cluster("a") as cluster:
        runs, times = [], []

        @Schedule(cluster).every(days=1, retries=3)
        async def work(run):
            runs.append(run)
            times.append(trio.current_time())
            assert len(runs) > failures

        await trio.sleep(60)
        assert expected == outcomes(cluster)
        assert [(runs[0].due, number + 1) for number in range(len(runs))] == [(run.due, run.attempt) for run in runs]
        assert all(2**number <= gap <= 1.3 * 2**number for number, gap in enumerate(gaps(times)))
        assert (failures > 3) == bool(job_findings(cluster)) == ("no attempts left" in caplog.text)


@pytest.mark.portable
async def test_each_due_run_gets_its_own_retries_and_the_backoff_stays_within_the_interval(autojump_clock):
    async with Cluster("a") as cluster:
        attempts, times = [], []

        @Schedule(cluster).every(seconds=3, retries=5)
        async def work(run):
            attempts.append(run.attempt)
            times.append(trio.current_time())
            raise OSError

        await until(lambda: len(attempts) >= 12)
        assert [1, 2, 3, 4, 5, 6] * 2 == attempts[:12]
        assert max(gaps(times)) < 4


@pytest.mark.slow
@pytest.mark.parametrize("end", ["shutdown", "kill"])
async def test_retries_and_their_backoff_survive_a_takeover(end, autojump_clock):
    async with running() as peers:
        calls = []
        for cluster in peers.all:

            @Schedule(cluster, ttl_s=3).every(days=1, retries=5)
            async def work(run, node=id_of(cluster)):  # noqa: B008
                calls.append((node, run.attempt, trio.current_time()))
                raise OSError

        await until(lambda: len(calls) == 4)
        await trio.sleep(0.5)
        await getattr(peers, end)(calls[-1][0])
        await trio.sleep(90)
        nodes, attempts, times = zip(*calls, strict=True)
        assert ((1, 2, 3, 4, 5, 6), True) == (attempts, nodes[3] != nodes[4])
        assert 8 <= gaps(times)[3] < 11


async def test_a_pause_holds_back_a_retry_and_a_request_brings_it_forward(autojump_clock):
    async with Cluster("a") as cluster:
        attempts = []

        @Schedule(cluster).every(days=1, retries=9)
        async def work(run):
            attempts.append(run.attempt)
            raise OSError

        await until(lambda: len(attempts) == 4)
        await steer_job(cluster.store, "work", "run")
        await trio.sleep(1)
        await steer_job(cluster.store, "work", "pause")
        await trio.sleep(60)
        assert [1, 2, 3, 4, 5] == attempts
        await steer_job(cluster.store, "work", "resume")
        await trio.sleep(1)
        assert 6 == attempts[-1]


async def test_run_now_is_not_retried(autojump_clock):
    async with Cluster("a") as cluster:
        schedule = Schedule(cluster)

        @schedule.cron("0 0 29 2 *", retries=3)
        async def work():
            raise OSError

        with pytest.raises(OSError):  # noqa: PT011
            await schedule.run_now("work")
        await trio.sleep(20)
        assert ["failed"] == outcomes(cluster)


@pytest.mark.slow
async def test_a_run_that_keeps_killing_its_process_is_given_up(autojump_clock, tmp_path):
    async with running(disks=tmp_path) as peers:
        calls = []

        def declare(cluster):
            @Schedule(cluster, ttl_s=2).every(days=1, cut_off="repeat")
            async def work():
                calls.append((id_of(cluster), trio.current_time()))
                await trio.sleep_forever()

        for cluster in peers.all:
            declare(cluster)
        for count in range(1, 5):
            await until(lambda count=count: len(calls) == count)
            await peers.kill(calls[-1][0])
            declare(await peers.restart(calls[-1][0]))
        await trio.sleep(40)
        assert ["cut off"] * 4 == outcomes(peers["a"])
        assert all(gap >= 2**number for number, gap in enumerate(gaps([time for _, time in calls])))
        (finding,) = job_findings(peers["a"])
        assert "job 'work' was aborted" in finding
        assert "replikv jobs run work" in finding


async def test_a_pending_repeat_is_dropped_if_a_deploy_turns_repeats_off(autojump_clock):
    async with Cluster("a") as cluster:
        now = time_of_day()
        state = JobState("every 1 d", now + 9000, run="a", due=now, outcome="cut off", attempt=1, retry_at=now + 1)
        await cluster.store.put(JobKeys("work").state, state.stored())
        Schedule(cluster).every(days=1, name="work")(trio.lowlevel.checkpoint)
        await trio.sleep(5)
        assert (["cut off"], None) == (outcomes(cluster), describe_job(cluster.store, "work")["retry_at"])


@pytest.mark.slow
async def test_graceful_shutdowns_do_not_count_as_crashes_but_are_limited_too(autojump_clock):
    async with Cluster("a") as cluster:
        schedule, runs = Schedule(cluster), []

        @schedule.every(seconds=2, cut_off="repeat", grace_s=0)
        async def work(run):
            runs.append(run)
            await trio.sleep_forever()

        for count in range(1, 23):
            await until(lambda count=count: len(runs) == count)
            await schedule.stop()
            schedule.start()
        assert [*range(1, 22), 1] == [run.attempt for run in runs]


# -- timeouts ----------------------------------------------------------------------------------------------------------


async def test_an_async_job_that_hangs_is_fenced_cancelled_and_retried(autojump_clock, caplog):
    async with Cluster("a") as cluster:
        ends = []

        @Schedule(cluster).every(days=1, timeout_s=3, retries=1)
        async def work(run):
            began = trio.current_time()
            assert 2.9 < run.remaining_s <= 3
            try:
                await trio.sleep_forever()
            finally:
                with trio.CancelScope(shield=True):
                    ends.append((round(trio.current_time() - began), bool(await cluster.store.txn([run.fence], []))))

        await trio.sleep(30)
        assert ([(3, False)] * 2, ["timed out"] * 2) == (ends, outcomes(cluster))
        assert "job 'work' timed out on a" in job_findings(cluster)[0]
        assert "job timed out" in caplog.text


@pytest.mark.slow
async def test_a_function_that_ignores_its_timeout_delays_the_next_run_by_the_ttl_and_cannot_pile_up(autojump_clock):
    async with Cluster("a") as cluster:
        times, free = [], trio.Event()

        @Schedule(cluster, ttl_s=3).every(seconds=1, timeout_s=1)
        async def work():
            times.append(trio.current_time())
            with trio.CancelScope(shield=True):
                await free.wait()

        try:
            await trio.sleep(60)
            assert [4] * (ABANDONED_MAX - 1) == [round(gap) for gap in gaps(times)]
            assert "no process is available" in job_findings(cluster)[0]
        finally:
            free.set()
        await trio.sleep(5)
        assert ("done", []) == (outcomes(cluster)[-1], job_findings(cluster))


async def test_a_run_that_returns_after_its_timeout_is_reported_but_not_retried(autojump_clock):
    async with Cluster("a") as cluster:

        @Schedule(cluster).every(days=1, timeout_s=1, retries=3)
        async def work():
            with trio.CancelScope(shield=True):
                await trio.sleep(3)

        await trio.sleep(30)
        assert ["timed out"] == outcomes(cluster)
        assert "returned later" in job_findings(cluster)[0]


def test_a_thread_that_times_out_is_signalled_and_fenced_and_the_next_run_follows():
    cluster, seen = blocking.Cluster("a"), queue.Queue()

    @blocking_recipes.Schedule(cluster, ttl_s=60).every(seconds=0.05, timeout_s=0.2, grace_s=0)
    def work(run):
        run.lost.wait()
        seen.put(run)

    with cluster:
        first, _ = seen.get(timeout=30), seen.get(timeout=30)
        assert (0, False) == (first.remaining_s, bool(cluster.store.txn([first.fence], [Put("x", 1)])))
        assert "timed out" == outcomes(cluster._wrapped)[0]


@pytest.mark.parametrize("is_async", [True, False], ids=["async", "plain"])
@pytest.mark.parametrize("api", ["trio", "asyncio", "threads"])
def test_run_now_raises_timeout_error(api, is_async):
    async def hang():
        await (trio if api == "trio" else asyncio).sleep(999)

    def declare(schedule):
        schedule.every(days=1, name="work", timeout_s=0.05)(hang if is_async else lambda run: run.lost.wait())
        return schedule

    async def main(cluster, kind):
        async with cluster:
            with pytest.raises(TimeoutError, match=r"did not finish within 0\.05 s"):
                await declare(kind(cluster, autostart=False)).run_now("work")
            return cluster.doctor()

    if api == "threads":
        with blocking.Cluster("a") as cluster:
            with pytest.raises(TimeoutError, match="did not finish"):
                declare(blocking_recipes.Schedule(cluster, autostart=False)).run_now("work")
            findings = cluster.doctor()
    elif api == "asyncio":
        findings = asyncio.run(main(aio.Cluster("a"), aio_recipes.Schedule))
    else:
        findings = trio.run(main, Cluster("a"), Schedule)
    assert any("timed out" in finding for finding in findings)


def test_a_timeout_cancels_an_asyncio_job_once_so_that_it_can_clean_up():
    async def main():
        async with aio.Cluster("a") as cluster:
            cleaned = asyncio.Event()

            @aio_recipes.Schedule(cluster).every(days=1, timeout_s=0.05)
            async def work():
                try:
                    await asyncio.Event().wait()
                finally:
                    await cluster.store.put("cleaned", True)
                    cleaned.set()

            await asyncio.wait_for(cleaned.wait(), 30)

    asyncio.run(main())


@pytest.mark.slow
def test_a_run_is_not_lost_if_a_blocked_event_loop_delays_its_start():
    async def main():
        async with aio.Cluster("a") as cluster:
            attempts = asyncio.Queue()

            @aio_recipes.Schedule(cluster, ttl_s=0.5).every(days=1, timeout_s=0.2)
            async def work(run):
                attempts.put_nowait(run.attempt)

            while cluster.store.local.get(JobKeys("work").state, {}).get("outcome") != "not begun":
                threading.Event().wait(0.01)
            assert 1 == await asyncio.wait_for(attempts.get(), 30)

    asyncio.run(main())


def test_an_asyncio_job_that_awaits_a_cancelled_future_counts_as_failed():
    cluster = blocking.Cluster("a")

    @blocking_recipes.Schedule(cluster).every(days=1)
    async def work():
        future = asyncio.Future()
        future.cancel()
        await future

    with cluster, cluster.store.watch(key=JobKeys("work").history, snapshot=True) as changes:
        assert {"failed": 1} == next(changes).value["counts"]


# -- a run that returns ------------------------------------------------------------------------------------------------


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize(
    ("check", "expected"),
    [
        (lambda run: run.due, ["done", "cut off"]),
        (lambda run: run.lost.is_set(), ["cut off", "cut off", "running"]),
        (lambda run: run.remaining_s, ["cut off", "cut off", "running"]),
        (lambda run: run.fence, ["cut off", "cut off", "running"]),
    ],
    ids=["unaware", "lost", "remaining_s", "fence"],
)
async def test_a_run_that_outlives_its_lease_is_complete_unless_it_may_have_stopped_early(
    check, expected, autojump_clock
):
    """By the time the run returns, another process has started to repeat it. The test then aborts that second
    attempt.
    """
    async with running() as peers:
        nodes, free, schedules = [], trio.Event(), {}
        for cluster in peers.all:
            schedules[id_of(cluster)] = Schedule(cluster, ttl_s=2)

            @schedules[id_of(cluster)].every(days=1, cut_off="repeat", grace_s=0)
            async def work(run, node=id_of(cluster)):  # noqa: B008
                nodes.append(node)
                with trio.CancelScope(shield=run.attempt == 1):
                    await (free if run.attempt == 1 else trio.Event()).wait()
                check(run)

        await until(lambda: nodes)
        peers.network.isolate(nodes[0])
        await until(lambda: len(nodes) == 2)
        peers.network.heal()
        free.set()
        await trio.sleep(10)
        assert (2, True) == (len(nodes), describe_job(peers["a"].store, "work")["busy"])
        await schedules[nodes[1]].stop()
        await trio.sleep(10)
        assert expected == outcomes(peers["a"])
        assert (expected[0] != "done") == bool(job_findings(peers["a"]))


# -- history and findings ----------------------------------------------------------------------------------------------


async def test_the_last_twenty_runs_are_kept(autojump_clock):
    async with Cluster("a") as cluster:
        count = 0

        @Schedule(cluster).every(seconds=1)
        async def work():
            nonlocal count
            count += 1
            await trio.sleep(0.25)
            if count % 2:
                raise ValueError(count)

        await until(lambda: count == 25)
        await trio.sleep(0.5)
        runs = describe_job(cluster.store, "work")["runs"]
        assert [f"ValueError: {n}" if n % 2 else None for n in range(25, 5, -1)] == [run["error"] for run in runs]
        assert {("a", 0.25)} == {(run["node"], round(run["duration_s"], 2)) for run in runs}
        assert [-1] * 19 == [round(gap) for gap in gaps([run["started"] for run in runs])]
        assert {"done": 12, "failed": 13} == cluster.store[JobKeys("work").history]["counts"]


async def test_a_low_value_size_limit_shortens_the_history_instead_of_stopping_the_job(autojump_clock):
    async with Cluster("a", settings=Settings(value_bytes_max=1024)) as cluster:

        @Schedule(cluster).every(seconds=1)
        async def work():
            raise ValueError("x" * 300)

        await trio.sleep(20)
        assert cluster.store[JobKeys("work").history]["counts"]["failed"] >= 18


async def test_a_failure_is_reported_by_every_peer_until_a_run_succeeds_and_does_not_affect_health(autojump_clock):
    async with running() as peers:
        is_broken = True

        @Schedule(peers["a"]).every(seconds=5)
        async def work():
            await trio.sleep(2)
            if is_broken:
                raise ConnectionError("no mail server")

        await until(lambda: job_findings(peers["b"]))
        for _ in range(12):  # including while the next run is in progress
            await trio.sleep(0.5)
            for cluster in peers.all:
                (finding,) = cluster.doctor()
                assert finding.startswith("job 'work' failed on a ")
                assert ("no mail server" in finding, cluster.healthy(), cluster.ready()) == (True, True, True)
        is_broken = False
        await trio.sleep(6)
        assert [[]] * 3 == [cluster.doctor() for cluster in peers.all]


async def test_a_run_that_takes_far_longer_than_the_interval_is_reported_and_logged_once(autojump_clock, caplog):
    async with running() as peers:
        await peers["a"].store.put(JobKeys("work").state, {"when": "every 10 s", "next": time_of_day() - 3600})
        Schedule(peers["a"]).every(seconds=10, name="work")(trio.sleep_forever)
        await trio.sleep(18)
        assert [] == peers["b"].doctor()
        await trio.sleep(30)
        assert "job 'work' has been running on a" in peers["b"].doctor()[0]
        assert 1 == caplog.text.count("job is behind schedule")


@pytest.mark.slow
async def test_a_partitioned_peer_does_not_mistake_its_stale_replica_for_an_overdue_job(autojump_clock):
    async with running() as peers:
        Schedule(peers["a"]).every(seconds=2, name="work")(trio.lowlevel.checkpoint)
        await trio.sleep(5)
        peers.network.isolate("b")
        await trio.sleep(20)
        assert (True, []) == (bool(peers["b"].doctor()), job_findings(peers["b"]))


async def test_a_job_without_a_process_is_overdue_unless_it_is_paused_or_removed(autojump_clock, caplog):
    async with Cluster("a") as cluster:
        schedule = Schedule(cluster)
        schedule.every(seconds=5, name="report")(trio.lowlevel.checkpoint)
        await trio.sleep(3)
        await schedule.stop()
        await trio.sleep(8)
        assert [] == cluster.doctor()
        await trio.sleep(10)
        assert "job 'report' is overdue" in cluster.doctor()[0]
        assert "problem=overdue" in caplog.text
        await steer_job(cluster.store, "report", "pause")
        assert [] == cluster.doctor()
        await steer_job(cluster.store, "report", "resume")
        assert "replikv del _replikv/jobs/report/ --prefix" in cluster.doctor()[0]
        await cluster.store.delete_prefix("_replikv/jobs/report/")
        assert [] == cluster.doctor()


async def test_the_findings_are_limited_and_malformed_state_affects_only_its_own_job(autojump_clock):
    async with Cluster("a") as cluster:
        schedule, now = Schedule(cluster), time_of_day()
        await cluster.store.update(
            {JobKeys(f"old-{n}").state: {"when": "every 1 s", "next": now - 100} for n in range(30)}
            | {JobKeys("odd").state: {"when": "* * * * * UTC", "next": 1e300, "due": -1e300, "run": "x", "attempt": 1}}
            | {JobKeys("work").state: [1], JobKeys("work").history: {"runs": [1, ["x"]], "counts": {"done": "x"}}}
        )
        schedule.cron("* * * * *", name="odd", missed="all")(trio.lowlevel.checkpoint)
        schedule.every(days=1, name="work")(trio.lowlevel.checkpoint)
        await trio.sleep(3)
        assert (11, "there are more job problems") == (len(cluster.doctor()), cluster.doctor()[-1][:27])
        assert ["done"] == outcomes(cluster)


# -- secrets -----------------------------------------------------------------------------------------------------------


class Account(pydantic.BaseModel):
    user: str = "mailer"
    key: pydantic.SecretStr


class Secrets(pydantic.BaseModel):
    host: str = "mail.example"
    password: pydantic.SecretStr = pydantic.SecretStr("initial-secret")
    database: pydantic.SecretStr = pydantic.SecretStr("postgres://shop:url%40secret@db/shop")
    api_key: pydantic.SecretStr = pydantic.SecretStr("sk-live-abcdefghijklmnopqrstuvwxyz012345")
    accounts: list[Account] = [Account(key="nested-secret")]


@pytest.mark.parametrize(
    ("message", "stored"),
    [
        ("mailer at mail.example: initial-secret, replaced-secret", "mailer at mail.example: **********, **********"),
        (repr('it\'s "a" b\\c/ä'), "'**********'"),
        (urllib.parse.quote_plus('it\'s "a" b\\c/ä'), "**********"),
        ("url@secret, nested-secret", "**********, **********"),
        (
            "input_value='sk-live-abcdefgh...qrstuvwxyz012345', sk-live",
            "input_value='**********...**********', sk-live",
        ),
        ("x" * 480 + "initial-secret", "x" * 480 + "********"),
    ],
    ids=["former", "quoted", "encoded", "parts", "abbreviated", "truncated"],
)
async def test_stored_errors_do_not_contain_bound_secrets(message, stored, autojump_clock):
    async with Cluster("a") as cluster:
        cluster.bind("settings/", Secrets())
        for password in ("replaced-secret", 'it\'s "a" b\\c/ä'):
            await cluster.store.put("settings/password", password)

        @Schedule(cluster).every(days=1)
        async def work():
            raise ValueError(message)

        await trio.sleep(1)
        assert f"ValueError: {stored}" == describe_job(cluster.store, "work")["last"]["error"]
        assert "secret" not in f"{list(cluster.store.items('_replikv/jobs/'))}{cluster.doctor()}"


async def test_legacy_job_state_without_a_history_is_honoured_and_its_secrets_are_masked(autojump_clock):
    @dataclasses.dataclass
    class Tokens:
        token: str = dataclasses.field(default="hunter2", repr=False)

    async with Cluster("a") as cluster:
        cluster.bind("settings/", Tokens())
        now = time_of_day()
        state = {
            "when": "every 1 d",
            "next": now + 30,
            "paused": False,
            "resumed": False,
            "asked": False,
            "run": "a" * 32,
        }
        state |= {"due": now - 86_370, "started": now - 86_370, "node": "b", "outcome": "failed", "duration_s": 1.0}
        await cluster.store.put(JobKeys("work").state, state | {"error": "OSError: hunter2"})
        Schedule(cluster).every(days=1, name="work", retries=3)(trio.lowlevel.checkpoint)
        await trio.sleep(29)
        assert ["failed"] == outcomes(cluster)
        assert "hunter2" not in str(list(cluster.store.items()))
        await trio.sleep(2)
        assert ["failed", "done"] == outcomes(cluster)


async def test_the_stored_form_of_a_pending_retry_and_its_history_stays_readable(autojump_clock):
    """Users' maps hold these values, so do not change them."""
    async with Cluster("a") as cluster:
        due = time_of_day() - 10
        state = {"when": "every 1 d", "next": due + 86_400, "paused": False, "resumed": False, "asked": False}
        state |= {"run": "b" * 32, "due": due, "started": due + 2, "node": "b", "outcome": "timed out"}
        state |= {"duration_s": 3.0, "error": "late", "attempt": 2, "failures": 1, "crashes": 0, "graceful": False}
        state |= {"completed": False, "manual": False, "retry_at": due + 7, "interval_s": 86_400.0}
        state |= {"conflict": "", "conflict_at": 0.0}
        runs = [
            ["aaaaaaaa", due, due, "b", "failed", 1.0, "OSError", 1],
            ["bbbbbbbb", due, due + 2, "b", "timed out", 3.0, "late", 2],
        ]
        history = {"runs": runs, "counts": {"failed": 1, "timed out": 1}, "timed_runs": 2, "duration_s": 4.0}
        history |= {"succeeded": 0.0}
        await cluster.store.update({"_replikv/jobs/report/state": state, "_replikv/jobs/report/history": history})
        Schedule(cluster).every(days=1, name="report", retries=2)(trio.lowlevel.checkpoint)
        await trio.sleep(1)
        new_state, new_history = (
            cluster.store["_replikv/jobs/report/state"],
            cluster.store["_replikv/jobs/report/history"],
        )
        assert (state.keys(), history.keys()) == (new_state.keys(), new_history.keys())
        assert [*runs, [new_state["run"][:8], due, new_state["started"], "a", "done", 0.0, "", 3]] == new_history[
            "runs"
        ]
        assert ({"failed": 1, "timed out": 1, "done": 1}, 3) == (new_history["counts"], new_history["timed_runs"])


# -- threads -----------------------------------------------------------------------------------------------------------


async def test_each_run_of_a_plain_function_has_a_new_thread():
    local, seen = threading.local(), []

    def work():
        seen.append((threading.current_thread(), hasattr(local, "connection")))
        local.connection = object()

    await trio.to_thread.run_sync(lambda: setattr(local, "connection", None))  # leaves a used thread in trio's pool
    async with Cluster("a") as cluster:
        schedule = Schedule(cluster)
        schedule.every(seconds=0.01)(work)
        await until(lambda: len(seen) >= 3)
        await schedule.stop()
        await schedule.run_now("work")
    threads, inherited = zip(*seen, strict=True)
    assert (len(seen), False) == (len(set(threads)), any(inherited))
    assert not any(thread.is_alive() for thread in threads)
