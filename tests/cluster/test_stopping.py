"""Every kind of graceful shutdown immediately releases what the process holds, and finishes within a time limit."""

# ruff: noqa: PT012  # a whole block raises

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack

import pytest
import trio
from support.clusters import Peers, id_of, running

from replikv import Cluster, ClusterClosedError, ReplikvError
from replikv.recipes import Barrier, Election, Lock, Queue, ReadWriteLock, Semaphore, ServiceRegistry

TTL_S = 30.0
AT_ONCE_S = 0.5


@contextlib.asynccontextmanager
async def plain_lease(cluster: Cluster) -> AsyncIterator[None]:
    async with cluster.store.lease(TTL_S) as lease:
        await cluster.store.put("leased", 1, lease=lease)
        yield


@contextlib.asynccontextmanager
async def job(cluster: Cluster) -> AsyncIterator[None]:
    queue = Queue(cluster.store, "jobs", visibility_s=TTL_S)
    await queue.put("item")
    async with queue.take():
        yield


HOLD: dict[str, Callable[[Cluster], AbstractAsyncContextManager[object]]] = {
    "lease": plain_lease,
    "lock": lambda cluster: Lock(cluster.store, "it", ttl_s=TTL_S),
    "writer": lambda cluster: ReadWriteLock(cluster.store, "it", ttl_s=TTL_S).write(),
    "semaphore": lambda cluster: Semaphore(cluster.store, "it", 2, ttl_s=TTL_S),
    "barrier": lambda cluster: Barrier(cluster.store, "it", 1, ttl_s=TTL_S),
    "election": lambda cluster: Election(cluster.store, "it", ttl_s=TTL_S).campaign(),
    "leadership": lambda cluster: cluster.leading("it", ttl_s=TTL_S),
    "service": lambda cluster: ServiceRegistry(cluster.store, ttl_s=TTL_S).register("it", "host:1"),
    "job": job,
}


