"""Reads of the replica in any thread, while the thread of the event loop changes it.

There is no lock: the event loop never waits for a reader. A reader compares ``Keyspace.sequence`` before and after, and
reads again if there was a change. That is rare: a read takes a fraction of a millisecond, and the interpreter switches
threads every five. This needs the interpreter's lock, without which no cluster starts.

In the thread of the event loop, no change can interrupt a read. But a signal handler or finalizer may interrupt a
change. It cannot wait, and an error would end the peer. So it reads the revision before the change, in a slower way.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from typing import Final, TypeVar

from replikv.errors import ConfigurationError, WrongThreadError
from replikv.machine.keyspace import SCAN_KEYS_MAX, SCAN_KEYS_MIN, Keyspace, Pin
from replikv.machine.ranges import KeyRange
from replikv.machine.record import Record, is_live
from replikv.store.replicator import Replicator

__all__ = [
    "check_interpreter_lock",
    "count_at",
    "count_slowly",
    "read_consistent",
    "record_during_change",
    "scan",
    "wait_for_writer",
]

T = TypeVar("T")

PAUSE_S: Final = 0.0002
"""Between two looks at a change that is not complete. A change of a thousand keys takes some milliseconds."""
PAUSES_MAX: Final = 10_000
"""After two seconds the change will not end: its thread waits for the reader."""


def check_interpreter_lock() -> None:
    """Raise ConfigurationError in a free-threaded Python that runs without the lock."""
    if not getattr(sys, "_is_gil_enabled", lambda: True)():
        raise ConfigurationError(
            "replikv needs the global interpreter lock, and this free-threaded Python runs without it: start it with"
            " PYTHON_GIL=1 or -X gil=1, or use an ordinary build of Python"
        )


def wait_for_writer(replicator: Replicator, keyspace: Keyspace) -> bool:
    """Wait until the present change is complete. Returns False if the caller itself interrupts that change.

    Signal handlers and finalizers may do so, in the thread of the event loop. Raises ClusterClosedError.
    """
    try:
        replicator.check_thread()
    except WrongThreadError:
        for _ in range(PAUSES_MAX):
            if not keyspace.sequence & 1:
                return True
            replicator.check_open()
            time.sleep(PAUSE_S)
    return False


def read_consistent(
    replicator: Replicator,
    read: Callable[[Keyspace], T],
    interrupting: Callable[[Keyspace], T],
    keyspace: Keyspace | None = None,
) -> T:
    """Call ``read`` on one state of the replica, and return or raise what it does. It may be called several times.

    A caller that interrupts a change calls ``interrupting`` instead. The default of ``keyspace`` is the present one of
    the replica. Raises ClusterClosedError.
    """
    while True:
        replica = keyspace
        if replica is None:
            replicator.check_open()
            replica = replicator.replica.keyspace
        sequence = replica.sequence
        if sequence & 1 and wait_for_writer(replicator, replica):
            continue
        try:
            found = interrupting(replica) if sequence & 1 else read(replica)
        except Exception:
            if _is_unchanged(replicator, replica, sequence, keyspace):
                raise
        else:
            if _is_unchanged(replicator, replica, sequence, keyspace):
                return found


def _is_unchanged(replicator: Replicator, read: Keyspace, sequence: int, wanted: Keyspace | None) -> bool:
    return read.sequence == sequence and (wanted is not None or replicator.replica.keyspace is read)


def record_during_change(replicator: Replicator, key: str) -> Record | None:
    """The record of a key, for a caller that has found a change under way."""

    def read(keyspace: Keyspace) -> Record | None:
        return keyspace.version_at(key, keyspace.revision)

    return read_consistent(replicator, read, read)


def scan(
    replicator: Replicator, keys: KeyRange, reverse: bool, limit: int | None, revision: int | None
) -> Iterator[tuple[str, Record]]:
    """As :meth:`Keyspace.scan`. The iterator may be used in any thread, and dropped in any."""

    def begin(keyspace: Keyspace) -> tuple[Keyspace, Pin]:
        return keyspace, keyspace.pin(revision, breakable=True)

    keyspace, pin = read_consistent(replicator, begin, begin)
    return _scan(replicator, keyspace, pin, keys, reverse, sys.maxsize if limit is None else limit)


def count_slowly(keyspace: Keyspace, keys: KeyRange | None = None) -> int:
    """How many keys of the range there are, or of the whole map, for a caller that interrupts a change."""
    return len(keyspace.search(keys or KeyRange(), keyspace.revision))


def count_at(replicator: Replicator, keys: KeyRange, revision: int) -> int:
    """How many keys of the range there were at a revision: the present number, corrected by the changes since.

    Raises as :meth:`Keyspace.get_at` does.
    """

    def begin(keyspace: Keyspace) -> tuple[Keyspace, Pin, int, int, int]:
        pin = keyspace.pin(revision, breakable=True)
        return keyspace, pin, keyspace.revision, keyspace.count(keys), keyspace.count_retained(keys)

    begun = read_consistent(replicator, begin, lambda _: None)
    if begun is None:
        return sum(1 for _ in scan(replicator, keys, False, None, revision))
    keyspace, pin, newest, count, retained = begun
    if retained < newest - revision:
        return sum(1 for _ in _scan(replicator, keyspace, pin, keys, False, sys.maxsize))
    for _, changes in keyspace.changes_pinned(pin, newest):
        for key, record, replaced in changes:
            if key in keys:
                count += (replaced is not None) - is_live(record)
    pin.release()
    return count


def _scan(
    replicator: Replicator, keyspace: Keyspace, pin: Pin, keys: KeyRange, reverse: bool, limit: int
) -> Iterator[tuple[str, Record]]:
    if not limit:
        return
    after: str | None = None
    block = min(limit, SCAN_KEYS_MIN)

    def read(keyspace: Keyspace) -> tuple[list[tuple[str, Record]], str | None]:
        # If a change interrupts this, fewer keys are read next. A key takes the longer, the more often it has changed
        # since the pin, so an attempt with too many keys would never end before the next change.
        nonlocal block
        count, block = block, max(1, block // 2)
        return keyspace.run(pin, keys, after, reverse, count)

    def read_rest(keyspace: Keyspace) -> tuple[list[tuple[str, Record]], str | None]:
        if not pin.held:  # the interrupted change may be freeing its revision
            raise keyspace.compacted(pin.revision)
        rest = keyspace.search(keys, pin.revision)
        if after is not None:
            rest = [item for item in rest if (item[0] < after if reverse else item[0] > after)]
        return rest[::-1] if reverse else rest, None

    while True:
        run, after = read_consistent(replicator, read, read_rest, keyspace)
        for item in run:
            if keyspace.physical_floor > pin.revision:
                raise keyspace.compacted(pin.revision)
            yield item
            limit -= 1
            if not limit:
                return
        if after is None:
            return
        block = min(4 * block, SCAN_KEYS_MAX)
