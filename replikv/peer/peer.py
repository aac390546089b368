"""One peer, as the layers above call it."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, TypeVar

import trio

from replikv.errors import (
    ConfigurationError,
    NotLeaderError,
    OutcomeUnknownError,
    UnavailableError,
    with_cli_message,
)
from replikv.machine.cluster_settings import Versions
from replikv.peer.lifetime import PeerLifetime
from replikv.peer.membership.announcements import backup_failures
from replikv.peer.membership.readiness import why_unready
from replikv.peer.monitoring.metrics import Metrics, metrics_of
from replikv.peer.monitoring.status import Status, status_of
from replikv.peer.monitoring.unavailability import unreachable_voters, why_unavailable
from replikv.peer.network.sizes import ALWAYS_TAKEN_BYTES
from replikv.peer.requests.outcomes import Outcome, outcome_of
from replikv.peer.requests.proposals import Proposal
from replikv.raft.membership import MemberChange
from replikv.raft.roles import Role

__all__ = ["Peer"]

P = TypeVar("P", bound=Proposal)


class Peer(PeerLifetime):
    """A peer of the cluster: implements the store's Replicator."""

    # -- the store's replicator ----------------------------------------------------------------------------------------

    def propose(self, kind: int, payload: bytes, deadline: float | None = None) -> Coroutine[Any, Any, bytes]:
        """As :meth:`Replicator.propose`."""
        self._check_caller()
        runtime = self._alive
        driver = runtime.driver
        if len(payload) > ALWAYS_TAKEN_BYTES:
            driver.sizes.check(len(payload))
        if runtime.removed.is_set():
            driver.wake()
            return self._propose_removed(kind, payload)
        if deadline is None:
            return driver.proposals.submit(kind, payload, driver.expect())
        driver.wake()
        return driver.proposals.submit_with_early_deadline(kind, payload, min(deadline, driver.deadline()))

    def propose_as(self, make: type[P], kind: int, payload: bytes, caller: Any) -> P | None:
        """Queue a proposal of this class, for a caller that is no task. None if this is not the ordinary case."""
        runtime = self._runtime
        if not self._open or runtime is None or runtime.removed.is_set() or self.needs_check(payload):
            return None
        driver = runtime.driver
        if len(payload) > ALWAYS_TAKEN_BYTES:
            driver.sizes.check(len(payload))
        proposal = make(driver.proposals, kind, payload, caller, driver.expect())
        driver.proposals.add(proposal)
        return proposal

    async def _propose_removed(self, kind: int, payload: bytes) -> bytes:
        """Propose a command after the removal of this peer. It does not receive the outcome, so it waits briefly."""
        deadline = trio.current_time() + 2 * self.settings.heartbeat_interval_s
        removed = f"{self.node_id} was removed from the cluster"
        try:
            return await self._driver.proposals.submit_with_early_deadline(kind, payload, deadline)
        except UnavailableError as exc:
            raise UnavailableError(f"not applied: {removed}; nothing was changed, so use another member") from exc
        except OutcomeUnknownError as exc:
            raise OutcomeUnknownError(
                f"the command may have been applied: {removed} before an answer came; settle that with"
                " cluster.outcome(error.token) on another member before you send it again",
                exc.token,
            ) from exc

    async def wait_machine(self) -> None:
        """Return when every member has the StateMachine, so that its commands take effect. Cancelling changes nothing.

        An earlier command would stop every member without the machine. Raises UnavailableError.
        """
        await self._wait_versions(
            Versions(0, 1), "commands of a StateMachine take effect only when every member has the machine"
        )

    async def wait_commands(self, version: int) -> None:
        """As :meth:`Replicator.wait_commands`."""
        await self._wait_versions(
            Versions(version, 0), "a new command of replikv takes effect only when every member knows it"
        )

    async def _wait_versions(self, wanted: Versions, rule: str) -> None:
        deadline = self._driver.deadline()
        while not self.replica.governance.versions.covers(wanted):
            self.check_open()
            if trio.current_time() >= deadline:
                without = self._driver.settings_keeper.blocking_members()
                why = "; ".join(f"{node_id} {reason}" for node_id, reason in without.items()) or why_unavailable(
                    self._driver
                )
                raise UnavailableError(
                    f"not applied within {self.settings.request_timeout_s} s: {rule}, and {why}; nothing was changed,"
                    " so it is safe to try again"
                )
            await trio.sleep(self.settings.heartbeat_interval_s / 4)

    async def outcome(self, token: tuple[int, int]) -> Outcome:
        """As :meth:`Cluster.outcome`."""
        self._check_caller()
        driver = self._driver
        driver.wake()
        return outcome_of(token, await driver.proposals.settle(token, driver.deadline()))

    async def ask_of_lease(self, lease: int, *, renew: bool) -> tuple[float, int, int]:
        """As :meth:`Replicator.ask_of_lease`."""
        self._check_caller()
        driver = self._driver
        driver.wake()
        return await driver.lease_messages.lease_client.ask(lease, renew=renew, deadline=driver.deadline())

    async def hold_lease(self, lease: int) -> None:
        """As :meth:`Replicator.hold_lease`."""
        await self._notes.add(lease, self.replica.map.leases.table)

    def lease_revoked(self, lease: int) -> None:
        """As :meth:`Replicator.lease_revoked`."""
        self._notes.discard(lease)

    @property
    def former_leases(self) -> tuple[int, ...]:
        """The leases that the previous process on this data directory has not revoked."""
        return self._notes.former

    async def confirm_former_leases(self) -> tuple[int, ...]:
        """As :attr:`former_leases`, without those of an earlier cluster. Call it once this peer has caught up."""
        await self._notes.claim()
        return self.former_leases

    def add_listener(self, listener: Callable[[], None]) -> None:
        """As :meth:`Replicator.add_listener`."""
        self._listeners.append(listener)

    def remove_listener(self, listener: Callable[[], None]) -> None:
        """As :meth:`Replicator.remove_listener`."""
        self._listeners.remove(listener)

    # -- what is known -------------------------------------------------------------------------------------------------

    @property
    def is_leader(self) -> bool:
        """Whether this peer is the leader, as far as it knows: a newer one may have been elected. From any thread."""
        if self._thread is not None:
            self._thread.check_process()
        return self._open and self._driver.node.raft.role is Role.LEADER

    @property
    def ready(self) -> bool:
        """As :meth:`Cluster.ready`, for a loop that runs. From any thread."""
        if not self._open or not self._caught_up or self.leaving.ends_peer:
            return False
        return not self._why_unready(())

    def _why_unready(self, missing: Sequence[str]) -> str:
        membership = self._alive.admission.membership
        of_host = "" if self._host_peer is None else self._host_peer.why_unready(membership, self.settings)
        return of_host or why_unready(self.node_id, membership, missing, self.settings)

    async def wait_disconnected(self, node_id: str) -> None:
        """Return when this peer has no connection to the member."""
        while (runtime := self._runtime) is not None and runtime.running and runtime.address_book.connected(node_id):
            await runtime.driver.connection_lost.wait()

    async def wait_ready(self) -> None:
        """As :meth:`Cluster.wait_ready`."""
        self._check_caller()
        patient_until, logged = trio.current_time() + self.settings.request_timeout_s, ""
        while True:
            with contextlib.suppress(UnavailableError):
                await self.barrier()
                reason = self._why_unready(unreachable_voters(self._driver))
                if not reason:
                    if logged:
                        self._log.warning("ready")
                    return
                if reason != logged and trio.current_time() >= patient_until:
                    self._log.warning("waiting to be ready", reason=reason)
                    logged = reason
            await trio.sleep(self.settings.heartbeat_interval_s / 2)

    async def transfer_leadership(self, to: str | None) -> None:
        """As :meth:`Cluster.transfer_leadership`."""
        self._check_caller()
        driver = self._driver
        node = driver.node
        if to is not None and to not in node.raft.membership.voters:
            voters = ", ".join(sorted(node.raft.membership.voters))
            raise ConfigurationError(f"{to!r} is not a voter of this cluster: choose one of {voters}")
        if to is None and node.raft.role is not Role.LEADER:
            leader = node.raft.leader or None
            problem = f"{self.node_id} is not the leader: name the successor"
            where = f"call this on the leader, {leader}" if leader else "wait for a leader"
            error = NotLeaderError(f"{problem} (to=), or {where}{'' if leader else ' (wait_leader)'}", leader)
            raise with_cli_message(error, f"{problem}, or {where}")
        if to is None and node.raft.membership.voters == {self.node_id}:
            raise ConfigurationError(f"{self.node_id} is the only voter: no other peer can take leadership over")
        successor = to or driver.successor()
        if node.raft.leader != successor:
            if not successor or not node.transfer_leadership(successor):
                raise UnavailableError(f"leadership was not handed over: {why_unavailable(driver)}")
            driver.wake()
            # The leader gives up after one election timeout; this peer knows the new leader after two.
            with trio.move_on_after(2 * self.settings.election_timeout_s):
                while node.raft.leader != successor and not driver.ended:
                    await driver.leader_changed.wait()
                    self.check_open()
            if node.raft.leader != successor:
                raise UnavailableError(f"{successor} did not take leadership over in time: {why_unavailable(driver)}")
        driver.placement.keep(successor)
        await trio.lowlevel.checkpoint()

    async def snapshot(self) -> None:
        """Take a snapshot of this peer's state, and return when it is durable. Cancelling does not undo it.

        Raises StorageError if the disk is full.
        """
        self._check_caller()
        driver = self._driver
        driver.snapshots.requested = True
        driver.wake()
        await driver.snapshots.take(driver.applier.index)
        await trio.lowlevel.checkpoint()

    def status(self) -> Status:
        """What this peer knows about itself and the cluster. From any thread."""
        self.check_open()

        def look() -> Status:
            health = self._health_tracker
            return status_of(self.identity, self._driver, leader_for_s=0.0 if health is None else health.leader_for_s)

        return self._ask(look)

    def metrics(self, *, watches: int) -> Metrics:
        """What this peer has counted and measured. From any thread."""
        self.check_open()
        return self._ask(
            lambda: metrics_of(
                self._storage, self._driver, watches=watches, failing_backups=len(backup_failures(self._alive))
            )
        )

    async def change_membership(self, changes: Sequence[MemberChange], *, forced: bool) -> None:
        """As :meth:`Cluster.change_members`."""
        self._check_caller()
        await self._alive.membership_changes.change(changes, forced=forced)
