"""Keys and changes use no more memory than docs/watches.md states and the limits assume."""

import gc
import sys
import tracemalloc
from collections.abc import Iterator

import pytest

from replikv.machine.keyspace import CHANGE_BYTES, KEY_BYTES, Keyspace

KEYS = 10_000
AT_ONCE = 500
VALUE_BYTES = 100


def put_all(keyspace: Keyspace) -> None:
    for first in range(0, KEYS, AT_ONCE):
        keyspace.commit([(f"{number:020}", bytes(VALUE_BYTES), 0) for number in range(first, first + AT_ONCE)])


def forget(keyspace: Keyspace) -> None:
    keyspace.compact(keyspace.revision)
    while keyspace.trim(sys.maxsize):
        pass


@pytest.fixture
def traced() -> Iterator[None]:
    tracemalloc.start()
    yield
    tracemalloc.stop()


def traced_bytes() -> int:
    gc.collect()
    return tracemalloc.get_traced_memory()[0]


@pytest.mark.slow
@pytest.mark.usefixtures("traced")
def test_keys_and_changes_use_the_documented_memory() -> None:
    """A key uses at most its length, its value's length and KEY_BYTES. A retained change uses CHANGE_BYTES in place of
    KEY_BYTES. Both use at least half of that estimate, so that byte limits are not reached far too early.
    """
    before = traced_bytes()
    keyspace = Keyspace()
    put_all(keyspace)
    forget(keyspace)
    keys_bytes = traced_bytes() - before
    stated = KEYS * (20 + VALUE_BYTES + KEY_BYTES)
    assert stated * 0.95 < keyspace.state_bytes < stated * 1.05
    assert stated / 2 < keys_bytes <= stated

    put_all(keyspace)
    changes_bytes = traced_bytes() - before - keys_bytes
    stated = KEYS * (20 + VALUE_BYTES + CHANGE_BYTES)
    assert stated / 2 < changes_bytes <= stated
    assert stated * 0.9 < keyspace.history_bytes <= stated * 1.1

    forget(keyspace)
    assert abs(traced_bytes() - before - keys_bytes) < keys_bytes / 10, "the history was forgotten, and is still held"
