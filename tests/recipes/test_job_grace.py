"""A graceful shutdown starts no new run, and lets the runs in progress finish within their grace period."""

import asyncio
import contextlib
import threading

import pytest
import trio
from support.clusters import id_of, running

import replikv
from replikv import Cluster, Settings, aio, blocking
from replikv.aio import recipes as aio_recipes
from replikv.blocking import recipes as blocking_recipes
from replikv.control.jobs import describe_job, steer_job
from replikv.jobs.state import JobKeys
from replikv.recipes import Schedule
from replikv.testing.peers import Peers


def outcomes(cluster, name="work"):
    return [run["outcome"] for run in reversed(describe_job(cluster.store, name)["runs"])]


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize(
    ("takes_s", "grace_s", "waits_s", "outcome"),
    [
        (12, None, 12, "done"),
        (99, None, 20, "cut off"),
        (25, 30, 25, "done"),
        (99, 5, 5, "cut off"),
        (99, 30, 30, "cut off"),
        (1, 0, 0, "cut off"),
    ],
)
async def test_a_shutdown_waits_for_a_run_until_its_grace_period_is_over(
    takes_s, grace_s, waits_s, outcome, autojump_clock
):
    async with running() as peers:
        cluster, began = peers["a"], trio.Event()

        @Schedule(cluster).every(days=1, grace_s=grace_s)
        async def work(run):
            async with cluster.lock("invoices"):
                began.set()
                await trio.sleep(takes_s)
                assert (cluster.healthy(), cluster.ready()) == (True, False)
            async with cluster.lock("reports"):
                assert await cluster.store.txn([run.fence], [])

        await began.wait()
        start = trio.current_time()
        await peers.shutdown("a")
        assert waits_s <= trio.current_time() - start + 1e-6 < waits_s + 0.5
        await peers["b"].store.barrier()
        assert ([outcome], []) == (outcomes(peers["b"]), peers["b"].store.leases())


@pytest.mark.portable
async def test_other_processes_take_over_the_other_jobs_during_the_grace_period(autojump_clock):
    async with running() as peers:
        nodes = []

        def declare(cluster):
            schedule = Schedule(cluster)

            @schedule.every(seconds=1)
            async def tick():
                nodes.append(id_of(cluster))

            return schedule

        declare(peers["a"]).every(days=1, name="work", grace_s=10)(trio.sleep_forever)
        await trio.sleep(5.5)
        declare(peers["b"])
        nodes.clear()
        await peers.shutdown("a")
        assert ({"b"}, True) == (set(nodes), len(nodes) >= 9)


@pytest.mark.parametrize(
    ("kind", "timeout_s", "error", "waits_s"),
    [
        ({}, 25, ValueError(), 25),
        ({}, 2, KeyboardInterrupt(), 2),
        ({}, 2, BaseExceptionGroup("", [KeyboardInterrupt()]), 2),
        ({"grace_s": 5}, 2, KeyboardInterrupt(), 5),
        (None, 2, ValueError(), 0),
    ],
    ids=["long shutdown timeout", "Ctrl-C", "Ctrl-C in a nursery", "Ctrl-C with grace_s", "permanent"],
)
async def test_the_default_grace_period_depends_on_the_job_and_on_the_reason(
    kind, timeout_s, error, waits_s, autojump_clock
):
    cluster = Cluster("a", settings=Settings(shutdown_timeout_s=timeout_s))
    schedule = Schedule(cluster)
    (schedule.forever() if kind is None else schedule.every(days=1, **kind))(trio.sleep_forever)
    with contextlib.suppress(type(error)):
        async with cluster:
            await trio.sleep(1)
            began = trio.current_time()
            raise error
    assert waits_s == pytest.approx(trio.current_time() - began, abs=0.3)


async def test_a_fixture_that_cancels_or_kills_its_peers_does_not_wait_for_the_whole_grace_period(autojump_clock):
    async with trio.open_nursery() as nursery:
        await nursery.start((cluster := Cluster("a")).run)
        Schedule(cluster).every(days=1)(trio.sleep_forever)
        await trio.sleep(1)
        nursery.cancel_scope.cancel()
    assert trio.current_time() < 4
    async with Peers(1) as peers:
        Schedule(peers["a"]).every(days=1)(trio.sleep_forever)
        await trio.sleep(1)
        began = trio.current_time()
    assert trio.current_time() - began < 3


async def test_the_grace_period_ends_with_the_lease_or_the_timeout(autojump_clock):
    async with running() as peers:
        Schedule(peers["a"]).every(days=1, name="work", grace_s=600)(trio.sleep_forever)
        Schedule(peers["b"]).every(days=1, name="limited", grace_s=600, timeout_s=20)(trio.sleep_forever)
        await trio.sleep(5)
        peers.network.isolate("a")
        with trio.fail_after(11):
            await peers.shutdown("a")
        await peers.shutdown("b")
        assert trio.current_time() < 30
        assert ["timed out"] == outcomes(peers["c"], "limited")


