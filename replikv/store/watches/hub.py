"""Distributes the changes of the replica to the watches of the process."""

from __future__ import annotations

from typing import Final

import trio

from replikv.errors import ClusterClosedError, CompactedError, ConfigurationError
from replikv.machine import keyspace as mvcc
from replikv.machine.keyspace import Keyspace
from replikv.store.replicator import Replicator
from replikv.store.watches.index import WatchGroup, WatchIndex
from replikv.store.watches.watch import Watch, WatchOptions

__all__ = ["WatchHub"]

SPARE_STEPS: Final = 256
"""Steps without a pause that the readers of all watches together may take after each sweep: some 2 ms."""


class WatchHub:
    """Gives the changes that the replica has applied to the live watches, in one sweep per turn of the driver.

    The time for a change depends on the watches that match it, and not on their total number
    (``store/watches/index.py``). Watches of the same keys share one list of changes.
    """

    def __init__(self, replicator: Replicator) -> None:
        self._replicator = replicator
        self._watches_max = replicator.settings.watches_max
        self.progress_interval_s = replicator.settings.watch_progress_interval_s
        self.check_thread = replicator.check_thread
        self._closed = False
        self._open = 0
        """Watches that are not closed, live or not."""
        self._live = WatchIndex()
        self._pin: mvcc.Pin | None = None
        """Pins the revision up to which the live watches have all changes: a command of the next sweep may compact the
        changes before they are distributed. None exactly while there are no live watches."""
        self._keyspace: Keyspace | None = None
        """The keyspace of the pin. An installed snapshot replaces the keyspace of the replica."""
        self.spare_steps = 0
        """Steps without a pause that are left for readers until the next sweep."""
        replicator.add_listener(self._publish)

    @property
    def keyspace(self) -> Keyspace:
        """The present keyspace of the replica."""
        return self._replicator.replica.keyspace

    @property
    def watches(self) -> int:
        """How many watches are open."""
        return self._open

    @property
    def published(self) -> int:
        """The revision up to which the live watches have all changes. There must be a live watch."""
        assert self._pin is not None
        return self._pin.revision

    def check_open(self) -> None:
        """Raise ClusterClosedError unless the cluster is open."""
        if self._closed:
            raise _closed_error()
        self._replicator.check_open()

    @trio.lowlevel.enable_ki_protection
    def open(self, options: WatchOptions, *, since: int | None = None, snapshot: bool = False) -> Watch:
        """Open a watch of the changes after ``since``, by default after the newest revision. The caller closes it.

        If ``since`` is below the retained history, the first step of the watch raises CompactedError. Raises
        ConfigurationError when ``settings.watches_max`` watches are open.
        """
        if self._open >= self._watches_max:
            raise ConfigurationError(
                f"this process has {self._open} watches and subscriptions open, and watches_max allows"
                f" {self._watches_max}: leave some, watch a prefix instead of many keys, or raise watches_max"
            )
        keyspace = self.keyspace
        watch = Watch(self, options, keyspace.revision if since is None else since)
        self._open += 1
        selection = options.selection
        wanted = snapshot and (selection.kinds is None or "put" in selection.kinds)
        state = keyspace.scan(selection.keys) if wanted else iter(()) if snapshot else None
        watch._start(state)
        return watch

    @trio.lowlevel.enable_ki_protection
    def watch_closed(self) -> None:
        """Record that a watch was closed."""
        self._open -= 1

    def close(self) -> None:
        """End every watch with ClusterClosedError. Readers get the waiting changes first."""
        self._closed = True
        self._replicator.remove_listener(self._publish)
        for watch in list(self._live):
            watch._end(_closed_error())

    @trio.lowlevel.enable_ki_protection
    def add(self, watch: Watch) -> None:
        """Make a watch live: it gets all changes from now on."""
        if self._pin is None:
            self._keyspace = self.keyspace
            self._pin = self._keyspace.pin()
        self._live.add(watch)

    @trio.lowlevel.enable_ki_protection
    def remove(self, watch: Watch) -> None:
        """Give the watch no more changes."""
        self._live.remove(watch)
        if not self._live and self._pin is not None:
            self._pin.release()
            self._pin = self._keyspace = None

    def _publish(self) -> None:
        if self._pin is None:
            return
        keyspace = self.keyspace
        if keyspace is not self._keyspace and not self._follow(keyspace):
            return
        if keyspace.revision == self._pin.revision:
            return
        # The matching changes of each audience. They are not stored in the audiences: there may be ten thousand of
        # those, and the garbage collector would traverse the last changes of each.
        batches: dict[WatchGroup, list[mvcc.Change]] = {}
        groups_of = self._live.groups_of
        for _, changes in keyspace.changes_pinned(self._pin, keyspace.revision):
            for change in changes:
                for group in groups_of(change[0]):
                    batch = batches.get(group)
                    if batch is None:
                        batches[group] = [change]
                    else:
                        batch.append(change)
        done, self._pin = self._pin, keyspace.pin()
        done.release()
        after = done.revision
        self.spare_steps = SPARE_STEPS
        for group, batch in batches.items():
            for watch in list(group):  # a copy, since a watch that lags is removed
                watch._offer(after, batch)

    def _follow(self, keyspace: Keyspace) -> bool:
        """Continue after a snapshot was installed. Returns whether a live watch is left.

        The snapshot has the retained history. A watch that needs older changes ends with CompactedError.
        """
        assert self._pin is not None
        published = self._pin.revision
        if published < keyspace.floor:
            for watch in list(self._live):
                if watch._position < keyspace.floor:
                    watch._end(
                        CompactedError(
                            f"this replica was replaced by a snapshot whose history begins at {keyspace.floor}; the"
                            f" watch of {watch._selection} has all changes up to {published}: read the present state",
                            keyspace.floor,
                        )
                    )
            if not self._live:
                return False
        self._keyspace = keyspace
        self._pin = keyspace.pin(max(published, keyspace.floor))
        return True


def _closed_error() -> ClusterClosedError:
    return ClusterClosedError("the cluster was closed: there are no more changes to watch from here")
