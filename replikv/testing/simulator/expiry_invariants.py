"""The upper bound on lease expiry, and the rules for keys with a TTL. The lower bound is in ``lease_invariants.py``.

The bound is stated in *working time*: simulated time during which a leader ticks regularly, is not handing over, and
gets its entries applied and its reads confirmed promptly. A lease's age is the working time since its grant or its last
renewal, minus what each change of leader is allowed to lose.
"""

import math
from typing import Final

from replikv.machine.keyspace import Changes
from replikv.machine.record import is_live, lease_of, value_of
from replikv.machine.values import decode_value
from replikv.peer.driver import Driver
from replikv.testing.simulator.base_process import BaseProcess
from replikv.testing.simulator.lease_invariants import LeaseInvariants, remaining_s
from replikv.testing.simulator.world import World, violated

__all__ = ["CRASH_LOSS_S", "DELETED_KEY", "KEY_PREFIX", "ExpiryInvariants"]

KEY_PREFIX: Final = "ttl/"
"""The prefix of the keys whose writes are announced in :attr:`ExpiryInvariants.writes`."""
DELETED_KEY: Final = f"{KEY_PREFIX}0"
"""The only such key that clients delete. Any other disappears only by expiring."""
HANDOVER_LOSS_S: Final = 1.0
"""The most that a graceful handover or restart may add to a lease."""
CRASH_LOSS_S: Final = HANDOVER_LOSS_S + 60.0
"""The most that any other change of leader may add."""

_PROMPT_S: Final = 0.25
"""A leader stops working when an entry or a read has been pending for this long."""
_ROUND_TRIPS_S: Final = 8 * _PROMPT_S
"""The working time allowed for a revocation or a logged renewal, each of which takes a read, a write and some ticks."""


class _Term:
    """What the simulator has seen of one leader, from the time at which it applied its first entry."""

    def __init__(self, number: int, began_s: float) -> None:
        self.number = number
        self.began_s = began_s
        self.has_worked = self.has_bad_disk = False
        self.successors: dict[str, float] = {}
        """Maps each node that the leader gracefully told to take over to the working time at which it did so."""
        # The last tick, in simulated time and on the leader's clock.
        self._ticked = (-math.inf, -math.inf)
        # The log index and read queue position that the leader has to reach next, and since when.
        self._awaited = (0, 0, 0.0)

    def tick(self, leader: BaseProcess, driver: Driver) -> float:
        """Return the working time since the leader's previous tick."""
        raft, now = driver.node.raft, leader.world.now
        (before, clock_before), self._ticked = self._ticked, (now, leader.current_time())
        index, position, since = self._awaited
        if driver.applier.index >= index and not (raft.reads.pending and raft.reads.pending[0].position <= position):
            self._awaited = raft.log.last_index(), raft.reads.position, now
        self.has_bad_disk = _has_bad_disk(driver) or (self.has_bad_disk and bool(raft.transferee))
        gap_s = max(now - before, leader.current_time() - clock_before)
        if raft.transferee or now - since > _PROMPT_S or gap_s > 2 * driver.settings.heartbeat_interval_s:
            return 0.0
        self.has_worked = True
        return now - before


def _has_bad_disk(driver: Driver) -> bool:
    is_hung = driver.write_pending_ticks >= driver.settings.election_ticks
    return bool(is_hung or driver.persister.full or driver.persister.lost)


