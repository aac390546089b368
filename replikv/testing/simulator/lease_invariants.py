"""Lease and lock invariants.

===========================  ========================================================================================
leases last                  only the holder can end a lease before its TTL is up, on any clock and under any leader.
                             The TTL counts from when the holder sent its last acknowledged request
ended leases are over        a request never succeeds for a lease that had already ended when the request was sent
holders stop in time         once a leader has ended a lease, its holder no longer relies on it. A holder relies on a
                             lease for 90% of the TTL, measured by its own clock
leases end                   the leader has a timer for each lease, or is revoking it. See also ``expiry_invariants.py``
holders expire first         a holder's deadline precedes the leader's, by a tenth of the TTL if clocks are exact
lock exclusivity             at most one holder relies on a lock at a time
tokens grow                  each holder of a lock gets a higher fencing token than the previous holder
fenced writes                writes that are fenced by a lock take effect in token order
===========================  ========================================================================================

"Holders stop in time", "holders expire first" and "lock exclusivity" require clock rates to differ by less than 10%.
"Leases last" is computed for the fastest possible clock.
"""

from replikv.peer.driver import Driver
from replikv.store.leases import Lease
from replikv.testing.simulator.base_process import BaseProcess
from replikv.testing.simulator.options import SAFE_DRIFT_MAX
from replikv.testing.simulator.world import World, violated

__all__ = ["HeldLease", "LeaseInvariants", "ManagedLease", "remaining_s"]


def remaining_s(leader: BaseProcess, driver: Driver, lease: int) -> float | None:
    """Return the time left on a leader's timer for a lease, if it has one. Call this right after the leader's tick."""
    server = driver.lease_messages.lease_server
    deadline = server._deadlines.get(driver.replica.map.leases.number_of(lease))
    return None if deadline is None else server._origin + deadline - leader.current_time()


class HeldLease:
    """A lease as seen by its holder, which relies on the lease until its own clock reaches ``expires``."""

    def __init__(self, process: BaseProcess, lease: int, ttl_s: float, expires: float) -> None:
        self.process = process
        self.lease = lease
        self.ttl_s = ttl_s
        self.expires = expires
        self.released = False

    def is_relied_on(self) -> bool:
        """Return whether the holder currently relies on the lease."""
        return not self.released and not self.process.exited and self.process.current_time() < self.expires


class ManagedLease(HeldLease):
    """A lease that replikv keeps alive for the duration of an ``async with`` block."""

    def __init__(self, process: BaseProcess, lease: Lease) -> None:
        super().__init__(process, lease.id, lease.ttl_s, 0.0)
        self._held = lease

    def is_relied_on(self) -> bool:
        """See :meth:`HeldLease.is_relied_on`."""
        self.expires = self.process.current_time() + self._held.remaining_s
        return super().is_relied_on()


