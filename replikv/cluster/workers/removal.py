"""Keeps a host's workers from undoing the removal of the host's peer.

A removed peer rejoins when it is restarted, but a takeover by another worker is not a restart. The worker that learns
of the removal therefore leaves a note, which stops two kinds of workers from running the peer: those that were already
running, and those that their servers start to replace them.

The note's first line is the incarnation that the peer has drawn for rejoining, so the note lapses once the peer has
rejoined. Each further line identifies a server. The file is not synced, because no server survives a reboot.
"""

import contextlib
from pathlib import Path
from typing import Final

from replikv.errors import RemovedError
from replikv.peer.system import SYSTEM
from replikv.process.servers.masters import master_id
from replikv.storage.meta import read_incarnation

__all__ = ["RemovalNote"]

NOTE_BYTES_MAX: Final = 1 << 16
"""The most that is read from a note, which is enough for a thousand servers."""


class RemovalNote:
    """One worker's view of the note. Create it as the worker starts, and call its methods while holding slot 0.

    The constructor and all methods block.
    """

    def __init__(self, data_dir: Path) -> None:
        self._files = SYSTEM.get().filesystem()
        self._data_dir = data_dir
        self._path = data_dir / "workers" / "0" / "removed"
        self._incarnation_at_start, _ = self._read()

    def check(self, node_id: str) -> None:
        """Raise RemovedError if the host's peer was removed while this worker or its server was running."""
        incarnation, masters = self._read()
        if incarnation is not None and (incarnation != self._incarnation_at_start or master_id() in masters):
            self.write()  # several servers can share a host, and the note may not list this one yet
            raise RemovedError(
                f"{node_id} was removed from the cluster, so its workers cannot run: stop the application on this host;"
                f" to add {node_id} again, start it afterwards with join= or members="
            )

    def write(self) -> None:
        """Record that the host's peer was removed while this worker's server was running."""
        with contextlib.suppress(OSError):  # a peer cannot rejoin without a writable disk either
            noted, masters = self._read()
            if noted is None and self._files.exists(self._path):
                self._files.unlink(self._path)
            if incarnation := read_incarnation(self._files, self._data_dir):
                lines = dict.fromkeys(filter(None, [incarnation, *masters, master_id()]))
                with contextlib.closing(self._files.open(self._path, create=True)) as file:
                    file.pwrite("".join(f"{line}\n" for line in lines).encode(), 0)

    def _read(self) -> tuple[str | None, list[str]]:
        """Return the note's incarnation and servers. The incarnation is None if the note is missing or has lapsed."""
        with contextlib.suppress(OSError):
            if self._files.exists(self._path):
                with contextlib.closing(self._files.open(self._path)) as file:
                    lines = file.pread(NOTE_BYTES_MAX, 0).decode(errors="replace").split()
                if lines and lines[0] == read_incarnation(self._files, self._data_dir):
                    return lines[0], lines[1:]
        return None, []
