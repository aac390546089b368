"""Seqlock reads, which let any thread read the replica while the event loop's thread modifies it.

There is no mutex, so the event loop never waits for a reader. A reader compares ``Keyspace.sequence`` before and after
reading, and retries if a write happened in between. Retries are rare, because a read takes a fraction of a millisecond
and the interpreter switches threads every 5 ms. This relies on the GIL, so a cluster that starts without it logs a
warning.

In the event loop's thread, a write cannot interrupt a read, but a signal handler or finalizer can interrupt a write.
A reader inside such a handler cannot wait for the write to finish, and raising an error would stop the peer. It
therefore takes a slower path, which reads the map as it was before the write.
"""

import time
from collections.abc import Callable
from typing import Final

from replikv.errors import WrongThreadError
from replikv.machine.keyspace import Keyspace
from replikv.machine.record import Record
from replikv.peer.replicator import Replicator

__all__ = ["read_consistent", "record_during_change", "wait_for_writer"]


PAUSE_S: Final = 0.0002
"""How long a reader sleeps between checks for the end of a write. Writing a thousand keys takes a few milliseconds."""
PAUSES_MAX: Final = 10_000
"""The maximum number of times a reader sleeps while waiting for a write to finish (two seconds in total).

After that, the reader assumes that it is itself blocking the writer, and that further waiting would deadlock.
"""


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


def read_consistent[T](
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
