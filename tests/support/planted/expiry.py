"""Planted bugs that make leases and keys with a TTL expire too early or too late."""

import math
from collections.abc import Collection
from typing import Final

from replikv.machine.keyvalue import KeyValueMachine
from replikv.machine.leases import Leases, LeasesRestorer
from replikv.peer.leases import checkpoints
from replikv.peer.leases.checkpoints import Checkpoints
from replikv.peer.leases.handover import LeaseHandover
from replikv.peer.leases.server import LeaseServer
from replikv.storage.lease_notes import LeaseNotes
from replikv.testing.simulator.patching import Patch
from support.planted.catalogue import SMALL, Original, bug, replaces

_WRITERS: Final = SMALL | {"clients": 0, "watchers": 0, "ttl_writers": 2}
_DRILL: Final[dict[str, object]] = {"focus": "drills", "drills": 1, "expiry_drill": True, "peers": 3, "spares": 0}

# -- too early ---------------------------------------------------------------------------------------------------------


@bug(_DRILL, seeds=5)
@replaces(Checkpoints, "blocks_renewal")
def renew_without_erasing_the_deadline(original: Original, self: Checkpoints, number: int) -> bool:
    """Bug: a renewal is acknowledged while the lease still has a recorded deadline."""
    return number not in self._replica.map.leases.deadlines_ms and original(self, number)


@bug(_DRILL, seeds=5)
@replaces(Checkpoints, "blocks_renewal")
def ignore_a_checkpoint_in_flight(original: Original, self: Checkpoints, number: int) -> object:
    """Bug: a renewal is acknowledged although a proposed checkpoint is about to record the old deadline."""
    self._in_flight.clear()
    return original(self, number)


@bug(_WRITERS, clock_jumps=1.0, seeds=10)
@replaces(LeaseServer, "_elapsed")
def count_a_clock_jump_against_leases(original: Original, self: LeaseServer, now: float) -> object:
    """Bug: the lease clock follows a jump of the leader's clock."""
    self._read_at = self._read_at and now
    return original(self, now)


@bug(_WRITERS, seeds=10)
@replaces(KeyValueMachine, "_vacate")
def reclaim_a_renewed_key_lease(_: Original, self: KeyValueMachine, lease: int) -> None:
    """Bug: a key lease is removed with its key even though the application has renewed it."""
    if lease in self.leases.key_leases:
        self.leases.end(lease)


@bug(focus="applications", seeds=10)
@replaces(LeaseNotes, "add")
def record_the_leases_of_others(original: Original, self: LeaseNotes, lease: int, granted: Collection[int]) -> None:
    """Bug: the notes include leases that the process does not hold, so a restart deletes keys with a TTL."""
    for each in sorted({lease, *granted} - self._slots.keys()):
        original(self, each, granted)


# -- too late ----------------------------------------------------------------------------------------------------------


@bug(_WRITERS, transfers=0.4, seeds=10)
def hand_over_without_a_checkpoint(patch: Patch) -> None:
    """Bug: a leader hands over without recording how much time its leases have left."""
    patch.set(LeaseHandover, "checkpoint", lambda _: None)


@bug(_DRILL, seeds=20)
@replaces(LeaseHandover, "notify_leader")
async def take_the_quorum_away_without_a_checkpoint(*_: object) -> None:
    """Bug: followers shut down without notifying the leader, which cannot commit a checkpoint once they are gone."""


@bug(_DRILL, seeds=5)
def skip_periodic_checkpoints(patch: Patch) -> None:
    """Bug: a crash loses all the time that the leader has measured."""
    patch.set(checkpoints, "INTERVAL_S", math.inf)


@bug(_DRILL, seeds=5)
@replaces(LeaseServer, "_elapsed")
def restart_leases_after_a_pause(original: Original, self: LeaseServer, now: float) -> object:
    """Bug: a leader that was paused gives every lease its full TTL again."""
    was_paused = self._read_at is not None and now - self._read_at > self._stall_s
    elapsed = original(self, now)
    for number in self._deadlines if was_paused else ():
        self._renew(number, elapsed)
    return elapsed


@bug(_WRITERS, transfers=0.4, seeds=10)
@replaces(LeasesRestorer, "finish")
def lose_the_lease_clock_in_a_snapshot(original: Original, self: LeasesRestorer) -> object:
    """Bug: the lease clock starts from 0 again when a snapshot is restored."""
    self._leases.clock_ms = 0
    return original(self)


@bug(_WRITERS, transfers=0.4, seeds=10)
@replaces(Leases, "snapshot")
def lose_recorded_deadlines_in_a_snapshot(original: Original, self: Leases) -> object:
    """Bug: snapshots leave out the recorded deadlines."""
    recorded, self.deadlines_ms = self.deadlines_ms, {}
    chunks = original(self)
    self.deadlines_ms = recorded
    return chunks


@bug(_WRITERS, seeds=10)
def keep_the_lease_of_a_rewritten_key(patch: Patch) -> None:
    """Bug: the lease of a rewritten key counts against the quota until it expires."""
    patch.set(KeyValueMachine, "_vacate", lambda *_: None)


@bug(_WRITERS, seeds=10)
@replaces(KeyValueMachine, "_setdefault")
def grant_a_lease_without_setting_the_key(
    original: Original, self: KeyValueMachine, data: bytes, offset: int, ttl_ms: int = 0
) -> object:
    """Bug: ``setdefault`` grants its lease even if the key exists."""
    revision, result = self.keyspace.revision, original(self, data, offset, ttl_ms)
    if ttl_ms and self.keyspace.revision == revision:
        self.leases.grant_for_key(ttl_ms)
    return result
