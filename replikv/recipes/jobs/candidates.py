"""Decides which process owns a job.

Each process that can run a job has a key under the job's ``candidates`` prefix. All keys of one Schedule share a lease,
so an idle job causes no traffic. The owner is chosen by rendezvous hashing (Thaler & Ravishankar 1998), which spreads
the jobs evenly, and moves only a process's own share when that process joins or leaves.

The last part of a key is ``LEASE.ORIGIN``, or ``LEASE-standby.ORIGIN`` for a process that owns the job only if there is
no other kind. The value is a dict with the node ID and the fields of the job's :class:`Origin`, and ``ORIGIN`` is a
checksum of those fields. It is empty if the job has an explicit name.

Earlier releases elect the owner with ``cluster.leading()`` under the same prefix, and their keys end with just
``LEASE``. While any such key exists, every process follows their rule, which is that the oldest key wins.
"""

from __future__ import annotations

import hashlib
from typing import Final

from replikv import Compare, Delete, Lease, Put, Store
from replikv.recipes.jobs.job import Job
from replikv.recipes.jobs.origins import Origin, checksum, differences

__all__ = ["Candidates"]

_STANDBY: Final = "-standby"


class Candidates:
    """The candidates for one job in the local replica, as seen by the holder of ``lease``. Valid until an ``await``."""

    def __init__(self, store: Store, job: Job, lease: Lease, *, is_standby: bool) -> None:
        self._store = store
        self._job = job
        self._lease = lease
        self._prefix = prefix = job.keys.candidates
        self._labels = [key.removeprefix(prefix) for key in store.keys(prefix)]
        origin = "" if job.origin is None else f"{checksum(tuple(job.origin)):x}"
        self._own = f"{lease.id:016x}{_STANDBY if is_standby else ''}.{origin}"

    def corrections(self, node_id: str, *, is_available: bool) -> list[Put | Delete]:
        """Return the writes that add or remove this process as a candidate, if any are needed."""
        held = {label for label in self._labels if label.startswith(f"{self._lease.id:016x}")}
        wanted = {self._own} if is_available else set()
        value = {"node": node_id} | (self._job.origin._asdict() if self._job.origin else {})
        return [
            *(Delete(self._prefix + label) for label in sorted(held - wanted)),
            *(Put(self._prefix + label, value, self._lease) for label in wanted - held),
        ]

    @property
    def is_owner(self) -> bool:
        """Whether this process owns the job."""
        if self._own not in self._labels:
            return False
        if any("." not in label for label in self._labels):
            return min(self._labels, key=self._created) == self._own
        return max(self._labels, key=self._weight) == self._own

    @property
    def fence(self) -> Compare:
        """A comparison that holds while this process is a candidate."""
        return Compare.create_revision(self._prefix + self._own, ">", 0)

    def _created(self, label: str) -> int:
        return self._store.entry(self._prefix + label).create_revision

    def _weight(self, label: str) -> tuple[bool, bytes]:
        return _STANDBY not in label, hashlib.blake2b(f"{self._prefix}{label[:16]}".encode(), digest_size=8).digest()

    def functions(self) -> tuple[list[str], bool]:
        """Describe the different functions that gave this job their name, if there are several.

        Also return whether they differ by more than two versions of one function usually do.
        """
        labels = {origin: label for label in self._labels if (origin := label.partition(".")[2])}
        found: list[tuple[Origin, object]] = []
        for _, label in sorted(labels.items()) if len(labels) > 1 else ():
            value = self._store[self._prefix + label]
            if isinstance(value, dict) and value.keys() >= {*Origin._fields}:
                found.append((Origin(*(value[field] for field in Origin._fields)), value.get("node")))
        most = max((differences(first, second) for first, _ in found for second, _ in found), default=0)
        return [f"{origin.function} on {node}" for origin, node in found if most], most > 1
