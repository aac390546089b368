"""A process that waits for a job hands over first, because it may be killed before the job has finished."""

import contextlib
import dataclasses
from functools import partial

import pytest
import trio
from structlog.testing import capture_logs
from support.clusters import id_of, running
from support.mixed_releases import mixed_cluster, release
from support.pods import QUICK, deployment
from support.releases import LATEST
from support.tiers import long

from replikv.recipes import Schedule

RARE_BACKUPS = dataclasses.replace(QUICK, backup_interval_s=3600)


class Report:
    """A job that runs until it is told to finish, and then writes a key, unless its lease is lost."""

    def __init__(self, cluster, name="report", *, writes=True):
        self.started, self.finish, self.is_done = trio.Event(), trio.Event(), False
        store = cluster.store

        @Schedule(cluster).every(days=1, name=name)
        async def report():
            self.started.set()
            await self.finish.wait()
            if writes:
                await store.put(name, "done")
            self.is_done = True


@contextlib.asynccontextmanager
async def stopping(stop, *reports, done=True):
    """Begin a shutdown while the jobs are running. After the block, they have to finish."""
    for report in reports:
        await report.started.wait()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stop)
        yield
        for report in reports:
            report.finish.set()
    assert [done] * len(reports) == [report.is_done for report in reports]


def members(cluster, role="voter"):
    return "".join(sorted(name for name, member in cluster.status().members.items() if member.role == role))


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("worker", [0, 1], ids=["in the hosting worker", "in a worker that takes over"])
async def test_a_pod_gives_up_its_vote_and_its_job_still_writes_after_a_whole_lease(autojump_clock, tmp_path, worker):
    async with deployment(tmp_path) as pods:
        await pods.begin()
        if worker:
            pods.start("a")
            await pods.ready()
        await pods["a"].transfer_leadership("a")
        async with stopping(partial(pods.stop, "a"), Report(pods.workers["a"][worker])):
            for wait_s in (2, 10):
                await trio.sleep(wait_s)
                assert ("bc", True) == (members(pods["b"]), pods["b"].status().leader in "bc")
        assert "done" == await pods["b"].store.get("report")


async def test_a_pod_keeps_its_vote_while_only_its_hosting_worker_waits(autojump_clock, tmp_path):
    async with deployment(tmp_path) as pods:
        await pods.begin()
        pods.start("a")
        await pods.ready()
        recycled, staying = pods.workers["a"].pop(0), pods["a"]
        async with stopping(recycled.shutdown, Report(recycled)):
            await trio.sleep(3)
            assert ("abc", True) == (members(pods["b"]), staying.ready())
            await pods.crash("c")
            await staying.store.put("discount", 20)


@pytest.mark.slow
async def test_a_pod_gives_up_its_vote_if_all_its_workers_wait(autojump_clock, tmp_path):
    async with deployment(tmp_path) as pods:
        await pods.begin()
        pods.start("a")
        await pods.ready()
        reports = [Report(worker, f"report{at}") for at, worker in enumerate(pods.workers["a"])]
        async with stopping(partial(pods.stop, "a"), *reports):
            await trio.sleep(2)
            assert "bc" == members(pods["b"])


@pytest.mark.slow
async def test_pods_that_are_killed_during_the_wait_one_after_another_do_not_take_the_quorum(autojump_clock, tmp_path):
    async with deployment(tmp_path) as pods:
        await pods.begin("abcd")
        for name in "ab":
            async with stopping(pods[name].shutdown, Report(pods[name], name), done=False):
                await trio.sleep(2)
                assert name not in members(pods["d"])
                await pods.kill(name)
        await pods.check(within_s=1)


@pytest.mark.slow
async def test_one_of_two_pods_keeps_its_vote_until_a_third_has_joined(autojump_clock, tmp_path):
    async with deployment(tmp_path) as pods:
        await pods.begin()
        await pods.delete("c")
        async with stopping(partial(pods.stop, "a"), Report(pods["a"])):
            await trio.sleep(2)
            assert "ab" == members(pods["b"])
            await pods["b"].store.put("discount", 20)
            pods.start("d")
            await trio.sleep(3)
            assert "bd" == members(pods["b"])


@pytest.mark.slow
@pytest.mark.parametrize("busy", ["a", long("ab"), long("abc")])
async def test_jobs_keep_their_leases_if_all_pods_stop_together(autojump_clock, tmp_path, busy):
    """They can also write, unless only one pod is left. A new cluster restores what they wrote."""
    (location := tmp_path / "backups").mkdir()
    async with deployment(tmp_path, backup=location) as pods:
        await pods.begin()
        reports = [Report(pods[name], name, writes=len(busy) > 1) for name in busy]
        async with stopping(partial(pods.delete, "abc"), *reports):
            await trio.sleep(12)
        pods.start("xyz")
        await pods.check()
        assert len(busy) == 1 or "done" == await pods["x"].store.get("a")


async def test_a_durable_leader_hands_over_and_keeps_its_vote(autojump_clock, tmp_path):
    async with running(disks=tmp_path) as peers:
        leader = await peers.leader()
        other = peers.without(leader)[0]
        async with stopping(partial(peers.shutdown, id_of(leader)), Report(leader)):
            await trio.sleep(1)
            assert (False, "abc") == (leader.is_leader, members(other))


async def test_a_backup_is_written_before_and_after_the_wait_but_only_once_without_a_job(autojump_clock, tmp_path):
    (location := tmp_path / "backups").mkdir()

    def newest():
        return max(path.name for path in location.glob("*.backup"))

    async with deployment(tmp_path, backup=location, expect=1, settings=RARE_BACKUPS) as pods:
        await pods.begin("a")
        before, cluster = set(location.glob("*.backup")), pods["a"]
        async with stopping(partial(pods.stop, "a"), Report(cluster)):
            await trio.sleep(0.2)
            [first] = set(location.glob("*.backup")) - before
        assert first.name < newest()

        pods.start("a")
        await pods.check()
        with capture_logs() as logs:
            await pods.stop("a")
        assert 1 == [line["event"] for line in logs].count("backup written")


@pytest.mark.slow
async def test_a_job_outlasts_the_workers_of_a_single_host_that_are_replaced_meanwhile(autojump_clock, tmp_path):
    async with deployment(tmp_path, expect=1) as pods:
        await pods.begin("a", workers=2)
        async with stopping(pods.workers["a"][1].shutdown, Report(pods.workers["a"].pop())):
            for _ in range(2):
                await trio.sleep(2)
                await pods.replace_workers("a")
            await trio.sleep(8)
        await pods.check()


@pytest.mark.slow
async def test_a_leader_of_the_previous_release_takes_the_vote_and_serves_the_job(autojump_clock, tmp_path):
    pod = {"join": ["memory-a", "memory-b", "memory-c"], "expect": 3, "ephemeral": True}
    async with mixed_cluster(tmp_path) as hosts:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(hosts.start, "a", **pod))
            nursery.start_soon(partial(hosts.start, "bc", release(LATEST), **pod))
        await hosts.elect("b")
        async with stopping(partial(hosts.stop, "a"), Report(hosts["a"])):
            for wait_s in (1, 11):
                await trio.sleep(wait_s)
                assert "bc" == hosts.voters("b")
        await hosts.start("a", release(LATEST), **pod)
        await hosts.elect("a")
