"""Decides which process owns a job.

Each process that can run a job has a key under the job's ``candidates`` prefix. All keys of one Schedule share a lease,
so an idle job causes no traffic. The owner is chosen by rendezvous hashing (Thaler & Ravishankar 1998), which spreads
the jobs evenly, and moves only a process's own share when that process joins or leaves.

The last part of a key is ``LEASE.FUNCTION.CODE``, in hexadecimal. The two checksums identify the job's function, and
are empty if the job has an explicit name. The value is a dict with the node ID and the function's name.

Earlier releases elect the owner with ``cluster.leading()`` under the same prefix, and their keys end with just
``LEASE``. While any such key exists, every process follows their rule, which is that the oldest key wins.
"""

from __future__ import annotations

import hashlib
import zlib

from replikv import Compare, Delete, Lease, Put, Store
from replikv.recipes.jobs.job import Job
from replikv.recipes.jobs.origins import is_same_function

__all__ = ["Candidates"]


class Candidates:
    """The candidates for one job in the local replica, as seen by the holder of ``lease``. Valid until an ``await``."""

    def __init__(self, store: Store, job: Job, lease: Lease) -> None:
        self._store = store
        self._job = job
        self._lease = lease
        self._prefix = prefix = job.keys.candidates
        self._labels = [key.removeprefix(prefix) for key in store.keys(prefix)]
        origin = job.origin
        checksums = "." if origin is None else f"{zlib.crc32(origin.function.encode()):x}.{origin.code:x}"
        self._own = f"{lease.id:016x}.{checksums}"

    def corrections(self, node_id: str, *, is_available: bool) -> list[Put | Delete]:
        """Return the writes that add or remove this process as a candidate, if any are needed."""
        held = {label for label in self._labels if label.startswith(f"{self._lease.id:016x}.")}
        wanted = {self._own} if is_available else set()
        value = {"node": node_id, "function": self._job.origin.function if self._job.origin else ""}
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

    def _weight(self, label: str) -> bytes:
        return hashlib.blake2b(f"{self._prefix}{label.partition('.')[0]}".encode(), digest_size=8).digest()

    def functions(self) -> tuple[list[str], bool]:
        """Describe the distinct functions that gave this job their name, and return whether their names differ.

        The list is empty if there is only one. Functions that differ only in their code may be two versions of one.
        """
        labels = {label.partition(".")[2]: label for label in self._labels if label.partition(".")[2].strip(".")}
        if len(labels) < 2:
            return [], False
        values = [self._store[self._prefix + label] for _, label in sorted(labels.items())]
        found = [(str(value.get("function")), value.get("node")) for value in values if isinstance(value, dict)]
        names_differ = not all(is_same_function(found[0][0], function) for function, _ in found)
        if not names_differ and len({checksums.partition(".")[2] for checksums in labels}) == 1:
            return [], False
        return [f"{function} on {node}" for function, node in found], names_differ
