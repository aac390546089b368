"""Seqlock reads, which let any thread read the replica while the event loop's thread modifies it.

There is no mutex, so the event loop never waits for a reader. A reader compares ``Keyspace.sequence`` before and after
reading, and retries if a write happened in between. Retries are rare, because a read takes a fraction of a millisecond
and the interpreter switches threads every 5 ms. This relies on the GIL, and a cluster refuses to start without it.

In the event loop's thread, a write cannot interrupt a read, but a signal handler or finalizer can interrupt a write.
A reader inside such a handler cannot wait for the write to finish, and raising an error would stop the peer. It
therefore takes a slower path, which reads the map as it was before the write.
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
"""How long a reader sleeps between checks for the end of a write. Writing a thousand keys takes a few milliseconds."""
PAUSES_MAX: Final = 10_000
"""The maximum number of times a reader sleeps while waiting for a write to finish (two seconds in total).

After that, the reader assumes that it is itself blocking the writer, and that further waiting would deadlock.
"""


def check_interpreter_lock() -> None:
    """Raise ConfigurationError on a free-threaded Python build that is running without the GIL."""
    if not getattr(sys, "_is_gil_enabled", lambda: True)():
        raise ConfigurationError(
            "replikv needs the global interpreter lock, and this free-threaded Python has it disabled: start it with"
            " PYTHON_GIL=1 or -X gil=1, or use a standard build of Python"
        )


def wait_for_writer(replicator: Replicator, keyspace: Keyspace) -> bool:
    """Wait for the write in progress to finish. Return False if the caller has itself interrupted that write.

    Signal handlers and finalizers can interrupt a write in the event loop's thread. Raises ClusterClosedError if the
    cluster is closed.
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
    """Call ``read`` until it runs without a concurrent write, then return its result or raise its exception.

    If the caller is a signal handler or finalizer that has interrupted a write, ``interrupting`` is called instead of
    ``read``. ``keyspace`` defaults to the replica's current keyspace. Raises ClusterClosedError if the cluster is
    closed.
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
    """Safely read a key's record while a write is in progress. This is the slow path for single-key reads."""

    def read(keyspace: Keyspace) -> Record | None:
        return keyspace.version_at(key, keyspace.revision)

    return read_consistent(replicator, read, read)


def scan(
    replicator: Replicator, keys: KeyRange, reverse: bool, limit: int | None, revision: int | None
) -> Iterator[tuple[str, Record]]:
    """Scan a range like :meth:`Keyspace.scan`, returning an iterator that any thread may use or discard."""

    def begin(keyspace: Keyspace) -> tuple[Keyspace, Pin]:
        return keyspace, keyspace.pin(revision, breakable=True)

    keyspace, pin = read_consistent(replicator, begin, begin)
    return _scan(replicator, keyspace, pin, keys, reverse, sys.maxsize if limit is None else limit)


def count_slowly(keyspace: Keyspace, keys: KeyRange | None = None) -> int:
    """Count the keys in a range, or in the whole map, from a signal handler or finalizer that interrupted a write."""
    return len(keyspace.search(keys or KeyRange(), keyspace.revision))


def count_at(replicator: Replicator, keys: KeyRange, revision: int) -> int:
    """Count the keys in a range at a past revision, by adjusting the current count for the changes since then.

    Raises the same errors as :meth:`Keyspace.get_at`.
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
        # If a write interrupts this attempt, read fewer keys next time. Otherwise a large batch might never finish
        # between two writes, because each change to a key since the scan started makes that key slower to read.
        nonlocal block
        count, block = block, max(1, block // 2)
        return keyspace.run(pin, keys, after, reverse, count)

    def read_rest(keyspace: Keyspace) -> tuple[list[tuple[str, Record]], str | None]:
        if not pin.held:  # the interrupted write may be freeing the pinned revision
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
