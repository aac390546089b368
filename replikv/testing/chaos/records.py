"""The files that a chaos run produces: their formats, and functions to read and write them.

Each process start gets its own set of files. Every line is flushed, so SIGKILL can truncate at most the last line.
Timestamps come from CLOCK_MONOTONIC, which all processes on a host share, so they are comparable across processes.

=========================  =============================================================================================
options.json               the run's options
faults.jsonl               the injected faults, with timestamps
NODE.log                   the log output of a node's processes
NODE.START.calls           operations: one line before each call, and one with its response
NODE.START.holds           the periods in which holders were sure that they held a lock or lease
NODE.START.gone            when watchers saw the deletion of lock and lease keys
NODE.START.watches         watch streams (``replikv.testing.watch_validation``)
final.json                 the final state of the peers
history.jsonl              all operations, one line each (``replikv.testing.linearizability``)
report.json                counts and verdicts
disks/NODE/data            a node's data directory, for ``replikv verify``
=========================  =============================================================================================
"""

import contextlib
import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from replikv.testing.linearizability import Call, Operation, Recorder, read_history, write_history

__all__ = [
    "Deletion",
    "Hold",
    "JsonLinesFile",
    "OperationFile",
    "read_deletions",
    "read_holds",
    "read_lines",
    "read_operations",
]


class JsonLinesFile:
    """A JSON Lines file that is flushed after every line."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("a", encoding="utf-8", buffering=1)

    def write(self, line: dict[str, Any]) -> None:
        """Append a line."""
        self._file.write(json.dumps(line) + "\n")

    def close(self) -> None:
        """Close the file."""
        self._file.close()


def read_lines(path: Path) -> list[dict[str, Any]]:
    """Read all complete lines."""
    return [json.loads(line) for line in _whole_lines(path)]


def _whole_lines(path: Path) -> list[str]:
    return [line for line in path.read_text("utf-8").splitlines(keepends=True) if line.endswith("\n")]


# -- operations --------------------------------------------------------------------------------------------------------


class OperationFile:
    """A file that records each operation in two lines: one before the call, and one with the response.

    This way, an operation is on record even if the process is killed before the response arrives.
    """

    def __init__(self, path: Path) -> None:
        self._file = path.open("a", encoding="utf-8", buffering=1)
        self._recorder = Recorder(time.monotonic)

    @contextlib.contextmanager
    def call(
        self, client: str, op: str, key: str | None = None, *, value: Any = None, expect: Any = None
    ) -> Iterator[Call]:
        """See :meth:`Recorder.call`."""
        call = self._recorder.call(client, op, key, value=value, expect=expect)
        try:
            with call:
                write_history([call.operation], self._file)
                yield call
        finally:
            write_history([call.operation], self._file)

    def close(self) -> None:
        """Close the file."""
        self._file.close()


def read_operations(directory: Path) -> list[Operation]:
    """Read the operations of all processes, ordered by call time. The last line written for an operation wins."""
    found: dict[tuple[str, float], str] = {}
    for path in sorted(directory.glob("*.calls")):
        for line in _whole_lines(path):
            record = json.loads(line)
            found[record["client"], record["call"]] = line
    return sorted(read_history(found.values()), key=lambda operation: operation.called)


# -- holders -----------------------------------------------------------------------------------------------------------


class Hold(NamedTuple):
    """A period during which one process held a lock or lease."""

    name: str
    """The name of the lock or lease, which can have only one holder at a time."""
    key: str
    """The key that exists while the lock or lease is held."""
    token: int
    """The revision that created the key."""
    who: str
    entered: float
    believed: float
    """The last time at which the holder was sure that it held the lock or lease, according to its own clock."""


class Deletion(NamedTuple):
    """A key deletion seen by a watcher. The deletion was committed to the log before the time ``at``."""

    key: str
    rev: int
    at: float


def read_holds(directory: Path) -> list[Hold]:
    """Read the periods during which locks and leases were held, sorted by fencing token.

    Each period is recorded repeatedly while it lasts, so only the record with the latest ``believed`` time is kept.
    """
    found: dict[tuple[str, int], Hold] = {}
    for path in sorted(directory.glob("*.holds")):
        for line in read_lines(path):
            hold = Hold(**line)
            found[hold.key, hold.token] = hold
    return sorted(found.values(), key=lambda hold: hold.token)


def read_deletions(directory: Path) -> list[Deletion]:
    """Read the deletions seen by all watchers."""
    return [Deletion(**line) for path in sorted(directory.glob("*.gone")) for line in read_lines(path)]
