"""The ``DIR/leases`` file, which records the leases held by ``async with`` blocks in the running process.

A killed process cannot revoke its leases, so it records them here and the peer revokes them at its next startup. The
previous process must have exited by then, because the new process was able to lock the directory. Leases from
``grant_lease`` are not recorded, because the application keeps their ids and may want them to outlive the process.

The file is never synced, since killing a process does not lose data that it has already written. If the file is lost,
the leases simply expire, which is slower but safe.

Invariant: an id is recorded only for a block that holds it. Revoking any other lease would delete keys that are meant
to outlive the process. Format 1 does not guarantee this for ids that a peer chose, because 0.4.0 records those in
advance and also uses them for keys with a TTL. Such records are therefore ignored.

The records must not be used while the process that wrote them is alive. The file therefore starts with a hash of the
lock file's device and inode and the host's boot id. A running process keeps the lock file open and locked, so its inode
cannot be reused. A process that locks the same inode during the same boot is thus the only one using the directory. In
a cloned directory, on another host or after a reboot, the hash differs and the records are ignored.

The records must not be used in a different cluster either, because different clusters use the same lease ids. For a
peer with its own directory, the hash includes the peer's incarnation, a random id that changes if the directory is
reinitialized. A worker gets a new incarnation at every startup, so the ``origin`` file identifies its cluster instead.
"""

import contextlib
import hashlib
import itertools
import socket
import struct
from collections.abc import Collection
from pathlib import Path
from typing import Final

from replikv.errors import StorageError
from replikv.storage.ownership import write_file

__all__ = ["NAME", "LeaseNotes", "NoteFiles"]

NAME: Final = "leases"
ORIGIN_NAME: Final = "origin"
PRUNE_THRESHOLD: Final = 64
"""The minimum number of records that must accumulate before stale ones are pruned. A record is stale if its lease no
longer exists."""
_FINGERPRINT_BYTES: Final = 16
_LEASE: Final = struct.Struct(">Q")
_FORMAT_2: Final = _LEASE.pack(0)
"""Follows the hash in format 2. Earlier releases skip it as an unused slot, and drop it before they record anything."""
_HEADER_BYTES: Final = _FINGERPRINT_BYTES + len(_FORMAT_2)
_FIRST_CHOSEN_ID: Final = 1 << 52
"""The lowest id that the writers of format 1 choose themselves."""


class NoteFiles:
    """The system calls that :class:`LeaseNotes` makes, which the simulator replaces. Each may raise OSError."""

    def read(self, path: Path) -> bytes:
        """Return a file's content."""
        return path.read_bytes()

    def write(self, path: Path, data: bytes) -> None:
        """Create a file, or replace its content."""
        write_file(path, data)

    def write_at(self, path: Path, offset: int, data: bytes) -> None:
        """Overwrite or extend part of an existing file."""
        with path.open("r+b") as file:
            file.seek(offset)
            file.write(data)

    def remove(self, path: Path) -> None:
        """Delete a file."""
        path.unlink()

    def identify(self, path: Path) -> str:
        """Return a string that changes if the file is replaced or copied, or the host reboots."""
        try:
            boot = Path("/proc/sys/kernel/random/boot_id").read_text("utf-8")
        except OSError:
            boot = socket.gethostname()  # no boot id, but the host name reveals a directory copied to another host
        status = path.stat()
        return f"{boot.strip()} {status.st_dev} {status.st_ino}"


