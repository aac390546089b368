"""Checks streams against the history for nine watch properties, named as in etcd's robustness tests.

================  ==================================================================================================
bookmarkable      a progress event comes after all changes up to its revision, and before all later ones
ordered           revisions never decrease
unique            no change is delivered twice
atomic            a watch delivers all requested changes of a revision, or none
reliable          no revision is skipped between two delivered ones, and every delivered change really happened
resumable         a watch delivers every change after ``since`` and none before; it raises CompactedError only for
                  revisions that it has not delivered yet
previous          the previous value is correct
created           ``created`` is true if and only if a put wrote a key that did not exist
filtered          only changes that match the requested keys, ranges and kinds are delivered
================  ==================================================================================================

A stream can end after any change, because its reader may stop or be killed. Its last revision may therefore be
incomplete, unless a progress event or an error confirms that the revision is complete.
"""

import dataclasses
from collections.abc import Iterable
from typing import Any, Final

from replikv.testing.watch_validation.history import ChangeHistory, HistoryChange
from replikv.testing.watch_validation.streams import StreamEvent, WatchStream

__all__ = ["PROPERTIES", "Violation", "validate"]

PROPERTIES: Final = (
    "bookmarkable",
    "ordered",
    "unique",
    "atomic",
    "reliable",
    "resumable",
    "previous",
    "created",
    "filtered",
)


@dataclasses.dataclass(frozen=True, slots=True)
class Violation:
    """A violation of one of the watch properties."""

    property: str
    """One of PROPERTIES."""
    watcher: str
    stream: int
    what: str

    def __str__(self) -> str:
        return f"{self.property}: stream {self.stream} of {self.watcher} {self.what}"


def validate(streams: Iterable[WatchStream], history: ChangeHistory) -> list[Violation]:
    """Return all violations found in the streams. The cost is linear in the number of revisions each stream spans.

    Changes are not checked if their revision falls into a gap in the history.
    """
    return [violation for stream in streams for violation in _Validation(stream, history).run()]


