"""Distributes the replica's changes to the watches in this process."""

import contextlib
from typing import TYPE_CHECKING, Final

import trio

from replikv.errors import ClusterClosedError, CompactedError, ConfigurationError, FutureRevisionError, UnavailableError
from replikv.machine import keyspace as mvcc
from replikv.machine.keyspace import Keyspace
from replikv.peer.replicator import Replicator
from replikv.store.watches.index import WatchGroup, WatchIndex
from replikv.store.watches.selection import Selection
from replikv.store.watches.watch import Watch, WatchOptions

if TYPE_CHECKING:
    from replikv.store.watches.subscriptions import Subscription

__all__ = ["WatchHub"]

SPARE_STEPS: Final = 256
"""The number of changes that readers may take without yielding to other tasks (about 2 ms of work).

All readers share this budget. It is reset whenever the hub distributes new changes.
"""


class WatchHub:
    """Delivers applied changes to the live watches, which are those that have caught up with the history.

    Changes are distributed in a single pass (a *sweep*) once per driver iteration.

    The cost of a change depends on the number of watches that match it, not on the total number of watches (see
    ``store/watches/index.py``). Watches on the same keys share one list of changes.
    """

    def __init__(self, replicator: Replicator, *, runs_callbacks: bool = True) -> None:
        self._replicator = replicator
        self.runs_callbacks = runs_callbacks
        """False if a subscription must end without ever calling its callback."""
        self._watches_max = replicator.settings.watches_max
        self.progress_interval_s = replicator.settings.watch_progress_interval_s
        self.check_thread = replicator.check_thread
        self.call_soon = replicator.call_soon
        self._closed = False
        self._open = 0
        """The number of open watches, including those that are still catching up."""
        self._live = WatchIndex()
        self._pin: mvcc.Pin | None = None
        """Prevents compaction of the changes that the live watches have not received yet.

        It pins the last revision that was distributed. It is None if and only if there are no live watches.
        """
        self._keyspace: Keyspace | None = None
        """The keyspace that ``_pin`` refers to. The replica switches to a new keyspace when it installs a snapshot."""
        self.spare_steps = 0
        """How many more changes readers may take without yielding to other tasks. Reset when new changes arrive."""
        self.relayed: dict[object, tuple[Selection, int]] = {}
        """The open subscriptions of asyncio and threaded code, oldest first: their keys and initial ``fork_count``."""
        self.subscriptions: dict[Subscription, None] = {}
        """The application's open subscriptions. Once the peer has stopped, these are the ones that it interrupted."""
        replicator.add_listener(self._publish)

    @property
    def keyspace(self) -> Keyspace:
        """The replica's current keyspace."""
        return self._replicator.replica.keyspace

    @property
    def watches(self) -> int:
        """The number of open watches."""
        return self._open

    @property
    def published(self) -> int:
        """The revision up to which the live watches have received all changes. Requires at least one live watch."""
        assert self._pin is not None
        return self._pin.revision

    def check_open(self) -> None:
        """Raise ClusterClosedError unless the cluster is open."""
        if self._closed:
            raise _closed_error()
        self._replicator.check_open()

    @trio.lowlevel.enable_ki_protection
    def open(self, options: WatchOptions, *, since: int | None = None, snapshot: bool = False) -> Watch:
        """Open a watch for changes after ``since``, which defaults to the latest revision. The caller must close it.

        If ``since`` is older than the retained history, the first iteration raises CompactedError. Raises
        ConfigurationError if ``settings.watches_max`` watches are already open.
        """
        watch = Watch(self, options, since, snapshot)
        watch._start()
        return watch

    async def reach_bookmark(self, since: int | None) -> None:
        """Like :meth:`reach`, but keep trying while there is no leader."""
        while True:
            with contextlib.suppress(UnavailableError):
                return await self.reach(since or 0)

    async def reach(self, revision: int) -> None:
        """Wait until this replica has reached a revision. May raise FutureRevisionError or UnavailableError."""
        self.check_thread()
        self._replicator.check_open()
        if revision <= self.keyspace.revision:
            await trio.lowlevel.checkpoint()
            return
        await self._replicator.barrier()
        newest = self.keyspace.revision
        if revision > newest:
            raise FutureRevisionError(f"revision {revision} is in the future; the latest revision is {newest}", newest)

    def check_retained(self, since: int | None) -> None:
        """Raise CompactedError if the changes after a revision have left the history."""
        self._replicator.check_open()
        floor = self.keyspace.floor
        if since is not None and since < floor:
            raise CompactedError(
                f"the changes since revision {since} are no longer retained, because the history starts at revision"
                f" {floor}; read the current state instead, for example with snapshot=True",
                floor,
            )

    def watch_opened(self) -> None:
        """Count a new watch, or raise ConfigurationError if there are too many."""
        if self._open >= self._watches_max:
            raise ConfigurationError(
                f"this process has {self._open} watches and subscriptions open, and watches_max allows"
                f" {self._watches_max}: close some, watch a prefix instead of many keys, or raise watches_max"
            )
        self._open += 1

    @trio.lowlevel.enable_ki_protection
    def watch_closed(self) -> None:
        """Record that a watch was closed."""
        self._open -= 1

    def close(self) -> None:
        """Fail every watch with ClusterClosedError. Readers receive any buffered changes first."""
        self._closed = True
        self._replicator.remove_listener(self._publish)
        for watch in list(self._live):
            watch._end(_closed_error())

    @trio.lowlevel.enable_ki_protection
    def add(self, watch: Watch, selection: Selection) -> None:
        """Make a watch live, so that it receives all changes from now on."""
        if self._pin is None:
            self._keyspace = self.keyspace
            self._pin = self._keyspace.pin()
        self._live.add(watch, selection)

    @trio.lowlevel.enable_ki_protection
    def remove(self, watch: Watch, selection: Selection) -> None:
        """Stop delivering changes to a watch."""
        self._live.remove(watch, selection)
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
        # The matching changes for each watch group. They are not stored on the groups, because there may be ten
        # thousand groups, and the garbage collector would traverse each group's last batch.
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
        after = done.revision
        self.spare_steps = SPARE_STEPS
        for group, batch in batches.items():
            for watch in list(group):  # iterate over a copy, because a watch that falls behind leaves the group
                watch._offer(after, batch)
        done.release()

    def _follow(self, keyspace: Keyspace) -> bool:
        """Switch to the keyspace of a newly installed snapshot, and return whether any live watches remain.

        The snapshot includes the retained history. A watch that needs older changes fails with CompactedError.
        """
        assert self._pin is not None
        assert self._keyspace is not None
        published = self._pin.revision
        if published < keyspace.floor:
            for watch in list(self._live):
                watch._end_if_behind(keyspace.floor, self._keyspace, published)
            if not self._live:
                return False
        self._keyspace = keyspace
        self._pin = keyspace.pin(max(published, keyspace.floor))
        return True


def _closed_error() -> ClusterClosedError:
    return ClusterClosedError("the cluster was closed: this watch will receive no more changes")
