"""The ``DIR/leases`` file, which records the leases held by ``async with`` blocks in the running process.

A killed process cannot revoke its leases, so it records them here and the peer revokes them at its next startup. The
previous process must have exited by then, because the new process was able to lock the directory. Leases from
``grant_lease`` are not recorded, because the application keeps their ids and may want them to outlive the process.

The file is never synced, since killing a process does not lose data that it has already written. If the file is lost,
the leases simply expire, which is slower but safe. A process that chooses its own lease ids records the next few in
advance, so most locks need no I/O. The id of a lease that was never granted is as harmless as that of a revoked one.

The records must not be used while the process that wrote them is alive. The file therefore starts with a hash of the
lock file's device and inode and the host's boot id. A running process keeps the lock file open and locked, so its inode
cannot be reused. A process that locks the same inode during the same boot is thus the only one using the directory. In
a cloned directory, on another host or after a reboot, the hash differs and the records are ignored.

The records must not be used in a different cluster either, because different clusters use the same lease ids. For a
peer with its own directory, the hash includes the peer's incarnation, a random id that changes if the directory is
reinitialized. A worker gets a new incarnation at every startup, so the ``origin`` file identifies its cluster instead.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import socket
import struct
from collections.abc import Collection
from pathlib import Path
from typing import Final

from replikv.storage.ownership import write_file

__all__ = ["NAME", "LeaseNotes"]

NAME: Final = "leases"
ORIGIN_NAME: Final = "origin"
PRUNE_THRESHOLD: Final = 64
"""The minimum number of records that must accumulate before stale ones are pruned. A record is stale if its lease no
longer exists."""
_FINGERPRINT_BYTES: Final = 16
_LEASE: Final = struct.Struct(">Q")


class LeaseNotes:
    """The leases recorded by this process and by its predecessor. Use this only while the directory is locked.

    All methods except ``take`` and ``discard`` do blocking I/O, so they are called in a thread, one at a time. They
    never raise OSError. Records that cannot be written are skipped.
    """

    def __init__(self, directory: Path, incarnation: str) -> None:
        self._path = directory / NAME
        self.incarnation = incarnation
        self._fingerprint = _fingerprint(directory / "lock", incarnation)
        self.previous = self._read()
        """The leases that earlier processes held when they exited. These leases may still exist."""
        # _slots maps each lease to its slot in the file, and _free lists the slots that can be reused.
        self._slots = {lease: slot for slot, lease in enumerate(self.previous)}
        self._free: list[int] = []
        # The ids that were recorded in advance, and that no block holds yet.
        self._spare: set[int] = set()
        self._prune_at = 2 * len(self.previous) + PRUNE_THRESHOLD
        self._write()

    def claim(self, origin: str, *, trust_unnamed: bool) -> None:
        """Record which cluster the leases belong to. If the existing records belong to a different cluster, drop them.

        Files written by earlier releases do not identify their cluster. Their records are kept only if
        ``trust_unnamed`` is true.
        """
        path = self._path.with_name(ORIGIN_NAME)
        try:
            if origin and path.read_bytes() == origin.encode():
                return
            keep = False
        except OSError:
            keep = trust_unnamed
        if not keep:
            for lease in self.previous:
                self.discard(lease)
            self.previous = ()
            self._write()
        with contextlib.suppress(OSError):
            write_file(path, origin.encode())

    def pass_to(self, incarnation: str) -> None:
        """Keep the lease records valid after the peer rejoins its cluster with a new incarnation id."""
        self.incarnation = incarnation
        with contextlib.suppress(OSError):
            self._fingerprint = _fingerprint(self._path.with_name("lock"), incarnation)
        self._write()

    def add(self, lease: int, granted: Collection[int], ahead: int = 0) -> None:
        """Record a lease that an ``async with`` block now holds, and the next ``ahead`` ids for :meth:`take`.

        ``granted`` contains all of the cluster's leases, and those that this process is about to be granted.
        """
        if self.take(lease):
            return
        if ahead or len(self._slots) >= self._prune_at:
            self._discard_spare()
        if len(self._slots) >= self._prune_at:
            for noted in [noted for noted in list(self._slots) if noted not in granted]:
                self.discard(noted)
            self._prune_at = 2 * len(self._slots) + PRUNE_THRESHOLD
        following = range(lease + 1, lease + 1 + ahead)
        spare = [each for each in following if each not in self._slots and each not in granted]
        self._record([lease, *spare])
        self._spare.update(spare)

    def take(self, lease: int) -> bool:
        """Return whether a block's new lease was recorded in advance, without blocking. If not, call :meth:`add`."""
        try:
            self._spare.remove(lease)  # atomic, because another thread may be discarding the spare ids
        except KeyError:
            return False
        return True

    def _discard_spare(self) -> None:
        for lease in filter(self.take, self._spare.copy()):
            self.discard(lease)

    def _record(self, leases: list[int]) -> None:
        records = {}
        for lease in leases:
            slot = self._slots[lease] = self._free.pop() if self._free else next(self._new_slots)
            records[slot] = _LEASE.pack(lease)
        try:
            with self._path.open("r+b") as file:
                for slot in sorted(records):
                    if slot - 1 not in records:  # adjacent records share a system call
                        file.seek(_FINGERPRINT_BYTES + slot * _LEASE.size)
                    file.write(records[slot])
        except FileNotFoundError:
            self._write()
        except OSError:
            pass

    def discard(self, lease: int) -> None:
        """Forget a lease that no longer exists, without blocking.

        The id stays in the file until its slot is reused. This is harmless, because a block's lease id is never reused.
        """
        slot = self._slots.pop(lease, None)
        if slot is not None:
            self._free.append(slot)

    def close(self, running: Collection[int]) -> None:
        """Write the file one last time, when the peer stops.

        ``running`` contains the leases whose ``async with`` blocks are still running. Their records are dropped,
        because the process may keep running without the peer.
        """
        self._discard_spare()
        for lease in running:
            self.discard(lease)
        self._write()

    def _read(self) -> tuple[int, ...]:
        try:
            data = self._path.read_bytes()
        except OSError:
            return ()
        if data[:_FINGERPRINT_BYTES] != self._fingerprint:
            return ()
        whole = len(data) - len(data) % _LEASE.size
        leases = (lease for (lease,) in _LEASE.iter_unpack(data[_FINGERPRINT_BYTES:whole]) if lease)
        return tuple(dict.fromkeys(leases))

    def _write(self) -> None:
        """Rewrite the file with the currently recorded leases, or remove it if there are none."""
        leases = list(self._slots)
        self._slots = {lease: slot for slot, lease in enumerate(leases)}
        self._free, self._new_slots = [], itertools.count(len(leases))
        with contextlib.suppress(OSError):
            if leases:
                write_file(self._path, self._fingerprint + b"".join(map(_LEASE.pack, leases)))
            else:
                self._path.unlink()


def _fingerprint(lock: Path, incarnation: str) -> bytes:
    """Return a hash that changes if the lock file is replaced, the host reboots, or the directory is reinitialized."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text("utf-8")
    except OSError:
        boot = socket.gethostname()  # no boot id, but the host name reveals a directory copied to another host
    status = lock.stat()
    facts = f"{boot.strip()} {status.st_dev} {status.st_ino} {incarnation}"
    return hashlib.blake2b(facts.encode(), digest_size=_FINGERPRINT_BYTES).digest()
