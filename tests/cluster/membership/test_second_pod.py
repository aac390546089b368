"""With ``expect`` above 1, a write is acknowledged only once two pods have it."""

import contextlib
from functools import partial

import pytest
import trio
from support.mixed_releases import mixed_cluster, release
from support.pods import QUICK, deployment
from support.polling import until
from support.releases import LATEST
from support.simulated import can_write, machines, start
from support.tiers import long

from replikv import ClusterClosedError, UnavailableError
from replikv.peer.monitoring.restores import restore_in
from replikv.raft.reconfiguration import membership_at
from replikv.recipes import Schedule, ServiceRegistry

HELD = "held back until a second pod can store them, because only a can now"


async def hold(context, task_status):
    """Stay in a lock's or a registration's block until the cluster closes."""
    with contextlib.suppress(ClusterClosedError):
        async with context:
            task_status.started()
            await trio.sleep_forever()


async def test_the_last_pod_and_its_workers_hold_writes_back_and_say_why(autojump_clock, tmp_path):
    async with deployment(tmp_path) as pods:
        await pods.begin(workers=2)
        store, changes = pods.workers["a"][1].store, []
        store.subscribe(changes.append)
        async with pods["a"].lock("x", ttl_s=2):
            await pods.stop("bc")
            changes.clear()
            with pytest.raises(UnavailableError, match=f"{HELD}: start another pod, or check .* of b, c.*nothing was"):
                await store.put("discount", 20)
            assert all(HELD in worker.doctor()[0] and worker.ready() for worker in pods.all)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(store.put, "discount", 30)
                await trio.sleep(1)
                assert (15, []) == (await store.get("discount"), changes)
                pods.start("b")
                nursery.cancel_scope.relative_deadline = 0.7
            assert not nursery.cancel_scope.cancelled_caught
        assert not any(HELD in finding for finding in pods["a"].doctor())
        await pods.check(30)


@pytest.mark.slow
async def test_a_lock_is_released_while_a_write_is_held_back(autojump_clock, tmp_path):
    async with deployment(tmp_path) as pods, trio.open_nursery() as nursery:
        await pods.begin()
        store = pods["a"].store
        keys = set(store)
        async with pods["a"].lock("x"):
            await pods.delete("bc")
            nursery.start_soon(store.put, "discount", 20)
            await trio.sleep(0.2)
            began = trio.current_time()
        assert trio.current_time() - began < 0.1
        assert (keys, 15) == (set(store), store["discount"])
        pods.start("d")


@pytest.mark.slow
async def test_changing_the_ttl_of_a_key_is_held_back_but_keys_still_expire(autojump_clock, tmp_path):
    async with deployment(tmp_path) as pods:
        await pods.begin()
        store = pods["a"].store
        await store.put("session", 1, ttl_s=4)
        await pods.delete("bc")
        for call in (store.revoke_lease, store.keep_alive):
            with trio.move_on_after(1) as waiting:
                await call(store.entry("session").lease)
            assert waiting.cancelled_caught
        await until(lambda: "session" not in store, 5)


@pytest.mark.parametrize("order", [long(["abc"]), pytest.param(["c", "b", "a"], marks=pytest.mark.slow)])
async def test_stopping_all_pods_is_quick_and_ends_with_a_complete_backup(autojump_clock, tmp_path, order):
    """The last pod has a lock, a contender for it, a registration and a write in its cleanup code."""

    async def clean_up(store):
        with contextlib.suppress(ClusterClosedError):
            async with store.lease(30) as lease:
                try:
                    await trio.sleep_forever()
                finally:
                    with lease.cleanup(), contextlib.suppress(UnavailableError):
                        await store.put("stopped", True)

    async with deployment(tmp_path, backup=tmp_path / "backups") as pods:
        await pods.begin(workers=2)
        first, second = pods.workers["a"]
        async with trio.open_nursery() as nursery:
            await nursery.start(hold, first.lock("x", ttl_s=3600))
            nursery.start_soon(hold, second.lock("x", ttl_s=3600), trio.TASK_STATUS_IGNORED)
            await nursery.start(hold, ServiceRegistry(second.store).register("api", "a:80"))
            nursery.start_soon(clean_up, first.store)
            await trio.sleep(0.5)
            await first.store.put("discount", 20)
            for names in order:
                with trio.fail_after(QUICK.shutdown_timeout_s / 3):
                    await pods.stop(names)
            pods.forget("abc")
            nursery.cancel_scope.cancel()

        pods.start("def")
        await pods.check(20)
        assert restore_in(pods["d"]._open_peer().supervisor.runtime.admission.membership).is_final
        with trio.fail_after(1):
            async with pods["d"].lock("x"):
                pass