class LeaseInvariants:
    """Checks the invariants of all leases and locks in a run."""

    def __init__(self, world: World) -> None:
        self.world = world
        options = world.options
        self._rate_max = 1 + options.drift
        self._clocks_agree = options.drift <= SAFE_DRIFT_MAX
        self.chosen: dict[int, int] = {}
        """Maps internal lease numbers to lease ids, for leases whose id a client chose. These ids are never reused."""
        # Maps each lease to (time the request was sent, granted TTL), in simulated time.
        self._promised: dict[int, tuple[float, float]] = {}
        # Maps each ended lease to (time the first replica applied the revocation, whether a leader initiated it).
        self._ended: dict[int, tuple[float, bool]] = {}
        # Maps each lease to its holder.
        self._held_leases: dict[int, HeldLease] = {}
        # Two maps keyed by lock: the holders that may still rely on the lock, and its highest fencing token so far.
        self._holders: dict[str, list[HeldLease]] = {}
        self._tokens: dict[str, int] = {}
        # Maps each lock to the (revision, token) pairs of its fenced writes.
        self._fenced: dict[str, list[tuple[int, int]]] = {}

    def record_grant(self, lease: int, ttl_s: float, sent: float) -> None:
        """Record that a lease was granted or renewed for ``ttl_s``, counted from when the request was sent."""
        ended = self._ended.get(lease)
        if ended is not None and ended[0] < sent:
            violated(
                "ended leases are over",
                f"lease {lease} was renewed at {sent:.3f}, but had already ended at {ended[0]:.3f}",
            )
        before = self._promised.get(lease, (0.0, 0.0))
        self._promised[lease] = max(before, (sent, ttl_s))
        if ended is not None and ended[1]:
            self._check_lasted(lease, ended[0])

    def ended(self, lease: int, *, by_leader: bool) -> None:
        """Record that a lease has ended, at the time the first replica applies the revocation."""
        if lease in self._ended:
            return
        now = self.world.now
        self._ended[lease] = (now, by_leader)
        self.world.counts["leases expired" if by_leader else "leases revoked"] += 1
        if by_leader:
            self._check_lasted(lease, now)
        if (held := self._held_leases.pop(lease, None)) is not None:
            self.record_holder(held)

    def key_expired(self, key: str, lease: int) -> None:
        """Check a key with a TTL that is gone although no client deleted it, regardless of who revoked its lease."""
        self._check_lasted(lease, self.world.now, f"lost the key {key!r}")
        self.ended(lease, by_leader=True)

    def forget_holder(self, lease: int) -> None:
        """Stop checking a lease's holder, because another client is about to revoke the lease."""
        self._held_leases.pop(lease, None)

    def was_revoked(self, lease: int) -> bool:
        """Return whether the lease was revoked by a client rather than expired by the leader."""
        return not self._ended.get(lease, (0.0, True))[1]

    def record_holder(self, held: HeldLease) -> None:
        """Record that a holder relies on a lease."""
        if (ended := self._ended.get(held.lease)) is None:
            self._held_leases[held.lease] = held
        elif self._clocks_agree and held.is_relied_on():
            violated(
                "holders stop in time",
                f"{held.process.name} relies on lease {held.lease} for another"
                f" {held.expires - held.process.current_time():.3f} s by its own clock, but the lease ended at"
                f" {ended[0]:.3f}",
            )

    def compare_deadlines(self, leader: BaseProcess, driver: Driver) -> None:
        """Check that the current leader tracks every lease, and that no timer would break a promise to a holder.

        Call this right after the leader's tick.
        """
        server, leases = driver.lease_messages.lease_server, driver.replica.map.leases
        log, number_of = driver.node.raft.log, leases.number_of
        ending = server._proposed.keys() if server._revocations or log.applied < log.last_index() else set()
        tracked = {number for _, number in server._heap} | ending
        for lease, ttl_ms in leases.table.items():
            if ttl_ms and number_of(lease) <= server._newest and number_of(lease) not in tracked:
                violated("leases end", f"{leader.name} has no timer for lease {lease} and is not revoking it")
            if ttl_ms and (left_s := remaining_s(leader, driver, lease)) is not None:
                self._check_lasted(lease, self.world.now + max(0.0, left_s) / self._rate_max, "is set to expire")
        for lease, held in self._held_leases.items() if self._clocks_agree else ():
            if (left_s := remaining_s(leader, driver, lease)) is not None and held.is_relied_on():
                granted_s = left_s / leader.host.rate
                counted_s = (held.expires - held.process.current_time()) / held.process.host.rate
                margin_s = 0.0 if self.world.options.drift else held.ttl_s / 10
                if counted_s + margin_s > granted_s + 1e-6:
                    violated(
                        "holders expire first",
                        f"{held.process.name} relies on lease {lease} for another {counted_s:.3f} s, but the leader"
                        f" {leader.name} will expire it in {granted_s:.3f} s",
                    )

    def _check_lasted(self, lease: int, ended: float, verb: str = "expired") -> None:
        if lease not in self._promised:
            return  # the grant was never acknowledged to a holder
        sent, ttl_s = self._promised[lease]
        if ended < sent + ttl_s / self._rate_max - 1e-6:
            violated(
                "leases last",
                f"lease {lease} with a TTL of {ttl_s} s {verb} only {ended - sent:.3f} s after its last renewal"
                " request was sent",
            )

    # -- locks ---------------------------------------------------------------------------------------------------------

    def acquired(self, lock: str, held: HeldLease, token: int) -> None:
        """Record that a holder has acquired a lock."""
        world = self.world
        world.counts["locks taken"] += 1
        world.log(f"{held.process.name} has the lock {lock} by lease {held.lease}, with token {token}")
        if not self._clocks_agree:
            return
        others = [other for other in self._holders.get(lock, ()) if other.is_relied_on()]
        if others:
            violated(
                "lock exclusivity",
                f"{held.process.name} acquired {lock} with lease {held.lease}, but {others[0].process.name} still"
                f" holds it with lease {others[0].lease} until {others[0].expires:.3f} by its own clock",
            )
        self._holders[lock] = [held]
        if token <= self._tokens.get(lock, 0):
            violated(
                "tokens grow",
                f"{lock} was acquired with token {token}, which is not above the previous token {self._tokens[lock]}",
            )
        self._tokens[lock] = token

    def wrote(self, lock: str, token: int, revision: int) -> None:
        """Record a fenced write."""
        self._fenced.setdefault(lock, []).append((revision, token))

    def check_fenced_writes(self) -> None:
        """Check, at the end of a run, that fenced writes took effect in token order."""
        for lock, writes in self._fenced.items():
            tokens = [token for _, token in sorted(writes)]
            if tokens != sorted(tokens):
                violated("fenced writes", f"writes fenced by {lock} took effect out of token order: {tokens}")
