"""The watchers of one process. They record their events and resume from their last revision when possible."""

import random
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import trio

from replikv.errors import ClusterClosedError, CompactedError
from replikv.machine.ranges import KeyRange
from replikv.store.change import Change
from replikv.store.store import Store
from replikv.store.watches.selection import Selection
from replikv.store.watches.watch import Watch, WatchOptions
from replikv.testing.chaos.clients import PAIRS
from replikv.testing.chaos.holders import HELD
from replikv.testing.chaos.records import JsonLinesFile
from replikv.testing.watch_validation import StreamRecorder, read_streams

__all__ = ["Watchers"]

WATCH_DURATION_MAX_S: Final = 2.0
"""The maximum duration of a single watch. Watches are kept short in order to exercise resumption."""


class Watchers:
    """The two watchers of a process. One watches all keys, and the other only the keys with the ``pair/`` prefix.

    Both restart their watches repeatedly. The all-keys watcher resumes from the revision that the node's previous
    process had reached when it was killed.

    Args:
        directory: the run's directory.
        node_id: the node that this process belongs to.
        start: the number of times that the node was started before this process.
    """

    def __init__(self, directory: Path, node_id: str, start: int, store: Store, rng: random.Random) -> None:
        self._directory = directory
        self._node_id = node_id
        self._start = start
        self._store = store
        self._rng = rng
        self._deletions = JsonLinesFile(directory / f"{node_id}.{start}.gone")
        self._progress = trio.lowlevel.ParkingLot()
        self.revision = 0
        """The revision up to which the all-keys watcher has received every change."""

    async def run(self) -> None:
        """Watch until cancelled, or until the cluster is closed."""
        with (self._directory / f"{self._node_id}.{self._start}.watches").open("a", encoding="utf-8") as file:
            async with trio.open_nursery() as nursery:
                name = f"{self._node_id}.{self._start}"
                everything = StreamRecorder(f"{name}/all", file)
                nursery.start_soon(self._watch, everything, "", self._bookmark(), self._record_change)
                nursery.start_soon(self._watch, StreamRecorder(f"{name}/pairs", file), PAIRS, 0, _ignore)

    async def wait_revision(self, revision: int) -> None:
        """Wait until the all-keys watcher has received every change up to this revision."""
        while self.revision < revision:
            await self._progress.park()

    def _bookmark(self) -> int:
        """Return the last revision that was fully received before this node's latest restart."""
        found = 0
        for start in range(self._start):
            path = self._directory / f"{self._node_id}.{start}.watches"
            for stream in read_streams(path) if path.exists() else ():
                if stream.whole:
                    # The last revision may be incomplete.
                    changes = [event.rev - 1 for event in stream.events if event.event == "change"]
                    marks = [event.rev for event in stream.events if event.event == "progress"]
                    found = max(found, *changes[-1:], *marks[-1:], 0)
        return found

    async def _watch(
        self,
        recorder: StreamRecorder,
        prefix: str,
        bookmark: int,
        note: Callable[[Change], None],
    ) -> None:
        """Watch repeatedly using ``since=``. After a CompactedError, restart from a snapshot of the current state."""
        options = WatchOptions(Selection(None, prefix, KeyRange(prefix=prefix), internal=True), progress=True)
        snapshot = False
        while True:
            given = None if snapshot else bookmark
            try:
                async with Watch(self._store._hub, options, given, snapshot) as changes:
                    begun = self._store.revision if given is None else given
                    recorder.begin(since=begun, prefix=prefix, snapshot=snapshot, internal=True)
                    with trio.move_on_after(self._rng.uniform(0.2, WATCH_DURATION_MAX_S)):
                        async for change in changes:
                            recorder.change(change)
                            bookmark = change.revision if change.kind == "progress" else change.revision - 1
                            note(change)
                recorder.end()
                snapshot = False
            except CompactedError as exc:
                recorder.end(exc)
                snapshot = True
            except ClusterClosedError:
                recorder.end()
                return

    def _record_change(self, change: Change) -> None:
        at = time.monotonic()
        if change.kind == "progress":
            self.revision = change.revision
        else:
            self.revision = change.revision - 1
            if change.kind != "put" and change.key.startswith(HELD):
                self._deletions.write({"key": change.key, "rev": change.revision, "at": at})
        self._progress.unpark_all()


def _ignore(_: Change) -> None:
    pass