class ExpiryInvariants:
    """Checks that the leases of a run expire on time, and that writes with a TTL leave the right leases behind."""

    def __init__(self, world: World, lease_invariants: LeaseInvariants) -> None:
        self._world = world
        self._lease_invariants = lease_invariants
        self.writes: dict[int, tuple[float | None, float]] = {}
        """Maps the unique value of each write to its TTL, if any, and the time at which it was sent."""
        self.used: dict[int, bool] = {}
        """Maps each key lease whose id a client has used to whether a renewal was acknowledged."""
        self.only_graceful = False
        """Whether every change of leader counts as graceful, including those without a handover."""
        self._working_s = 0.0
        self._term = _Term(0, 0.0)
        # Maps each lease to the working time at which its age was 0.
        self._born_s: dict[int, float] = {}

    def renewal_arrived(self, lease: int) -> None:
        """Record that a renewal has reached a leader, which may honor it even if the response is lost."""
        self._born_s[lease] = self._working_s + _ROUND_TRIPS_S

    def handing_over(self, driver: Driver, successor: str) -> None:
        """Record that a leader tells ``successor``, which has its whole log, to campaign."""
        term = self._term
        if driver.node.raft.term == term.number and not (term.has_bad_disk or _has_bad_disk(driver)):
            term.successors.setdefault(successor, self._working_s)

    def check_leader(self, leader: BaseProcess, driver: Driver) -> None:
        """Check the leases of the newest leader. Call this right after its tick."""
        if not self._term.number <= driver.node.raft.term == driver.applier.term:
            return
        if driver.node.raft.term > self._term.number:
            self._begin_term(driver)
        if worked_s := self._term.tick(leader, driver):
            self._working_s += worked_s
            self._check_ages(leader, driver)
            self._check_key_leases(driver)

    def _begin_term(self, driver: Driver) -> None:
        last, now_s = self._term, self._working_s
        self._term = _Term(driver.node.raft.term, now_s)
        if not last.has_worked:
            cause, loss_s = "", math.inf
        elif self.only_graceful:
            cause, loss_s = "handover", HANDOVER_LOSS_S
        elif self._term.number == last.number + 1 and driver.node_id in last.successors:
            cause, loss_s = "handover", HANDOVER_LOSS_S + now_s - last.successors[driver.node_id]
        else:
            cause, loss_s = "crash", CRASH_LOSS_S / (1 - min(self._world.options.drift, 0.5))
        for lease, born_s in self._born_s.items():
            aged_s = max(0.0, now_s - max(born_s, last.began_s))  # a leader can lose only the time of its own term
            self._born_s[lease] += min(loss_s, aged_s)
            if aged_s > loss_s:
                self._world.counts[f"leases that kept their age in a {cause}"] += 1

    def _check_ages(self, leader: BaseProcess, driver: Driver) -> None:
        table, now_s = driver.replica.map.leases.table, self._working_s
        self._born_s = {lease: self._born_s.get(lease, now_s) for lease, ttl_ms in table.items() if ttl_ms}
        rate_min = 1 - self._world.options.drift
        for lease, born_s in self._born_s.items():
            # The leader starts a new lease's timer at its next tick.
            ttl_s, age_s = table[lease] / 1000, (now_s - born_s - _PROMPT_S) * rate_min
            left_s = remaining_s(leader, driver, lease) or 0.0
            if left_s > max(0.0, ttl_s - age_s) or age_s > ttl_s + _ROUND_TRIPS_S:
                violated(
                    "leases end",
                    f"lease {lease} with a TTL of {ttl_s} s is at least {age_s:.3f} s old, but has {left_s:.3f} s left"
                    f" on the leader {leader.name}",
                )

    def _check_key_leases(self, driver: Driver) -> None:
        leases = driver.replica.map.leases
        for lease in leases.key_leases:
            has_key = driver.replica.keyspace.attachments.count(lease)
            if lease in leases.spare:
                if has_key or self.used.get(lease):
                    violated("leases last", f"key lease {lease} is in use, but can be reclaimed")
            elif not has_key and lease not in self.used:
                violated("leases end", f"key lease {lease} has no key and an unused id, but cannot be reclaimed")
        for lease, was_renewed in self.used.items():
            if was_renewed and lease not in leases.table:
                self._lease_invariants.ended(lease, by_leader=True)

    def check_changes(self, _: int, changes: Changes | None) -> None:
        """Check which lease each write gave its key, and hold that lease to the TTL that the client asked for."""
        for key, record, previous in changes or ():
            if not key.startswith(KEY_PREFIX):
                continue
            lease, before = lease_of(record), lease_of(previous) if previous else 0
            if not is_live(record):
                if lease or key != DELETED_KEY:  # only a revocation leaves a lease in the tombstone
                    self._world.counts["keys expired"] += 1
                    self._lease_invariants.key_expired(key, before)
            elif (write := self.writes.get(decode_value(value_of(record)))) is None:
                if lease != before:
                    violated("leases end", f"incrementing the existing key {key!r} changed its lease")
            elif (ttl_s := write[0]) is None:
                if lease:
                    violated("leases last", f"{key!r} has lease {lease} after a put without a TTL")
            elif not lease:
                violated("leases end", f"{key!r} has no lease after a write with a TTL")
            else:
                self._lease_invariants.record_grant(lease, ttl_s, write[1])
