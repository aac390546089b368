"""Classes and a JSON Lines format for watch streams. A stream is the recorded sequence of events from one watch."""

import dataclasses
import json
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final, Literal, TextIO, get_args

from replikv.errors import CompactedError, LaggedError
from replikv.machine.reserved_keys import RESERVED_PREFIX
from replikv.store.change import Change

__all__ = ["EventKind", "StreamEvent", "StreamRecorder", "WatchStream", "read_streams", "write_streams"]

type EventKind = Literal["change", "progress", "compacted", "lagged", "end"]
"""The kinds of events that can follow ``begin`` in a stream."""

_EVENTS: Final = frozenset(get_args(EventKind.__value__))
_CHANGES: Final = frozenset({"put", "delete", "expire"})


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class StreamEvent:
    """A single event in a watch stream."""

    event: EventKind
    rev: int = 0
    """A revision whose meaning depends on the event. For a change, it is the revision of the change. For ``progress``,
    the watch has delivered everything up to and including this revision. For ``lagged``, it is the LaggedError's
    ``revision``, from which the next stream resumes. For ``compacted``, it is where the retained history starts."""
    kind: str | None = None
    """The kind of change: "put", "delete" or "expire"."""
    key: str | None = None
    value: Any = None
    """The value written by a put, as plain JSON."""
    previous: Any = None
    """The key's previous value, or None if it had none or the watch does not report previous values."""
    created: bool = False
    """Whether the put created the key."""

    def __post_init__(self) -> None:
        if self.event not in _EVENTS:
            raise ValueError(f"event must be one of {', '.join(sorted(_EVENTS))}, not {self.event!r}")
        if self.event == "change" and (self.kind not in _CHANGES or not isinstance(self.key, str)):
            raise ValueError(f"invalid change: kind {self.kind!r}, key {self.key!r}")
        if isinstance(self.rev, bool) or not isinstance(self.rev, int):
            raise TypeError(f"rev must be an int, not {self.rev!r:.100}")

    def __str__(self) -> str:
        if self.event != "change":
            return f"{self.event} at {self.rev}"
        value = f" {self.value!r:.60}" if self.kind == "put" else ""
        return f"{self.kind} {self.key!r}{value} at {self.rev}"


@dataclasses.dataclass(slots=True, kw_only=True)
class WatchStream:
    """The options and recorded events of one watch."""

    watcher: str
    """The watcher's name. A watcher may have several consecutive streams."""
    stream: int = 1
    """The stream's sequence number within its watcher."""
    since: int = 0
    """The revision after which the watch delivers changes. It is the ``since=`` argument if one was given, and
    otherwise the replica's revision (``store.revision``) on entering the ``async with`` block. If ``snapshot`` is set,
    it is the snapshot's revision."""
    key: str | None = None
    prefix: str = ""
    start: str | None = None
    stop: str | None = None
    kinds: tuple[str, ...] | None = None
    """The kinds of changes to watch, or None for all kinds."""
    previous: bool = True
    snapshot: bool = False
    internal: bool = False
    """Whether the watch also reports the keys under ``_replikv/`` without naming them."""
    events: list[StreamEvent] = dataclasses.field(default_factory=list)

    def __contains__(self, key: str) -> bool:
        """Return whether the watch covers this key."""
        if self.key is not None:
            return key == self.key
        return (
            key.startswith(self.prefix)
            and (self.start is None or key >= self.start)
            and (self.stop is None or key < self.stop)
        )

    def must_report(self, key: str) -> bool:
        """Return whether the watch has to deliver this key. An internal key is optional unless it was requested."""
        is_named = max(self.key or "", self.prefix, self.start or "").startswith(RESERVED_PREFIX)
        return key in self and (self.internal or is_named or not key.startswith(RESERVED_PREFIX))

    @property
    def whole(self) -> bool:
        """Whether the watch is unfiltered, covering every kind of change to every key."""
        everything = self.key is None and not self.prefix and self.start is None and self.stop is None
        return everything and self.kinds is None

    def __str__(self) -> str:
        return f"stream {self.stream} of {self.watcher}"