class LeaseNotes:
    """The leases recorded by this process and by its predecessor. Use this only while the directory is locked.

    All methods except ``discard`` do blocking I/O, so they are called in a thread, one at a time. Only
    ``erase`` can raise an error. Records that cannot be written are skipped.
    """

    def __init__(self, directory: Path, incarnation: str, files: NoteFiles | None = None) -> None:
        self._files = files or NoteFiles()
        self._path = directory / NAME
        self.incarnation = incarnation
        self._fingerprint = self._compute_fingerprint()
        self.previous = self._read()
        """The leases that earlier processes held when they exited. These leases may still exist."""
        # _slots maps each lease to its slot in the file, and _free lists the slots that can be reused.
        self._slots = {lease: slot for slot, lease in enumerate(self.previous)}
        self._free: list[int] = []
        self._prune_at = 2 * len(self.previous) + PRUNE_THRESHOLD
        self.may_have_records = True
        """False if the file is known not to exist, in which case :meth:`close` has nothing to do."""
        self._write()

    def claim(self, origin: str, *, trust_unnamed: bool) -> None:
        """Record which cluster the leases belong to. If the existing records belong to a different cluster, drop them.

        Files written by earlier releases do not identify their cluster. Their records are kept only if
        ``trust_unnamed`` is true.
        """
        path = self._path.with_name(ORIGIN_NAME)
        try:
            if origin and self._files.read(path) == origin.encode():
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
            self._files.write(path, origin.encode())

    def pass_to(self, incarnation: str) -> None:
        """Keep the lease records valid after the peer rejoins its cluster with a new incarnation id."""
        self.incarnation = incarnation
        with contextlib.suppress(OSError):
            self._fingerprint = self._compute_fingerprint()
        self._write()

    def add(self, lease: int, granted: Collection[int]) -> None:
        """Record a lease that an ``async with`` block now holds.

        ``granted`` contains all of the cluster's leases, and those that this process is about to be granted.
        """
        self.may_have_records = True
        if len(self._slots) >= self._prune_at:
            for noted in [noted for noted in list(self._slots) if noted not in granted]:
                self.discard(noted)
            self._prune_at = 2 * len(self._slots) + PRUNE_THRESHOLD
        slot = self._slots[lease] = self._free.pop() if self._free else next(self._new_slots)
        try:
            self._files.write_at(self._path, _HEADER_BYTES + slot * _LEASE.size, _LEASE.pack(lease))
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

    def erase(self, lease: int) -> None:
        """Remove a lease from the file, because it has to outlive this process. Raises StorageError."""
        if (slot := self._slots.get(lease)) is None:
            return
        try:
            try:
                self._files.write_at(self._path, _HEADER_BYTES + slot * _LEASE.size, _LEASE.pack(0))
            except OSError:  # a full disk may refuse even an overwrite; the other leases can do without their records
                self._files.remove(self._path)
        except FileNotFoundError:
            pass
        except OSError as exc:
            raise StorageError(f"cannot update {self._path} ({exc.strerror}); check the disk") from exc
        self.discard(lease)

    def close(self, running: Collection[int]) -> None:
        """Write the file one last time, when the peer stops.

        ``running`` contains the leases whose ``async with`` blocks are still running. Their records are dropped,
        because the process may keep running without the peer.
        """
        for lease in running:
            self.discard(lease)
        self._write()

    def _read(self) -> tuple[int, ...]:
        try:
            data = self._files.read(self._path)
        except OSError:
            return ()
        if data[:_FINGERPRINT_BYTES] != self._fingerprint:
            return ()
        whole = len(data) - len(data) % _LEASE.size
        leases = (lease for (lease,) in _LEASE.iter_unpack(data[_FINGERPRINT_BYTES:whole]) if lease)
        if not data.startswith(_FORMAT_2, _FINGERPRINT_BYTES):
            leases = (lease for lease in leases if lease < _FIRST_CHOSEN_ID)
        return tuple(dict.fromkeys(leases))

    def _write(self) -> None:
        """Rewrite the file with the currently recorded leases, or remove it if there are none."""
        leases = list(self._slots)
        self._slots = {lease: slot for slot, lease in enumerate(leases)}
        self._free, self._new_slots = [], itertools.count(len(leases))
        with contextlib.suppress(OSError):
            if leases:
                self._files.write(self._path, self._fingerprint + _FORMAT_2 + b"".join(map(_LEASE.pack, leases)))
            else:
                with contextlib.suppress(FileNotFoundError):
                    self._files.remove(self._path)
                self.may_have_records = False

    def _compute_fingerprint(self) -> bytes:
        facts = f"{self._files.identify(self._path.with_name('lock'))} {self.incarnation}"
        return hashlib.blake2b(facts.encode(), digest_size=_FINGERPRINT_BYTES).digest()