@pytest.mark.slow
async def test_the_survivor_of_a_recovery_waits_for_a_second_pod_unless_it_expects_none(autojump_clock, tmp_path):
    async with deployment(tmp_path) as pods:
        await pods.begin()
        await pods.kill("bc")
        await until(lambda: pods.voters() == "a" and pods["a"].ready(), 20)
        with pytest.raises(UnavailableError, match=f"{HELD}: start another pod; to run a single pod .* expect=1"):
            await pods["a"].store.put("discount", 20)
        await pods.stop("a")
        pods.start("a", expect=1)
        await pods.check()


@pytest.mark.slow
async def test_a_second_pod_votes_even_if_voters_max_is_one(autojump_clock, tmp_path):
    async with deployment(tmp_path) as pods:
        pods.change_settings(voters_max=1)
        await pods.begin()
        assert 2 == len(pods.voters())


@pytest.mark.parametrize("writer", [0, long(1)])
def test_no_write_follows_the_entry_that_demotes_the_second_pod(writer):
    """The leader would commit it alone, once it has applied that entry. The simulator counts each write's copies."""

    async def write(process):
        while True:
            with trio.move_on_after(0.001):
                await process.cluster.store.put("discount", 20)

    with machines(start="expect", ephemeral=True, peers=2, outage="hung") as (simulation, created):
        leader, leaving = hosts = start(simulation, created)
        raft = leader.node.raft
        assert can_write(simulation, hosts[writer])
        before = raft.pending_membership_index
        hosts[writer].processes[0].spawn(write)
        leaving.delete(gracefully=True)

        def has_stored_demotion():
            index, match = raft.pending_membership_index, raft.tracker.progress[leaving.node_id].match
            return before < index <= match and len(membership_at(raft, index).voters) == 1

        assert simulation.advance_until(has_stored_demotion, 1.0, 0.0001)
        leaving.cut_power()
        simulation.advance(0.05)
        assert {leader.node_id} == raft.membership.voters


@pytest.mark.slow
@pytest.mark.parametrize("last", [long("a"), "c"])
async def test_only_a_last_pod_of_this_release_holds_writes_back(autojump_clock, tmp_path, last):
    """Pod "a" and the learner "w" run the previous release. The pods are rolled back in the end."""
    old = release(LATEST)
    pod = {"join": ["memory-a", "memory-b", "memory-c"], "expect": 3, "ephemeral": True}
    learner = {"join": pod["join"], "learner": True, "data_dir": None}
    async with mixed_cluster(tmp_path) as hosts:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(hosts.start, "a", old, **pod))
            nursery.start_soon(partial(hosts.start, "bc", **pod))
        await hosts.start("w", old, **learner)
        await hosts.start("x", **learner)
        await hosts.elect(last)
        others = "abc".replace(last, "")
        for name in others:
            await hosts.stop(name)
        for name in "wx":
            with pytest.raises(Exception, match="nothing was changed") if last == "c" else contextlib.nullcontext():
                await hosts[name].store.put("discount", 20)

        await hosts.start(others, old, **pod)
        await hosts["w"].store.put("discount", 30)
        await hosts.stop(last)
        await hosts.start(last, old, **pod)
        await hosts.elect(last)
        for name in others:
            await hosts.stop(name)
        await hosts["x"].store.put("discount", 40)


@pytest.mark.slow
async def test_a_job_that_finishes_on_the_last_pod_does_not_delay_its_shutdown(autojump_clock, tmp_path):
    async with deployment(tmp_path) as pods:
        await pods.begin()
        started, finish = trio.Event(), trio.Event()

        @Schedule(pods["a"]).every(hours=1)
        async def report():
            started.set()
            await finish.wait()

        await started.wait()
        await pods.stop("bc")
        await trio.sleep(3 * QUICK.election_timeout_s)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pods.stop, "a")
            await trio.sleep(0.1)
            finish.set()
            began = trio.current_time()
        assert trio.current_time() - began < QUICK.shutdown_timeout_s / 4


@pytest.mark.slow
async def test_a_job_in_its_grace_period_survives_the_restart_of_the_other_pods(autojump_clock, tmp_path):
    async with deployment(tmp_path) as pods:
        await pods.begin()
        started, finish, revisions = trio.Event(), trio.Event(), []

        @Schedule(pods["a"]).every(hours=1, grace_s=25)
        async def report():
            started.set()
            await finish.wait()
            revisions.append(await store.put("report", "done"))

        store = pods["a"].store
        await started.wait()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pods.stop, "a")
            await trio.sleep(0.1)
            await pods.stop("bc")
            finish.set()
            await trio.sleep(QUICK.election_timeout_s / 2)
            pods.start("bc")
        assert revisions
