"""``DIR/leases``: the ids of the leases that ``async with`` blocks of the running process hold.

A killed process cannot revoke its leases. So it notes them here, and the peer revokes them at its next start. By then
the former process has ended, because the new one could lock the directory. Leases of ``grant_lease`` are not noted: the
application keeps their ids, and may want them to outlive the process.

The file is never synced: a killed process loses nothing that it has written. If notes are lost, the leases expire by
themselves; that takes longer, but is safe.

Notes must not be used while the process that wrote them lives. So the file begins with a hash over the device and inode
of the lock file, and the boot id of the machine. A running process keeps the lock file open and locked, and no other
file gets its inode. So a process that holds the lock on the same inode, since the same boot, is the only one. In a copy
of the directory, on another machine and after a reboot, the hash differs, and the notes are ignored.

Nor must notes be used in another cluster, which grants the same ids again. For a peer with its own directory, the hash
includes the incarnation. A worker gets a new incarnation at each start, so the file ``origin`` names the cluster.
"""

from __future__ import annotations

import contextlib
import hashlib
import platform
import struct
from collections.abc import Collection
from pathlib import Path
from typing import Final

__all__ = ["NAME", "LeaseNotes"]

NAME: Final = "leases"
ORIGIN_NAME: Final = "origin"
PRUNE_THRESHOLD: Final = 64
"""How many leases are added before the notes are searched for leases that no longer exist."""
_FINGERPRINT_BYTES: Final = 16
_LEASE: Final = struct.Struct(">Q")


class LeaseNotes:
    """The notes of this process, and those that the former one left. Use it only while the directory is locked.

    All methods but ``discard`` block, so they run in a thread, one at a time. They never raise OSError: notes that
    cannot be written are skipped.
    """

    def __init__(self, directory: Path, incarnation: str) -> None:
        self._path = directory / NAME
        self.incarnation = incarnation
        self._fingerprint = _fingerprint(directory / "lock", incarnation)
        self.previous = self._read()
        """The leases that former processes held when they ended. They may still exist."""
        # Lease -> its place in the file; and the places that can be used again.
        self._slots = {lease: slot for slot, lease in enumerate(self.previous)}
        self._free: list[int] = []
        self._prune_at = 2 * len(self.previous) + PRUNE_THRESHOLD
        self._write()

    def claim(self, origin: str, *, trust_unnamed: bool) -> None:
        """Record which cluster the notes belong to from now on, and drop former ones that belong to another.

        ``trust_unnamed``: whether to keep the notes of an earlier version, which did not name the cluster.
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
            path.write_bytes(origin.encode())

    def pass_to(self, incarnation: str) -> None:
        """Keep the notes for the new incarnation of a peer that has rejoined its cluster."""
        self.incarnation = incarnation
        with contextlib.suppress(OSError):
            self._fingerprint = _fingerprint(self._path.with_name("lock"), incarnation)
        self._write()

    def add(self, lease: int, granted: Collection[int]) -> None:
        """Note a lease that a block holds from now on. ``granted`` are all leases of the cluster."""
        if len(self._slots) >= self._prune_at:
            for noted in [noted for noted in list(self._slots) if noted not in granted]:
                self.discard(noted)
            self._prune_at = 2 * len(self._slots) + PRUNE_THRESHOLD
        slot = self._slots[lease] = self._free.pop() if self._free else len(self._slots)
        try:
            with self._path.open("r+b") as file:
                file.seek(_FINGERPRINT_BYTES + slot * _LEASE.size)
                file.write(_LEASE.pack(lease))
        except FileNotFoundError:
            self._write()
        except OSError:
            pass

    def discard(self, lease: int) -> None:
        """Drop the note of a lease that no longer exists. Does not block: the file keeps the id until its place is used
        again, which is harmless, because the cluster never grants an id twice.
        """
        slot = self._slots.pop(lease, None)
        if slot is not None:
            self._free.append(slot)

    def close(self, running: Collection[int]) -> None:
        """Write the file for the last time, when the peer stops. ``running`` are leases whose blocks still run: their
        notes are dropped, because the process may go on without the peer.
        """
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
        """Write a new file with the leases that are noted now, or remove the file if there are none."""
        leases = list(self._slots)
        self._slots = {lease: slot for slot, lease in enumerate(leases)}
        self._free = []
        with contextlib.suppress(OSError):
            if leases:
                self._path.write_bytes(self._fingerprint + b"".join(map(_LEASE.pack, leases)))
            else:
                self._path.unlink()


def _fingerprint(lock: Path, incarnation: str) -> bytes:
    """A hash that changes with the lock file, with each boot, and when the directory is cleared and used again."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text("ascii")
    except OSError:
        boot = platform.node()  # systems without a boot id: at least a copy on another machine is recognized
    status = lock.stat()
    facts = f"{boot.strip()} {status.st_dev} {status.st_ino} {incarnation}"
    return hashlib.blake2b(facts.encode(), digest_size=_FINGERPRINT_BYTES).digest()
