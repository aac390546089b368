"""Planted bugs in leases, and in how the leader tracks their deadlines."""

import math

from replikv.machine import history
from replikv.machine.record import RECORD_HEADER
from replikv.peer.leases.server import LeaseServer
from replikv.peer.network.protocol import LeaseRequests
from replikv.testing.simulator.patching import Patch
from support.planted.catalogue import Original, bug, replaces


@bug()
@replaces(LeaseServer, "_track_new_leases")
def end_leases_with_their_leader(original: Original, self: LeaseServer, now: float) -> None:
    """Bug: a new leader expires every lease as soon as it is elected (etcd#20273)."""
    known = self._newest
    original(self, now)
    if not known:
        self._deadlines = dict.fromkeys(self._deadlines, now)
        self._rebuild()


@bug()
def end_leases_by_what_was_known_before(patch: Patch) -> None:
    """Bug: a leader keeps using stale lease deadlines after a re-election or a pause (etcd#12528, #15247)."""

    def reset(self: LeaseServer) -> None:
        kept = ("_deadlines", "_heap", "_newest", "_origin", "_read_at")
        known = {name: value for name, value in vars(self).items() if name in kept}
        original(self)
        vars(self).update(known)

    original = patch.set(LeaseServer, "reset", reset)
    make: Original = patch.set(
        LeaseServer, "__init__", lambda self, replica, _, first: make(self, replica, math.inf, first)
    )


@bug()
@replaces(LeaseServer, "handle")
def keep_leases_alive_without_asking(
    original: Original, self: LeaseServer, sender: str, requests: LeaseRequests, now: float
) -> None:
    """Bug: a deposed leader still confirms lease renewals (etcd#15247)."""
    original(self, sender, requests, now)
    if self._waiting:
        self._confirmed.append((0, self._waiting))
        self._waiting = []


@bug()
@replaces(history, "unpack_batch")
def lose_what_is_attached_to_leases_in_a_snapshot(original: Original, chunk: bytes) -> object:
    """Bug: keys lose their attachment to leases when a replica is restored from a snapshot."""
    keys, records = original(chunk)
    for number, record in enumerate(records):
        created, modified, version, _, live = RECORD_HEADER.unpack_from(record)
        records[number] = RECORD_HEADER.pack(created, modified, version, 0, live) + record[RECORD_HEADER.size :]
    return keys, records