async def test_stop_waits_like_a_shutdown_and_a_run_that_returns_even_later_is_not_repeated(autojump_clock):
    async with Cluster("a") as cluster:
        schedule = Schedule(cluster)

        @schedule.every(days=1, cut_off="repeat")
        async def work(run):
            with trio.CancelScope(shield=True):
                await trio.sleep(40)

        await trio.sleep(1)
        await schedule.stop()
        assert 21 <= trio.current_time() < 22.5
        schedule.start()
        await trio.sleep(60)
        assert (["done"], []) == (outcomes(cluster), cluster.doctor())


async def test_cancelling_the_cluster_lets_runs_finish_and_jobs_run_again_after_a_restart(autojump_clock):
    cluster, finished = Cluster("a"), []

    @Schedule(cluster).every(days=1)
    async def work():
        await trio.sleep(2)
        finished.append(await cluster.store.increment("runs"))

    for _ in range(2):
        with trio.move_on_after(1):
            async with cluster:
                await trio.sleep_forever()
    assert [1, 1] == finished


def test_an_asyncio_job_finishes_and_can_use_the_map_during_shutdown():
    async def main():
        cluster, began = aio.Cluster("a", settings=Settings(shutdown_timeout_s=30)), asyncio.Event()

        @aio_recipes.Schedule(cluster).every(days=1)
        async def work():
            began.set()
            while cluster.ready():  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            counts.append(await cluster.store.increment("invoices"))

        async with cluster:
            await began.wait()

    counts = []
    asyncio.run(main())
    assert [1] == counts


@pytest.mark.parametrize(("stops_early", "outcome"), [(False, "done"), (True, "cut off")])
def test_a_plain_function_that_returns_is_complete_unless_it_saw_that_it_was_aborted(stops_early, outcome):
    cluster, began = blocking.Cluster("a", settings=Settings(shutdown_timeout_s=30)), threading.Event()
    schedule = blocking_recipes.Schedule(cluster)

    @schedule.every(days=1, cut_off="repeat", grace_s=0 if stops_early else None)
    def work(run):
        began.set()
        assert stops_early == run.lost.wait(30 if stops_early else 0.1)

    with cluster:
        assert began.wait(30)
        schedule.stop()
        job = describe_job(cluster._wrapped.store, "work")
        assert (outcome, stops_early) == (job["last"]["outcome"], job["retry_at"] is not None)


@pytest.mark.parametrize("api", ["trio", "asyncio", "threads"])
def test_a_job_can_enter_the_cluster_before_and_during_a_shutdown_without_keeping_it_open(api):
    package, kind = {
        "trio": (replikv, Schedule),
        "asyncio": (aio, aio_recipes.Schedule),
        "threads": (blocking, blocking_recipes.Schedule),
    }[api]
    cluster, began, results = package.Cluster("a", settings=Settings(shutdown_timeout_s=20)), threading.Event(), []
    schedule, sleep = kind(cluster), trio.sleep if api == "trio" else asyncio.sleep
    schedule.cron("0 0 29 2 *", name="part")(lambda: "sent")

    async def work():
        async with cluster:
            began.set()
            while cluster.ready():
                await sleep(0.01)
            async with cluster, cluster.connect():
                results.append(await schedule.run_now("part"))
        results.append("done")

    def plain_work():
        with cluster:
            began.set()
            while cluster.ready():
                threading.Event().wait(0.01)
            cluster.start()
            with cluster, cluster.connect():
                results.append(schedule.run_now("part"))
        results.append("done")

    async def main():
        async with cluster:
            await cluster.wait_ready()
            schedule.every(days=1)(work)
            while not began.is_set():
                await sleep(0.01)

    if api == "threads":
        with cluster:
            cluster.wait_ready()
            schedule.every(days=1)(plain_work)
            assert began.wait(30)
    else:
        trio.run(main) if api == "trio" else asyncio.run(main())
    assert ["sent", "done"] == results


async def test_a_run_that_is_being_claimed_does_not_start_after_the_wait_for_runs(autojump_clock):
    """At process exit, Python closes its thread pools after that wait. Try it at each step of the event loop."""

    async def events_after(steps):
        events = []
        async with Cluster("a") as cluster:
            await cluster.store.barrier()

            @Schedule(cluster).every(days=1)
            async def work():
                events.append("started")
                await trio.sleep(1)
                events.append("done")

            for _ in range(steps):
                await trio.lowlevel.checkpoint()
            await cluster._lifecycle.finish_jobs()
            events.append("waited")
            await trio.sleep(3)
        return tuple(events)

    assert {("waited",), ("started", "done", "waited")} == {await events_after(steps) for steps in range(80)}


