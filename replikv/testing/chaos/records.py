"""The files of a run: their formats, and functions to write and read them.

Each start of a process has its own files. Each line is flushed, so SIGKILL cuts off at most the last one. Times are
from CLOCK_MONOTONIC, which all processes of a machine share, so they can be compared.

=========================  =============================================================================================
options.json               the options of the run
faults.jsonl               the faults, with their times
NODE.log                   the log of the processes of a node
NODE.START.calls           operations: one line before each call, and one with its answer
NODE.START.holds           how long holders were sure of their locks and leases
NODE.START.gone            when watchers received the deletion of keys of locks and leases
NODE.START.watches         streams of watches (``replikv.testing.watch_validation``)
final.json                 the final state of the peers
history.jsonl              all operations, one line each (``replikv.testing.linearizability``)
report.json                counts and verdicts
=========================  =============================================================================================
"""

from __future__ import annotations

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
    """A file of JSON lines. Each added line is flushed."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("a", encoding="utf-8", buffering=1)

    def write(self, line: dict[str, Any]) -> None:
        """Add a line."""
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
    """Records operations with two lines each: one before the call, and one with its answer. So SIGKILL loses none."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("a", encoding="utf-8", buffering=1)
        self._recorder = Recorder(time.monotonic)

    @contextlib.contextmanager
    def call(
        self, client: str, op: str, key: str | None = None, *, value: Any = None, expect: Any = None
    ) -> Iterator[Call]:
        """As :meth:`Recorder.call`."""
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
    """Read the operations of all processes, in the order of their calls. The last line of each operation counts."""
    found: dict[tuple[str, float], str] = {}
    for path in sorted(directory.glob("*.calls")):
        for line in _whole_lines(path):
            record = json.loads(line)
            found[record["client"], record["call"]] = line
    return sorted(read_history(found.values()), key=lambda operation: operation.called)


# -- holders -----------------------------------------------------------------------------------------------------------


class Hold(NamedTuple):
    """One holder of a lock or a lease."""

    name: str
    """The name of the lock or lease. It can have one holder at a time."""
    key: str
    """The key that exists while it is held."""
    token: int
    """The revision that created the key."""
    who: str
    entered: float
    believed: float
    """The last time at which the holder was sure to hold it, by its own clock."""


class Deletion(NamedTuple):
    """A watcher received the deletion of a key. In the log, the key was deleted before this time."""

    key: str
    rev: int
    at: float


def read_holds(directory: Path) -> list[Hold]:
    """Read all holds, each with its last ``believed``, sorted by their tokens."""
    found: dict[tuple[str, int], Hold] = {}
    for path in sorted(directory.glob("*.holds")):
        for line in read_lines(path):
            hold = Hold(**line)
            found[hold.key, hold.token] = hold
    return sorted(found.values(), key=lambda hold: hold.token)


def read_deletions(directory: Path) -> list[Deletion]:
    """Read the deletions that all watchers received."""
    return [Deletion(**line) for path in sorted(directory.glob("*.gone")) for line in read_lines(path)]