class _Validation:
    """Validates a single stream."""

    def __init__(self, stream: WatchStream, history: ChangeHistory) -> None:
        self._stream = stream
        self._history = history
        self._violations: list[Violation] = []
        # Maps each revision after ``since`` to the keys that were delivered for it.
        self._delivered: dict[int, set[str]] = {}
        # The keys and values in the initial snapshot, for a stream with ``snapshot``.
        self._state: dict[str, Any] = {}
        # The revision of the last change or progress event, and the highest revision of any progress event.
        self._last = stream.since
        self._progress_revision = stream.since
        # Whether any event has followed the initial snapshot.
        self._begun = not stream.snapshot

    def run(self) -> list[Violation]:
        """Check each event, then look for missing changes."""
        for event in self._stream.events:
            if event.event == "change":
                self._change(event)
            elif event.event == "progress":
                self._check_progress(event)
            elif event.event == "lagged":
                self._begun = True
                self._progress_revision = max(self._progress_revision, event.rev)
            elif event.event == "compacted" and event.rev <= max(self._last, self._progress_revision):
                self._report(
                    "resumable", f"reported compaction up to {event.rev}, but had already reached {self._last}"
                )
        if self._stream.snapshot:
            self._check_state()
        self._check_missing()
        return self._violations

    def _report(self, name: str, what: str) -> None:
        self._violations.append(Violation(name, self._stream.watcher, self._stream.stream, what))

    # -- delivered changes ---------------------------------------------------------------------------------------------

    def _change(self, event: StreamEvent) -> None:
        stream, rev, key = self._stream, event.rev, str(event.key)
        if key not in stream or (stream.kinds is not None and event.kind not in stream.kinds):
            self._report("filtered", f"has {event}, which it did not request")
            return
        if stream.snapshot and rev == stream.since and not self._begun:
            self._state_change(event)
            return
        self._begun = True
        keys = self._delivered.setdefault(rev, set())
        if key in keys:
            self._report("unique", f"has {event} twice")
            return
        keys.add(key)
        if rev <= stream.since:
            self._report("resumable", f"begins after {stream.since}, but has {event}")
        elif rev <= self._progress_revision:
            self._report("bookmarkable", f"has {event} after a progress event at {self._progress_revision}")
        elif rev < self._last:
            self._report("ordered", f"has {event} after revision {self._last}")
        self._last = max(self._last, rev)
        self._compare(event)

    def _compare(self, event: StreamEvent) -> None:
        changes = self._history.at(event.rev)
        if changes is None:
            if event.rev > self._history.newest or event.rev < 1:
                self._report("reliable", f"has {event}, but the newest revision is {self._history.newest}")
            return
        found = changes.get(str(event.key))
        if found is None or found.kind != event.kind or not _same(found.value, event.value):
            self._report("reliable", f"has {event}, but the history has {found or 'no such change'}")
            return
        wanted = found.previous if self._stream.previous else None
        if not _same(wanted, event.previous):
            self._report(
                "previous", f"has {event} with the previous value {event.previous!r:.60}, but it was {wanted!r:.60}"
            )
        if found.created is not event.created:
            self._report("created", f"has {event} with created={event.created}, which is wrong")

    def _check_progress(self, event: StreamEvent) -> None:
        self._begun = True
        if event.rev < max(self._last, self._progress_revision):
            self._report(
                "bookmarkable",
                f"has a progress event at {event.rev} after revision {max(self._last, self._progress_revision)}",
            )
        self._progress_revision = max(self._progress_revision, event.rev)

    # -- the initial snapshot ------------------------------------------------------------------------------------------

    def _state_change(self, event: StreamEvent) -> None:
        key = str(event.key)
        if key in self._state:
            self._report("unique", f"has {event} twice in its initial snapshot")
        elif event.kind != "put":
            self._report("reliable", f"has {event} in its initial snapshot")
        elif self._state and key < next(reversed(self._state)):
            self._report("ordered", f"has {event} after the key {next(reversed(self._state))!r} in its snapshot")
        self._state[key] = event.value
        if event.previous is not None:
            self._report("previous", f"has a previous value for {event} in its initial snapshot")
        if event.created:
            self._report("created", f"has created=True for {event} in its initial snapshot")

    def _check_state(self) -> None:
        stream = self._stream
        found = self._history.state(stream.since) if stream.kinds is None or "put" in stream.kinds else {}
        if found is None:
            return
        wanted = {key: value for key, value in found.items() if key in stream}
        for key, value in self._state.items():
            if key not in wanted or not _same(wanted[key], value):
                self._report("reliable", f"begins with {key!r} as {value!r:.60} at {stream.since}, which is wrong")
        missing = sorted(filter(stream.must_report, wanted.keys() - self._state.keys()))
        if missing and self._begun:
            self._report("reliable", f"begins with a snapshot at {stream.since} that lacks {missing}")

    # -- missing changes -----------------------------------------------------------------------------------------------

    def _check_missing(self) -> None:
        stream, history = self._stream, self._history
        delivered = sorted(rev for rev in self._delivered if rev > stream.since)
        first, last = (delivered[0], delivered[-1]) if delivered else (0, 0)
        for rev in range(stream.since + 1, min(max(last - 1, self._progress_revision), history.newest) + 1):
            keys = self._delivered.get(rev, set())
            missing = [one for one in (history.at(rev) or {}).values() if self._wants(one) and one.key not in keys]
            if not missing:
                continue
            described = ", ".join(f"{one.kind} {one.key!r}" for one in missing[:3])
            if keys:
                self._report("atomic", f"has only part of revision {rev}, without {described}")
            elif rev > last:
                self._report(
                    "bookmarkable", f"has a progress event at {self._progress_revision}, but not {described} at {rev}"
                )
            elif rev < first:
                self._report("resumable", f"begins after {stream.since}, but lacks {described} at {rev}")
            else:
                self._report("reliable", f"lacks {described} at {rev}, but has later changes")

    def _wants(self, change: HistoryChange) -> bool:
        kinds = self._stream.kinds
        return self._stream.must_report(change.key) and (kinds is None or change.kind in kinds)


def _same(one: Any, other: Any) -> bool:
    """Return whether two values are equal and have the same type, so that 1 and True differ."""
    return type(one) is type(other) and bool(one == other)
