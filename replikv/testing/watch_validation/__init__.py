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

The reference history comes from watches that cover all keys. After the test, record one with
``store.watch(since=0, progress=True)`` until its progress event confirms that it is complete, and make sure that
``Settings.history_revisions`` is large enough. Record full keys, by watching ``store`` itself or by taking the history
from the same scope. Watches with ``coalesce=True`` guarantee less, and cannot be checked. Neither can watches of
``_replikv/``, which a watch of all keys leaves out.

The nine properties are named as in etcd's robustness tests: bookmarkable, ordered, unique, atomic, reliable, resumable,
previous, created and filtered. The ``validation`` module defines them. Revisions that are missing from the history are
not checked.

**File format.** ``python -m replikv.testing.watch_validation FILE...`` checks JSON Lines files, in which several
streams may be interleaved. Unknown fields and an incomplete last line are ignored::

    {"watcher":"w1","stream":1,"event":"begin","since":11,"prefix":"config/"}
    {"watcher":"w1","stream":1,"event":"change","kind":"put","key":"config/a","value":2,"previous":1,"rev":12}
    {"watcher":"w1","stream":1,"event":"progress","rev":40}

Every line has ``watcher``, ``stream`` and ``event``. A ``begin`` line has the watch's options, named as in
:class:`WatchStream`, of which only ``since`` is required. The other events are ``change``, ``progress``, ``lagged``,
``compacted`` and the optional ``end``, with the fields of :class:`StreamEvent`.

**Modules.** ``streams`` defines the recorded events and their format, ``history`` holds the map's changes, and
``validation`` compares the two.
"""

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
