"""What ``healthy()`` and ``ready()`` report to liveness and readiness probes."""

import contextlib
import threading

import trio
from support.clusters import HEALED_S, running

from replikv import Cluster, ClusterClosedError, Settings


async def until_ready(cluster: Cluster) -> None:
    """Return when the peer is ready."""
    with trio.fail_after(HEALED_S):
        while not cluster.ready():  # noqa: ASYNC110  # probes ask again and again, too
            await trio.sleep(0.01)


async def test_a_peer_is_ready_while_it_can_serve(autojump_clock: trio.abc.Clock) -> None:
    """It is healthy throughout, but not ready before the first election or while it is partitioned."""
    async with running("abc", absent="bc", join=False) as peers:
        first = peers["a"]
        await trio.sleep(30.0)
        assert (True, False) == (first.healthy(), first.ready())
        await peers.start("b")
        await until_ready(first)  # also while c is down
        peers.network.isolate("a")
        await trio.sleep(5.0)
        assert (True, False) == (first.healthy(), first.ready())
        peers.network.heal()
        await until_ready(first)


async def test_a_joining_peer_is_not_ready_until_it_is_promoted_to_voter(autojump_clock: trio.abc.Clock) -> None:
    """A rolling restart must not stop another peer before then."""
    async with running("ab") as peers:
        await peers["a"].store.put("key", True)
        new = await peers.join("c")
        while "learner" == new.status().members["c"].role:
            assert not new.ready()
            await trio.sleep(0.01)
        await until_ready(new)


def test_a_cluster_is_healthy_before_it_starts_even_outside_an_event_loop() -> None:
    assert Cluster("a").healthy()


async def test_a_cluster_is_healthy_until_it_has_shut_down(autojump_clock: trio.abc.Clock) -> None:
    """Before it starts and while it is shutting down, it is healthy but not ready."""
    cluster = Cluster("a")
    assert (True, False) == (cluster.healthy(), cluster.ready())

    async def hold() -> None:
        with contextlib.suppress(ClusterClosedError):
            async with cluster.store.lease(ttl_s=10):
                try:
                    await trio.sleep_forever()
                finally:
                    with trio.CancelScope(shield=True):
                        await trio.sleep(0.2)  # the peer waits for this

    async with cluster, trio.open_nursery() as nursery:
        await until_ready(cluster)
        nursery.start_soon(hold)
        await trio.sleep(0.1)
        nursery.start_soon(cluster.shutdown)
        await trio.sleep(0.1)
        assert (True, False) == (cluster.healthy(), cluster.ready())
    assert (False, False) == (cluster.healthy(), cluster.ready())


async def test_a_blocked_event_loop_is_unhealthy() -> None:
    """Another thread can observe this while the loop is blocked. The peer is healthy again once the loop resumes."""
    settings = Settings(election_timeout_s=0.1, heartbeat_interval_s=0.01, request_timeout_s=0.3)

    def probe(release: threading.Event) -> None:
        while cluster.healthy() or cluster.ready():
            pass
        release.set()

    async with Cluster("a", settings=settings) as cluster:
        await until_ready(cluster)
        while not await trio.to_thread.run_sync(cluster.healthy):
            await trio.lowlevel.checkpoint()
        release = threading.Event()
        thread = threading.Thread(target=probe, args=(release,))
        thread.start()
        release.wait()  # blocks the event loop
        thread.join()
        with trio.fail_after(10):
            while not await trio.to_thread.run_sync(cluster.healthy):
                await trio.lowlevel.checkpoint()


def test_a_cluster_is_unhealthy_after_its_event_loop_has_exited() -> None:
    cluster = Cluster("a")

    async def main() -> None:
        async with cluster:
            pass

    trio.run(main)
    assert [False, False] == [cluster.healthy() for _ in range(2)]
