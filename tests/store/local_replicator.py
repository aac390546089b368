"""A second implementation of the Replicator protocol, for tests: a cluster of one without consensus and without a log.

``leader`` is the state of the cluster, ``replica`` that of this process. They are the same until :meth:`fall_behind`;
:meth:`install_snapshot` brings the one to the other as a peer does it that was away for too long.
"""

import math
import random
from collections.abc import Awaitable, Callable

import trio

from replikv.errors import ClusterClosedError
from replikv.machine import commands
from replikv.machine.cluster_settings import KNOWN_VERSION, Versions, encode_set_limits, encode_upgrade
from replikv.machine.envelope import CommandKind, Envelope
from replikv.machine.replica import Replica
from replikv.peer.cluster_settings import limits_of
from replikv.peer.leases.blocks import LeaseHolders
from replikv.peer.requests.detached import DetachedProposal
from replikv.peer.requests.proposals import Proposals
from replikv.peer.shutdown import ShutdownDeadline
from replikv.settings import Settings

NONCE = 7


class LocalReplicator:
    """Applies all commands that were proposed since its last turn in one sweep, unless it is held."""

    def __init__(self, nursery: trio.Nursery | None = None, settings: Settings | None = None) -> None:
        self.settings = settings or Settings()
        self.lease_holders = LeaseHolders()
        self.shutdown_deadline = ShutdownDeadline(self.settings.shutdown_timeout_s)
        self.leader = Replica()
        self.replica = Replica()
        self.held = False
        self.answer_after_s = 0.0
        """How long the leader takes to answer about a lease."""
        self.held_leases: set[int] = set()
        self.sweeps = 0
        self.barriers = 0
        self._nursery = nursery
        self._open = True
        self._behind = False
        self._sequence = 0
        self._queue: list[tuple[bytes, trio.Event, list[bytes]]] = []
        # Applied by the leader, and by this replica unless it is behind: then they wait for it.
        self._applied: list[trio.Event] = []
        self._listeners: list[Callable[[], None]] = []
        self._wake = trio.Event()
        upgrade = encode_upgrade(Versions(KNOWN_VERSION, 0))
        for payload in (upgrade, encode_set_limits(limits_of(self.settings))):
            self._apply(Envelope(CommandKind.CLUSTER, 0, 0, 0, payload).encode())
        result = self._apply(Envelope(CommandKind.REGISTER, 0, NONCE, 0, b"local").encode())
        self.session = int.from_bytes(result[1:])

    # -- the protocol --------------------------------------------------------------------------------------------------

    def check_open(self) -> None:
        if not self._open:
            raise ClusterClosedError("this cluster is closed")

    def check_thread(self) -> None:
        """Tests of this replicator have one thread."""

    check_same_thread = check_thread

    def call_soon(self, function: Callable[[], object]) -> None:
        function()

    async def propose(self, kind: int, payload: bytes, deadline: float | None = None) -> bytes:
        self.check_open()
        done, result = trio.Event(), list[bytes]()
        self._queue.append((self._envelope(kind, payload), done, result))
        self._wake.set()
        await done.wait()
        if not result:
            raise ClusterClosedError("this cluster was closed meanwhile")
        return result[0]

    def propose_detached(self, kind: int, payload: bytes) -> DetachedProposal:
        """Apply the command at once, in a sweep of its own."""
        self.check_open()
        proposal = DetachedProposal(Proposals("local", 1, random.Random(0), math.inf), kind, payload, math.inf)
        proposal.attempts = 1
        proposal.answer(self._apply(self._envelope(kind, payload)))
        return proposal

    async def barrier(self) -> None:
        self.check_open()
        self.barriers += 1
        position = self.leader.position
        await trio.lowlevel.checkpoint()
        while self.replica.position < position:
            await self._wake.wait()
            self.check_open()

    async def query_lease(self, lease: int, *, renew: bool) -> tuple[float, int, int]:  # no time passes
        self.check_open()
        sent = trio.current_time()
        await trio.sleep(self.answer_after_s)
        ttl_ms = self.leader.map.leases.table.get(lease, 0)
        return sent, ttl_ms, ttl_ms

    def can_record_leases(self) -> bool:
        return True

    async def hold_lease(self, lease: int) -> None:
        self.held_leases.add(lease)

    def lease_revoked(self, lease: int) -> None:
        self.held_leases.discard(lease)

    def add_listener(self, listener: Callable[[], None]) -> None:
        self._listeners.append(listener)

    def remove_listener(self, listener: Callable[[], None]) -> None:
        self._listeners.remove(listener)

    def start_soon(self, task: Callable[[], Awaitable[None]], name: str) -> None:
        assert self._nursery is not None
        self._nursery.start_soon(task, name=name)

    # -- the driver ----------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Apply the proposed commands, turn by turn."""
        while True:
            await self._wake.wait()
            self._wake = trio.Event()
            if self.held or not self._queue:
                continue
            queue, self._queue = self._queue, []
            for command, done, result in queue:
                result.append(self._apply(command))
                self._applied.append(done)
            self._answer()
            self.publish()

    def release(self) -> None:
        """End a hold."""
        self.held = False
        self._wake.set()

    def sweep(self, *payloads: bytes) -> list[bytes]:
        """Apply map commands in one sweep now, and return their results."""
        results = [self._apply(Envelope(CommandKind.MAP, 0, 0, 0, payload).encode()) for payload in payloads]
        self.publish()
        return results

    def publish(self) -> None:
        """Inform watches and waiting calls, as the driver does at the end of a turn."""
        self.sweeps += 1
        for listener in self._listeners:
            listener()

    def fall_behind(self) -> None:
        """From now on, the replica of this process gets no commands."""
        self._behind = True

    def install_snapshot(self) -> None:
        """Replace this replica's state, including the history, by that of the cluster."""
        self.replica.restore(list(self.leader.snapshot()))
        self._behind = False
        self._answer()
        self.publish()
        self._wake.set()

    def expire(self, key: str, lease: int = 1) -> None:
        """End the lease of a key."""
        for replica in [self.leader] if self._behind else [self.leader, self.replica]:
            replica.keyspace.commit([(key, None, lease)])
        self.publish()

    def compact(self, floor: int) -> None:
        """Compact the history, as the leader does."""
        self.sweep(commands.encode_compact(floor))

    def close(self) -> None:
        """The cluster closes: waiting calls end, and new ones are rejected."""
        self._open = False
        self.replica.keyspace.value_cache.clear()
        for done in [done for _, done, _ in self._queue] + self._applied:
            done.set()
        self._wake.set()

    def _envelope(self, kind: int, payload: bytes) -> bytes:
        self._sequence += 1
        return Envelope(kind, self.session, self._sequence, self._sequence, payload).encode()

    def _answer(self) -> None:
        if not self._behind:
            for done in self._applied:
                done.set()
            self._applied.clear()

    def _apply(self, command: bytes) -> bytes:
        result = self.leader.apply(command)
        if not self._behind:
            assert result == self.replica.apply(command)
        return result