class StreamRecorder:
    """Records one watcher's events, one per line.

    Each line is flushed, so the file contains every event even if the process is killed. Values must be plain JSON.

    Args:
        watcher: the watcher's name.
        file: a text file that is open for writing.
        first: the number of the first stream. It must be greater than any stream number that an earlier process wrote
            to the same file.
    """

    def __init__(self, watcher: str, file: TextIO, *, first: int = 1) -> None:
        self._watcher = watcher
        self._file = file
        self._stream = first - 1
        self._is_open = False

    def begin(
        self,
        *,
        since: int,
        key: str | None = None,
        prefix: str = "",
        start: str | None = None,
        stop: str | None = None,
        kinds: Iterable[str] | None = None,
        previous: bool = True,
        snapshot: bool = False,
        internal: bool = False,
    ) -> None:
        """Record the start of a watch and its options.

        See :class:`WatchStream` for the meaning of ``since``. If you pass ``store.revision``, read it right after
        entering the watch's ``async with`` block, before any ``await``.
        """
        self._stream += 1
        self._is_open = True
        options: dict[str, Any] = {"since": since, "key": key, "prefix": prefix, "start": start, "stop": stop}
        options |= {"kinds": None if kinds is None else sorted(kinds), "previous": previous, "snapshot": snapshot}
        self._write("begin", options | ({"internal": True} if internal else {}))

    def change(self, change: Change) -> None:
        """Record a change or a progress event."""
        if change.kind == "progress":
            self._write("progress", {"rev": change.revision})
            return
        fields = {"kind": change.kind, "key": change.key, "value": change.value, "previous": change.previous}
        self._write("change", {**fields, "rev": change.revision, "created": change.created})

    def end(self, error: BaseException | None = None) -> None:
        """Record that the watch failed with an error or was closed by its reader. Calling this method is optional.

        If the watch failed to open, no stream has begun, and nothing is recorded.
        """
        if not self._is_open:
            return
        self._is_open = False
        if isinstance(error, CompactedError | LaggedError):
            self._write("lagged" if isinstance(error, LaggedError) else "compacted", {"rev": error.revision})
        else:
            self._write("end", {})

    def _write(self, event: str, fields: dict[str, Any]) -> None:
        line = {"watcher": self._watcher, "stream": self._stream, "event": event, **fields}
        self._file.write(json.dumps(line, allow_nan=False) + "\n")
        self._file.flush()


# -- JSON lines --------------------------------------------------------------------------------------------------------


def write_streams(streams: Iterable[WatchStream], target: str | os.PathLike[str] | TextIO) -> None:
    """Write streams as JSON lines that :func:`read_streams` can read.

    ``target`` is an open file or a path. An existing file at that path is overwritten.
    """
    if isinstance(target, str | os.PathLike):
        with Path(target).open("w", encoding="utf-8") as file:
            write_streams(streams, file)
        return
    for stream in streams:
        header = {"watcher": stream.watcher, "stream": stream.stream}
        options = {name: getattr(stream, name) for name in _OPTIONS}
        target.write(json.dumps({**header, "event": "begin", **options}, allow_nan=False) + "\n")
        for event in stream.events:
            fields = dataclasses.asdict(event) if event.event == "change" else {"event": event.event, "rev": event.rev}
            target.write(json.dumps({**header, **fields}, allow_nan=False) + "\n")


def read_streams(source: str | os.PathLike[str] | Iterable[str]) -> list[WatchStream]:
    """Read streams from a file path or an iterable of lines, one JSON object per line. Streams may be interleaved.

    Empty lines and unknown fields are ignored, as is a partial last line left by a killed process. Raises ValueError,
    with the line number, for any other invalid line.
    """
    if isinstance(source, str | os.PathLike):
        with Path(source).open(encoding="utf-8") as file:
            return read_streams(list(file))
    lines = list(source)
    if lines and not lines[-1].endswith("\n") and not _is_json(lines[-1]):
        del lines[-1]
    streams: dict[tuple[str, int], WatchStream] = {}
    for number, line in enumerate(lines, 1):
        if line.strip():
            try:
                _add_line(streams, json.loads(line))
            except (ValueError, TypeError, KeyError, AttributeError, RecursionError) as exc:
                raise ValueError(f"line {number} is not a valid stream event: {exc!r}") from exc
    return list(streams.values())


def _add_line(streams: dict[tuple[str, int], WatchStream], line: dict[str, Any]) -> None:
    name = (line["watcher"], line["stream"])
    if line["event"] == "begin":
        if name in streams:
            raise ValueError(f"stream {name[1]} of {name[0]} begins a second time")
        if line.get("coalesce"):
            raise ValueError("a watch with coalesce=True has weaker guarantees and cannot be validated")
        options = {option: line[option] for option in _OPTIONS if option in line}
        if options.get("kinds") is not None:
            options["kinds"] = tuple(options["kinds"])
        if type(options.get("since")) is not int:
            raise TypeError(f"since must be a revision number, not {options.get('since')!r:.100}")
        streams[name] = WatchStream(watcher=name[0], stream=name[1], **options)
        return
    if name not in streams:
        raise ValueError(f"stream {name[1]} of {name[0]} has no 'begin' event")
    streams[name].events.append(StreamEvent(**{field: line[field] for field in _FIELDS if field in line}))


def _is_json(line: str) -> bool:
    try:
        json.loads(line)
    except ValueError:
        return False
    return True


_OPTIONS: Final = ("since", "key", "prefix", "start", "stop", "kinds", "previous", "snapshot", "internal")
_FIELDS: Final = tuple(field.name for field in dataclasses.fields(StreamEvent))