@pytest.mark.parametrize("is_permanent", [False, True], ids=["requested while paused", "permanent"])
async def test_another_process_promptly_takes_a_run_that_was_claimed_but_not_begun(is_permanent, autojump_clock):
    async with running() as peers, trio.open_nursery() as nursery:
        nodes = []

        def declare(cluster):
            async def work():
                nodes.append(id_of(cluster))
                await trio.sleep(600 if is_permanent else 0)

            schedule = Schedule(cluster)
            (schedule.forever() if is_permanent else schedule.every(days=1))(work)

        leader = await peers.leader()
        follower = peers.without(leader)[0]
        declare(follower)
        await trio.sleep(1)
        await steer_job(leader.store, "work", "pause")
        await trio.sleep(1)
        nodes.clear()

        async with leader.store.watch(JobKeys("work").running) as claims:
            nursery.start_soon(steer_job, leader.store, "work", "resume" if is_permanent else "run")
            await anext(claims)  # the follower does not know yet that its claim has succeeded
            await follower._lifecycle.finish_jobs()
        declare(leader)
        await trio.sleep(0.3)

        assert [id_of(leader)] == nodes


@pytest.mark.parametrize("is_requested", [False, True])
async def test_a_job_that_is_paused_after_a_claim_still_owes_only_a_requested_run(is_requested, autojump_clock):
    async with running() as peers, trio.open_nursery() as nursery:
        leader, nodes = await peers.leader(), []
        follower = peers.without(leader)[0]

        def declare(cluster):
            @Schedule(cluster).every(days=1)
            async def work():
                nodes.append(id_of(cluster))

        if is_requested:
            declare(follower)
            await trio.sleep(1)
            nodes.clear()
        async with leader.store.watch(JobKeys("work").running) as claims:
            if is_requested:
                nursery.start_soon(steer_job, leader.store, "work", "run")
            else:
                declare(follower)
            await anext(claims)
            await follower._lifecycle.finish_jobs()
        await steer_job(leader.store, "work", "pause")
        declare(leader)
        await trio.sleep(5)

        assert [id_of(leader)] * is_requested == nodes


class StallAfterClaim(trio.abc.Instrument):
    """Stalls the process once, for longer than a run's lease, between the claim and the call of the job's function."""

    def __init__(self, cluster, clock):
        self.store, self.clock = cluster.store, clock

    def after_task_step(self, task):
        # A stall before the grant has been confirmed would only make the holder renew the lease.
        if JobKeys("work").running in self.store and not self.store._replicator.lease_holders.ungranted:
            self.clock.jump(11)
            trio.lowlevel.remove_instrument(self)


async def test_a_run_now_call_that_loses_its_lease_at_the_claim_does_not_run_a_paused_job_later(autojump_clock):
    """The call takes the place of a pending retry, which is not a request that another process has to serve."""
    async with Cluster("a") as cluster:
        schedule, attempts = Schedule(cluster), []

        @schedule.every(days=1, retries=1)
        async def work(run):
            attempts.append(run.attempt)
            await steer_job(cluster.store, "work", "pause")
            raise OSError("the printer is offline")

        await trio.sleep(60)
        trio.lowlevel.add_instrument(StallAfterClaim(cluster, autojump_clock))
        with pytest.raises(replikv.LeaseExpiredError):
            await schedule.run_now("work")
        await trio.sleep(60)

        assert [1] == attempts


async def test_a_permanent_task_that_loses_its_lease_at_the_claim_keeps_its_backoff(autojump_clock):
    async with Cluster("a") as cluster:
        starts = []

        @Schedule(cluster).forever()
        async def work():
            starts.append(trio.current_time())
            raise OSError("the printer is offline")

        await trio.sleep(25)  # the delays are 1, 2, 4, 8, 16 and 32 s, plus up to 25 %
        assert 5 == len(starts)
        trio.lowlevel.add_instrument(StallAfterClaim(cluster, autojump_clock))
        await trio.sleep(75)

        assert 6 == len(starts)
        assert starts[5] - starts[4] >= 16 + 32


@pytest.mark.parametrize("failures", [1, 2])
async def test_a_requested_run_of_a_paused_job_is_the_retry_that_it_owes(failures, autojump_clock):
    async with Cluster("a") as cluster:
        runs = []

        @Schedule(cluster).every(days=1, retries=5)
        async def work(run):
            runs.append((run.due, run.attempt))
            await steer_job(cluster.store, "work", "pause")
            if len(runs) <= failures:
                raise OSError("the printer is offline")

        for action in ("run", "resume"):
            await trio.sleep(10)
            assert (1 if action == "run" else 2) == len(runs)
            await steer_job(cluster.store, "work", action)
        await trio.sleep(10)

        assert [(runs[0][0], attempt + 1) for attempt in range(failures + 1)] == runs


async def test_a_run_with_the_default_lease_survives_five_seconds_without_a_leader(autojump_clock):
    async with running() as peers:
        cluster, began = peers.without(await peers.leader())[0], trio.Event()

        @Schedule(cluster).every(days=1)
        async def work():
            began.set()
            await trio.sleep(8)

        await began.wait()
        with peers.network.partitioned("a", "b", "c"):
            await trio.sleep(5)
        await trio.sleep(7)

        assert ["done"] == outcomes(cluster)
