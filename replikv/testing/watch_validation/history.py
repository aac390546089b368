"""The map's changes, indexed by revision, against which watch streams are validated."""

import dataclasses
from collections.abc import Iterable, Mapping
from typing import Any, Final

from replikv.testing.watch_validation.streams import StreamEvent, WatchStream

__all__ = ["ChangeHistory", "HistoryChange"]


@dataclasses.dataclass(frozen=True, slots=True)
class HistoryChange:
    """A change to one key at one revision."""

    rev: int
    key: str
    kind: str
    """One of "put", "delete" or "expire"."""
    value: Any = None
    previous: Any = None
    """The key's previous value, or None if it had none."""
    created: bool = False
    """Whether the put created the key."""


class ChangeHistory:
    """The changes made at each revision.

    Revisions are contiguous, so any missing revision below the newest one is treated as unknown.

    A key's state before a change is derived from the earlier changes. The change's own ``previous`` and ``created``
    fields are used only if those earlier changes are unknown.

    Args:
        changes: the changes, in any order. Every revision that appears must be complete. Raises ValueError if two
            changes to the same key at the same revision differ.
    """

    def __init__(self, changes: Iterable[HistoryChange]) -> None:
        self._revisions: dict[int, dict[str, HistoryChange]] = {}
        for change in changes:
            known = self._revisions.setdefault(change.rev, {}).setdefault(change.key, change)
            if (known.kind, known.value) != (change.kind, change.value):
                raise ValueError(f"conflicting changes: {known} and {change}")
        self.newest: Final = max(self._revisions, default=0)
        self._chain()

    @classmethod
    def of_streams(cls, streams: Iterable[WatchStream]) -> ChangeHistory:
        """Build a history from unfiltered streams, such as a final watch of all keys from revision 0.

        A stream's last revision may be incomplete, so it is omitted unless a progress event follows it. Raises
        ValueError if a stream is filtered or if two streams contradict each other.
        """
        changes = []
        for stream in streams:
            if not stream.whole:
                raise ValueError(f"{stream} is filtered, so it cannot be used to build a history")
            marks = [event.rev for event in stream.events if event.event in {"progress", "lagged"}]
            events = [event for event in stream.events if event.event == "change" and event.rev > stream.since]
            end = max([*marks, max((event.rev for event in events), default=0) - 1])
            changes += [
                HistoryChange(one.rev, str(one.key), str(one.kind), one.value, one.previous, one.created)
                for one in events
                if one.rev <= end
            ]
        return cls(changes)

    def as_stream(self, watcher: str) -> WatchStream:
        """Return the history as a watch of all keys from revision 0, ending with a progress event.

        This is the inverse of :meth:`of_streams`.
        """
        changes = (change for rev in sorted(self._revisions) for change in self._revisions[rev].values())
        events = [
            StreamEvent(
                event="change",
                rev=one.rev,
                kind=one.kind,
                key=one.key,
                value=one.value,
                previous=one.previous,
                created=one.created,
            )
            for one in changes
        ]
        return WatchStream(watcher=watcher, events=[*events, StreamEvent(event="progress", rev=self.newest)])

    def at(self, rev: int) -> Mapping[str, HistoryChange] | None:
        """Return a revision's changes, indexed by key, or None if the revision is unknown."""
        return self._revisions.get(rev)

    @property
    def unknown(self) -> list[int]:
        """The revisions up to ``newest`` that are missing from the history."""
        return [rev for rev in range(1, self.newest + 1) if rev not in self._revisions]

    def state(self, rev: int) -> dict[str, Any] | None:
        """Return the map's contents at a revision, or None if any revision up to that point is unknown."""
        found: dict[str, Any] = {}
        for each in range(1, rev + 1):
            changes = self._revisions.get(each)
            if changes is None:
                return None
            for change in changes.values():
                if change.kind == "put":
                    found[change.key] = change.value
                else:
                    found.pop(change.key, None)
        return found

    def _chain(self) -> None:
        """Derive each change's ``previous`` and ``created`` fields from the earlier changes."""
        values: dict[str, Any] = {}
        # The keys whose current value is known. None means all keys, which holds until the first gap in the history.
        known: set[str] | None = None
        last = 0
        for rev in sorted(self._revisions):
            if rev != last + 1:
                values, known = {}, set()
            last = rev
            for key, change in self._revisions[rev].items():
                if known is None or key in known:
                    created = change.kind == "put" and key not in values
                    found = dataclasses.replace(change, previous=values.get(key), created=created)
                    self._revisions[rev][key] = found
                if known is not None:
                    known.add(key)
                if change.kind == "put":
                    values[key] = change.value
                else:
                    values.pop(key, None)
