"""Simulated watchers, which use the real watch API with random options."""

from typing import Any, Final

import trio

from replikv.errors import CompactedError, LaggedError
from replikv.machine.keyspace import Changes
from replikv.machine.record import Record, value_of
from replikv.machine.values import decode_value
from replikv.store.change import Change
from replikv.store.watches.selection import kind_of
from replikv.store.watches.watch import Watch
from replikv.testing.simulator.actors import Actor
from replikv.testing.simulator.host import Site
from replikv.testing.simulator.process import Process
from replikv.testing.watch_validation import ChangeHistory, HistoryChange, StreamEvent, WatchStream

__all__ = ["Watcher", "history_of"]

_KEY_FILTERS: Final[tuple[dict[str, Any], ...]] = (
    {},
    {},
    {"prefix": "r"},
    {"prefix": "l"},
    {"key": "r0"},
    {"key": "k0"},
    {"start": "k", "stop": "n1"},
    {"prefix": "n", "start": "n1"},
)
_KINDS: Final = (None, None, None, ("put",), ("delete", "expire"), ("expire",))


class Watcher(Actor):
    """A client that opens a series of watches, each resuming where the last one stopped, and records their events."""

    def __init__(self, site: Site, name: str) -> None:
        super().__init__(site, name)
        random = self.random
        self._key_filter = random.choice(_KEY_FILTERS)
        self._kinds = random.choice(_KINDS)
        self._previous = random.random() < 0.8
        self._progress = random.random() < 0.5
        self._buffer = self.world.options.watch_buffer
        self._slow = random.choice((0.0, 0.0, 0.1, 0.4))
        self._bookmark: int | None = None
        """The revision up to which all events have been received.

        This is None at the start, and is reset to None after a CompactedError.
        """
        self._process: Process | None = None
        self._watch: Watch | None = None
        self._stream: WatchStream | None = None

    async def work(self, process: Process) -> None:
        """See :meth:`Actor.work`."""
        snapshot = self._bookmark is None and self.random.random() < 0.5
        arguments = {"prefix": "", "key": None, "start": None, "stop": None, **self._key_filter}
        arguments |= {"kinds": self._kinds, "previous": self._previous, "snapshot": snapshot}
        store, replays = process.cluster.store, len(self.oracle.streams) % 2
        try:
            async with store.watch(
                **arguments, progress=self._progress, since=self._bookmark, buffer=None if replays else self._buffer
            ) as watch:
                watch._capacity = self._buffer  # the default is too large to overflow in a short run
                self._process, self._watch = process, watch
                await self._read(process, watch, arguments)
        except CompactedError:  # raised while opening the watch
            self.world.counts["watches compacted"] += 1
            self._bookmark = None
        finally:
            self._process = None

    async def _read(self, process: Process, watch: Watch, arguments: dict[str, Any]) -> None:
        world, random = self.world, self.random
        stream = self._stream = WatchStream(
            watcher=self.name,
            stream=len(self.oracle.streams) + 1,
            since=watch._position,
            **arguments,
        )
        self.oracle.streams.append(stream)
        world.log(f"{self.name} watches at {process.name} from {stream.since} on")
        if not stream.snapshot:
            self._bookmark = stream.since
        try:
            async for change in watch:
                if process.exited or self.oracle.closed:
                    return
                self._record_event(stream, change)
                if random.random() < self._slow:
                    await trio.sleep(random.expovariate(2.0))
                elif random.random() < 0.002:
                    return
        except LaggedError as exc:
            world.counts["watches lagged"] += 1
            stream.events.append(StreamEvent(event="lagged", rev=exc.revision))
            self._bookmark = exc.revision
        except CompactedError as exc:
            world.counts["watches compacted"] += 1
            stream.events.append(StreamEvent(event="compacted", rev=exc.revision))
            self._bookmark = None

    def _record_event(self, stream: WatchStream, change: Change) -> None:
        revision = change.revision
        if change.kind == "progress":
            self.world.counts["progress notifications"] += 1
            stream.events.append(StreamEvent(event="progress", rev=revision))
            self._bookmark = revision
            return
        self.world.counts["changes watched"] += 1
        stream.events.append(
            StreamEvent(
                event="change",
                rev=revision,
                kind=change.kind,
                key=change.key,
                value=change.value,
                previous=change.previous,
                created=change.created,
            )
        )
        if revision > stream.since:
            self._bookmark = revision - 1  # more changes may follow in the same revision

    def finish(self) -> WatchStream | None:
        """Return the current watch's stream if the watch is waiting for more changes, and None otherwise.

        At the end of a run, a waiting watch has received everything that its process has published. A final progress
        event is appended to the stream to record this.
        """
        process, watch, stream = self._process, self._watch, self._stream
        if process is None or watch is None or stream is None or not watch._sleepers or watch._ready:
            return None
        self.world.counts["watchers up to date"] += 1
        mark = StreamEvent(event="progress", rev=max(process.node.replica.keyspace.revision, watch._position))
        return WatchStream(
            **{name: getattr(stream, name) for name in stream.__slots__ if name != "events"},
            events=[*stream.events, mark],
        )


def history_of(changes: dict[int, Changes | None]) -> ChangeHistory:
    """Return the changes that all replicas agree on, in the form of watch events."""
    return ChangeHistory(
        HistoryChange(
            revision,
            key,
            kind_of(record),
            _decode(record),
            None if previous is None else _decode(previous),
            kind_of(record) == "put" and previous is None,
        )
        for revision, changed in changes.items()
        for key, record, previous in changed or ()
    )


def _decode(record: Record) -> Any:
    value = value_of(record)
    return decode_value(value) if value else None
