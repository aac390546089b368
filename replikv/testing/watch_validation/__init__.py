"""Validates recorded watch streams against the map's change history.

::

    recorder = StreamRecorder("w1", file)
    async with store.watch("config/", since=bookmark, progress=True) as changes:
        recorder.begin(since=bookmark, prefix="config/")
        async for change in changes:
            recorder.change(change)
    ...
    streams = read_streams("streams.jsonl")
    violations = validate(streams, ChangeHistory.of_streams(everything))
    assert not violations, violations

``streams`` defines the recorded events and their JSON Lines format, ``history`` holds the map's changes, and
``validation`` compares the two. To validate files, run ``python -m replikv.testing.watch_validation FILE...``.
docs/histories.md describes the file format and the nine properties that are checked.
"""

from __future__ import annotations

from replikv.testing.watch_validation.history import ChangeHistory, HistoryChange
from replikv.testing.watch_validation.streams import (
    StreamEvent,
    StreamRecorder,
    WatchStream,
    read_streams,
    write_streams,
)
from replikv.testing.watch_validation.validation import PROPERTIES, Violation, validate

__all__ = [
    "PROPERTIES",
    "ChangeHistory",
    "HistoryChange",
    "StreamEvent",
    "StreamRecorder",
    "Violation",
    "WatchStream",
    "read_streams",
    "validate",
    "write_streams",
]
