"""A simulated process, which runs a real Cluster alongside the application's tasks."""

import dataclasses
import math
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from random import Random
from typing import Any

import trio

from replikv.cluster.cluster import Cluster
from replikv.errors import ClusterClosedError
from replikv.peer.driver import Driver
from replikv.peer.membership.description import Description
from replikv.peer.system import SYSTEM, System
from replikv.process.threads import SIMULATED_WAIT
from replikv.raft.node import RawNode
from replikv.storage.base import Storage
from replikv.storage.lease_notes import LeaseNotes
from replikv.testing.simulator.base_process import BaseProcess
from replikv.testing.simulator.disks import CheckedStorage, Mount, SimulatedNoteFiles, SimulatedPersister, Volume
from replikv.testing.simulator.observers import ObservedApplier, ObservedSnapshotTaker, Observer
from replikv.testing.simulator.oracle import ObservedNode, Oracle, crowded_zone, describe
from replikv.testing.simulator.world import BaseHost, violated

__all__ = ["Process"]


class Process(BaseProcess):
    """A simulated process that runs a Cluster.

    ``core`` overrides fields of the Raft configuration. If ``old`` is true, the process runs a program that lacks
    the application's StateMachine.
    """

    cluster: Cluster
    arguments: Mapping[str, Any] = frozendict()
    """The ``Cluster`` arguments that locate the cluster."""

    def __init__(
        self, host: BaseHost, name: str, volume: Volume, oracle: Oracle, *, core: dict[str, Any], old: bool
    ) -> None:
        super().__init__(host, name)
        self.mount = Mount(volume, self)
        self.nodes: dict[str, ObservedNode] = {}
        """The process's peers, by node id. A worker process may have two."""
        self.volatile_ids: set[str] = set()
        """Includes the incarnations of the in-memory peers, which can become members before they start to run."""
        self.old = old
        self.oracle = oracle
        self.busy = host.random.random() < self.world.options.busy
        """Whether the application is CPU-bound."""
        self.stopped_at = math.inf
        self.left_at = math.inf
        """When the application's tasks had all exited. Only then does the cluster begin to shut down."""
        self._used = self.current_time(), 0.0
        self._core = core
        self._stopping = trio.CancelScope()
        self._application: trio.Nursery | None = None

    @property
    def is_open(self) -> bool:
        """Whether the process is inside its cluster's ``async with`` block."""
        return self._application is not None and not self.exited

    @property
    def stopping(self) -> bool:
        """Whether the process has been asked to shut down."""
        return self.stopped_at < math.inf

    @property
    def ready(self) -> bool:
        """The result of a readiness probe, which is also checked for correctness. A paused process is not ready."""
        peer = self.cluster._runner.peer
        if self.is_open and peer is not None and peer.shutdown_deadline.peer_is_stopping and peer.monitor.ready:
            violated("accurate readiness", f"{self.name} reports ready while it is shutting down")
        if not self.is_open or self.stalled or self.stopping or peer is None or not peer.monitor.ready:
            return False
        membership = peer.supervisor.runtime.admission.membership
        node_id = peer.supervisor.config.host.node_id if peer.supervisor.config.host else peer.node_id
        record = membership.members.get(node_id)
        waits = node_id in membership.learners and len(membership.voters) < peer.settings.voters_max
        if waits and not crowded_zone(membership, membership.voters):
            waits = not crowded_zone(membership, membership.voters | {node_id})
        if record is None or membership.joint or (waits and not Description.of(record).is_permanent_learner):
            violated(
                "accurate readiness",
                f"{self.name} reports ready before {node_id} has become a voter: {describe(membership)}",
            )
        return True

    @property
    def node(self) -> ObservedNode:
        """The peer that the application uses.

        A worker process may run two peers: its own and the host's. This returns its own, which has the longer node id.
        """
        return self.nodes[max(self.nodes)]

    async def main(self) -> None:
        """Run the cluster until it fails or is stopped."""
        SIMULATED_WAIT.set(self.mount.wait)
        SYSTEM.set(self._system())
        with self._stopping:
            async with self.cluster:
                try:
                    await self._run_application()
                finally:
                    self.left_at = self.world.now

    async def _run_application(self) -> None:
        if self.world.options.backup and not self.node.raft.log.last_index():
            violated("recovery keeps the newest data", f"{self.name} opened its cluster before the backup was restored")
        async with trio.open_nursery() as nursery:
            self._application = nursery
            if self.world.options.drills or self.world.options.focus == "deploy":
                self.spawn(Process._await_ready)
            try:
                await trio.sleep_forever()
            finally:
                self._application = None

    async def _await_ready(self) -> None:
        committed = self.oracle.committed_index
        await self.cluster.wait_ready()
        if not self.oracle.closed and self.node.driver.applier.index < committed:
            violated("accurate readiness", f"wait_ready() returned on {self.name} before entry {committed} was applied")

    def compute(self, *, busy: bool) -> None:
        """Start or stop simulating a CPU-bound application."""
        self._cpu_s()
        self.busy = busy

    def stop(self) -> None:
        """Shut the process down gracefully, as SIGTERM would."""
        self.stopped_at = min(self.stopped_at, self.world.now)
        self.do(self._stopping.cancel)

    def spawn(self, task: Callable[[Process], Awaitable[object]], then: Callable[[], None] = lambda: None) -> None:
        """Run an application task in this process, whose cluster must be open.

        ``then`` is called when the task ends, whether or not it succeeded.
        """

        async def run() -> None:
            try:
                await task(self)
            except* ClusterClosedError:
                pass
            except* Exception as group:
                if not self.exited:
                    self.world.fail(group)
            finally:
                then()

        assert self._application is not None
        self._call_in_context(self._application.start_soon, (run,))
        self.schedule()

    def _system(self) -> System:
        random, mount = self.host.random, self.mount

        def new_id() -> str:
            return f"{random.getrandbits(128):032x}"

        def new_volatile_id() -> str:
            self.volatile_ids.add(drawn := new_id())
            return drawn

        return System(
            random=lambda: Random(random.getrandbits(64)),  # noqa: S311  # a function of the seed
            new_id=new_volatile_id,
            disk=partial(CheckedStorage, mount, new_id=new_id),
            filesystem=lambda: mount,  # type: ignore[arg-type, return-value]
            lease_notes=partial(LeaseNotes, files=SimulatedNoteFiles(mount)),
            node=lambda config, image, chance: RawNode(dataclasses.replace(config, **self._core), image, chance),
            persister=partial(SimulatedPersister, mount),
            applier=ObservedApplier,
            taker=ObservedSnapshotTaker,
            cpu_s=self._cpu_s,
            observer=self._observer,
        )

    def _cpu_s(self) -> float:
        """Return the simulated CPU time. The application uses none while its disk is hung."""
        now, (then, used_s) = self.current_time(), self._used
        self._used = now, used_s + (now - then) * (self.busy and not self.mount.hangs)
        return self._used[1]

    def _observer(self, driver: Driver, storage: Storage) -> Observer:
        observer = self.nodes[driver.node_id] = Observer(self.oracle, self.mount, driver, storage)
        return observer