class Application:
    """Another peer of the cluster, with a task that holds a lease."""

    def __init__(self, peers: Peers, hold: Callable[[Cluster], AbstractAsyncContextManager[object]]) -> None:
        self.cluster = peers.make("c")
        self._hold = hold
        self.clean_up_s = 0.0
        """How long the task needs to end, in a shield."""
        self.ended_at = 0.0
        self.others: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        """What the other peers do between the task's beginning and the stop."""

    async def work(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        with contextlib.suppress(ReplikvError):
            async with self._hold(self.cluster):
                task_status.started()
                try:
                    await trio.sleep_forever()
                finally:
                    with trio.CancelScope(shield=True):
                        await trio.sleep(self.clean_up_s)
                    self.ended_at = trio.current_time()


async def stop_by_shutdown(app: Application, stopped: Callable[[], Awaitable[None]]) -> None:
    async with trio.open_nursery() as nursery:
        await nursery.start(app.cluster.run)
        await nursery.start(app.work)
        await app.others()
        await app.cluster.shutdown()
        await stopped()
        nursery.cancel_scope.cancel()  # a service may go on without the cluster


async def stop_with_the_task(app: Application, stopped: Callable[[], Awaitable[None]]) -> None:
    async with trio.open_nursery() as nursery:
        await nursery.start(app.cluster.run)
        await nursery.start(app.work)
        await app.others()
        nursery.cancel_scope.cancel()
    await stopped()


async def stop_without_the_task(app: Application, stopped: Callable[[], Awaitable[None]]) -> None:
    async with trio.open_nursery() as outer:
        async with trio.open_nursery() as nursery:
            await nursery.start(app.cluster.run)
            await outer.start(app.work)
            await app.others()
            nursery.cancel_scope.cancel()
        await stopped()
        outer.cancel_scope.cancel()


async def leave_the_block(app: Application, stopped: Callable[[], Awaitable[None]]) -> None:
    async with trio.open_nursery() as nursery:
        async with app.cluster:
            await nursery.start(app.work)
            await app.others()
        await stopped()
        nursery.cancel_scope.cancel()


async def cancel_the_block(app: Application, stopped: Callable[[], Awaitable[None]]) -> None:
    with trio.CancelScope() as scope:
        async with app.cluster, trio.open_nursery() as nursery:
            await nursery.start(app.work)
            await app.others()
            scope.cancel()
    await stopped()


STOPS = [stop_by_shutdown, stop_with_the_task, stop_without_the_task, leave_the_block, cancel_the_block]


@pytest.mark.fast_cases(
    "lease-stop_by_shutdown",
    "lock-stop_with_the_task",
    "election-stop_without_the_task",
    "service-leave_the_block",
    "job-cancel_the_block",
)
@pytest.mark.parametrize("stop", STOPS)
@pytest.mark.parametrize("held", HOLD)
async def test_a_stopping_process_revokes_its_leases(
    autojump_clock: trio.abc.Clock, stop: Callable[..., Awaitable[None]], held: str
) -> None:
    """Whatever it held is released without waiting for the TTL. Leases from ``grant_lease`` are kept."""
    async with running("abc", absent="c") as peers:
        other = await peers.leader(among="ab")
        by_id = await other.store.grant_lease(TTL_S)
        await other.store.put("kept", 1, lease=by_id)
        app = Application(peers, HOLD[held])

        async def stopped() -> None:
            await other.store.barrier()
            leased = [key for key in other.store if other.store.entry(key).lease not in (None, by_id)]
            assert [] == leased
            assert 1 == len(other._open_peer().replica.map.leases)

        await stop(app, stopped)


async def test_a_stopping_leader_revokes_its_leases_and_transfers_leadership(autojump_clock: trio.abc.Clock) -> None:
    """Another peer can take its lock immediately."""
    async with running() as peers:
        leader = await peers.leader()
        other = peers.without(leader)[0]
        async with trio.open_nursery() as nursery:

            async def hold(task_status: trio.TaskStatus[None]) -> None:
                with pytest.raises(ClusterClosedError):
                    async with Lock(leader.store, "it", ttl_s=TTL_S):
                        task_status.started()
                        await trio.sleep_forever()

            await nursery.start(hold)
            await peers.shutdown(id_of(leader))
            with trio.fail_after(AT_ONCE_S):
                async with Lock(other.store, "it"):
                    pass


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("stop", STOPS)
async def test_the_next_holder_waits_until_the_previous_one_has_cleaned_up(
    autojump_clock: trio.abc.Clock, stop: Callable[..., Awaitable[None]]
) -> None:
    """The lock is released as soon as the cleanup finishes, and no earlier."""
    async with running("abc", absent="c") as peers, trio.open_nursery() as nursery:
        other = await peers.leader(among="ab")
        app = Application(peers, HOLD["lock"])
        app.clean_up_s = 1.0
        entered_at = 0.0

        async def compete() -> None:
            nonlocal entered_at
            async with Lock(other.store, "it"):
                entered_at = trio.current_time()

        async def others() -> None:
            nursery.start_soon(compete)
            await trio.sleep(1.0)

        app.others = others
        await stop(app, trio.lowlevel.checkpoint)
    assert app.ended_at <= entered_at <= app.ended_at + AT_ONCE_S


async def test_a_holder_that_outlasts_the_shutdown_keeps_its_lease(autojump_clock: trio.abc.Clock) -> None:
    """The peer stops within its timeout. The holder is still running, so others wait for the TTL."""
    async with running("abc", absent="c") as peers:
        other = await peers.leader(among="ab")
        app = Application(peers, lambda cluster: Lock(cluster.store, "it", ttl_s=8.0))
        app.clean_up_s = 5.0
        async with trio.open_nursery() as nursery:
            await nursery.start(app.cluster.run)
            await nursery.start(app.work)
            begun = trio.current_time()
            await app.cluster.shutdown()
            assert trio.current_time() - begun <= peers.settings.shutdown_timeout_s
            async with Lock(other.store, "it"):
                assert app.ended_at <= trio.current_time() <= begun + 8.0 + peers.settings.election_timeout_s + 1.0


# -- a cluster that does not answer ------------------------------------------------------------------------------------


class BodyError(Exception):
    pass


async def hold_all(cluster: Cluster, then: Callable[[], Awaitable[None]], *, job: bool = True) -> None:
    async with AsyncExitStack() as stack:
        for held, hold in HOLD.items():
            if job or held != "job":
                await stack.enter_async_context(hold(cluster))
        await then()


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("how", ["left", "error", "cancelled", "shutdown"])
async def test_one_timeout_bounds_the_whole_shutdown(autojump_clock: trio.abc.Clock, how: str) -> None:
    """All steps share ``shutdown_timeout_s``, with any number of leases and without a quorum."""
    async with running("abc", absent="c") as peers:
        leader = await peers.leader(among="ab")
        begun = 0.0
        with trio.CancelScope() as scope, contextlib.suppress(BodyError, ClusterClosedError):
            async with peers.make("c") as cluster:

                async def leave() -> None:
                    nonlocal begun
                    peers.network.isolate("c")
                    peers.network.isolate(id_of(leader))
                    begun = trio.current_time()
                    if how == "error":
                        raise BodyError
                    if how == "cancelled":
                        scope.cancel()
                    if how == "shutdown":
                        await cluster.shutdown()

                # A job that is done is acknowledged, which waits as any change does.
                await hold_all(cluster, leave, job=how != "left")
        assert trio.current_time() - begun <= peers.settings.shutdown_timeout_s + 0.5
        peers.network.heal()


async def test_all_peers_can_stop_at_once(autojump_clock: trio.abc.Clock) -> None:
    """The last peers cannot commit anything, but still stop within the shutdown timeout."""
    async with running() as peers:
        await peers.leader()
        async with trio.open_nursery() as nursery:

            async def hold(cluster: Cluster) -> None:
                with pytest.raises(ClusterClosedError):
                    await hold_all(cluster, trio.sleep_forever)

            for cluster in peers.all:
                nursery.start_soon(hold, cluster)
            await trio.sleep(2.0)
            begun = trio.current_time()
            for node_id in "abc":
                nursery.start_soon(peers.shutdown, node_id)
        assert trio.current_time() - begun <= peers.settings.shutdown_timeout_s + 0.5


async def test_each_lock_release_gets_the_whole_shutdown_timeout(autojump_clock: trio.abc.Clock) -> None:
    """Once the cluster responds again, a release that timed out earlier does not shorten the time for later ones."""
    async with running() as peers:
        follower = (await peers.followers())[0]
        async with Lock(follower.store, "it", ttl_s=TTL_S):
            async with Lock(follower.store, "other", ttl_s=TTL_S):
                peers.network.isolate(id_of(follower))
            peers.network.heal()
            await trio.sleep(2.5)
        await peers.all[0].store.barrier()
        assert [] == Lock(peers.without(follower)[0].store, "it").owners()


# -- errors of the application's own in tasks of the peer --------------------------------------------------------------


class Interrupted(BaseException):
    """Stands for KeyboardInterrupt, which pytest would handle."""


async def interrupt_task() -> None:
    raise Interrupted


@pytest.mark.parametrize("nested", [False, True])
async def test_an_interrupt_in_a_callback_shuts_the_peer_down_gracefully(
    autojump_clock: trio.abc.Clock, nested: bool
) -> None:
    """If Ctrl-C interrupts a ``subscribe`` callback, the peer transfers leadership, and ``async with`` then raises the
    exception unwrapped.
    """
    async with running("abc", absent="c") as peers:
        leader = await peers.leader(among="ab")
        other = peers.without(leader)[0]

        async def interrupt(_: object) -> None:
            if not nested:
                raise Interrupted
            async with trio.open_nursery() as nursery:
                nursery.start_soon(interrupt_task)

        with pytest.raises(Interrupted):
            async with peers.make("c") as cluster:
                await cluster.store.put("key", 1)
                await cluster.transfer_leadership("c")
                cluster.store.subscribe(interrupt, prefix="interrupt")
                await cluster.store.put("interrupt", 1)
                await trio.sleep_forever()
        begun = trio.current_time()
        await other.store.put("key", 2)
        assert trio.current_time() - begun < AT_ONCE_S
