"""Client calls that are in flight while a drill (a scripted failure scenario) disrupts the cluster."""

from collections.abc import Awaitable, Callable
from functools import partial

import trio

from replikv.errors import LeaseExpiredError, OutcomeUnknownError, UnavailableError
from replikv.testing.simulator.drills.cluster import DrillCluster
from replikv.testing.simulator.host import Host
from replikv.testing.simulator.process import Process

__all__ = ["InFlightCalls"]


class InFlightCalls:
    """A batch of reads, writes and lease renewals from up to two hosts, spread over half an election timeout."""

    def __init__(self, cluster: DrillCluster, hosts: list[Host], lease: int) -> None:
        self._cluster = cluster
        self._began = cluster.world.now
        self._open = 0
        self._errors: list[Exception] = []
        for process in (host.processes[0] for host in cluster.random.sample(hosts, min(2, len(hosts)))):
            store = process.cluster.store
            for call in (partial(store.get, "drill"), partial(store.increment, "n"), partial(store.keep_alive, lease)):
                for delay_s in (0.0, 0.0, 0.0, 0.01, 0.02, 0.2, 0.5):
                    self._open += 1
                    process.spawn(partial(self._make, call, delay_s * cluster.timeout_s))

    async def _make(self, call: Callable[[], Awaitable[object]], delay_s: float, _: Process) -> None:
        await trio.sleep(delay_s)
        try:
            await call()
        except (UnavailableError, OutcomeUnknownError, LeaseExpiredError) as exc:
            self._errors.append(exc)
        self._open -= 1

    def expect_answers(self, timeouts: float = 0.9) -> None:
        """Check that all calls return now that there is a leader.

        A call is allowed to fail only if ``request_timeout_s`` has elapsed.
        """
        cluster = self._cluster
        in_time = cluster.world.now + cluster.timeout_s < self._began + cluster.options.request_timeout_s
        cluster.expect(lambda: not self._open, "calls are still pending", timeouts * cluster.timeout_s)
        if self._errors and in_time:
            cluster.fail(f"a call failed: {self._errors[0]}")
