"""Snapshots that store the map in batches, and keyspaces that share their objects."""

import itertools
import tracemalloc
from random import Random

import pytest

from replikv.errors import InternalError
from replikv.machine.batches import BATCH_KEYS, pack_batches, unpack_batch
from replikv.machine.chunks import CHUNK_BYTES
from replikv.machine.history import KeyspaceRestorer, keyspace_chunks
from replikv.machine.keyspace import Keyspace
from replikv.machine.keyvalue import KeyValueMachine
from replikv.machine.leases import Leases
from replikv.machine.record import pack_record

KEYS = ["", "\0", "é", "\U0010ffff", *(f"k{number}" for number in range(700))]


def change(keyspace, random, commands):
    for _ in range(commands):
        keys = random.sample(KEYS, random.choice([1, 1, 3, 300]))
        sizes = [random.choice([0, 1, 1, 100, 20_000 if len(keys) < 9 else 1]) for _ in keys]
        keyspace.commit(
            [
                (key, random.randbytes(size) or None, random.choice([0, 0, 7]))
                for key, size in zip(keys, sizes, strict=True)
            ]
        )


def chunks_of(keyspace):
    return list(filter(None, keyspace_chunks(keyspace)))


def restored(chunks, twin=None):
    restorer = KeyspaceRestorer(pinned_bytes_max=0, twin=twin)
    for chunk in chunks:
        restorer.feed(chunk)
    return restorer.finish()


def contents(keyspace):
    return (
        list(keyspace.scan()),
        list(keyspace.scan(revision=keyspace.floor)),
        list(keyspace.changes_since(keyspace.floor)),
        keyspace.attachments.keys(7),
        (len(keyspace), keyspace.digest_sum, keyspace.state_bytes, keyspace.history_bytes),
    )


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("seed", range(8))
def test_a_snapshot_depends_only_on_the_state_when_it_started(seed):
    """Neither later changes nor history that is still in memory affect the chunks."""
    random, keyspace = Random(seed), Keyspace()
    change(keyspace, random, 40)
    untrimmed = keyspace.pin(0)
    keyspace.compact(keyspace.revision - random.choice([0, 1, 10]))
    expected, chunks = contents(keyspace), []
    snapshot = keyspace_chunks(keyspace)
    for chunk in snapshot:
        chunks += [chunk] if chunk else []
        change(keyspace, random, 1)
        keyspace.compact(keyspace.revision)
        if len(chunks) > 2:
            untrimmed.release()

    copy = restored(chunks)
    assert contents(copy) == expected
    assert chunks_of(copy) == chunks


def test_a_snapshot_finishes_while_keys_are_appended_faster_than_it_scans():
    keyspace, numbers = Keyspace(), itertools.count()

    def append():
        keyspace.commit([(f"{next(numbers):08}", b"v", 0) for _ in range(300)])

    append()
    keyspace.compact(1)
    for steps, _ in enumerate(keyspace_chunks(keyspace)):
        assert steps < 20
        append()


@pytest.mark.parametrize("section", ["history", "leases"])
def test_a_section_is_encoded_one_chunk_at_a_time(section):
    keyspace, leases = Keyspace(), Leases()
    for _ in range(20_000):
        keyspace.put("key", b"v", leases.grant(1000))
    chunks = keyspace_chunks(keyspace) if section == "history" else leases.snapshot()
    tracemalloc.start()
    try:
        assert sum(1 for _ in chunks) > 20
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 300_000


@pytest.mark.parametrize("value_bytes", [1, 1000, 2 * CHUNK_BYTES])
def test_batches_are_bounded_and_do_not_depend_on_how_the_input_is_split(value_bytes):
    keys = sorted(KEYS)[: 600 if value_bytes < CHUNK_BYTES else 5]
    records = [pack_record(bytes(value_bytes), 1, 1, 1, 0)] * len(keys)
    found = set()
    for step in (1, 100, 1000):
        runs = [(keys[at : at + step], records[at : at + step]) for at in range(0, len(keys), step)]
        found.add(tuple(filter(None, pack_batches(runs))))
    [batches] = found
    unpacked = list(map(unpack_batch, batches))
    assert list(itertools.chain.from_iterable(names for names, _ in unpacked)) == keys
    assert max(len(names) for names, _ in unpacked) <= BATCH_KEYS
    assert max(sum(map(len, values[:-1])) for _, values in unpacked) < CHUNK_BYTES


def test_a_damaged_batch_is_rejected_or_changes_the_digest():
    keyspace = Keyspace()
    keyspace.commit([(key, b"v", 0) for key in ("a", "b", "é")])
    keyspace.compact(1)
    header, batch = chunks_of(keyspace)
    for damaged in [batch[:size] for size in range(1, len(batch))] + [batch + b"\0", b"\0\0"]:
        with pytest.raises(InternalError):
            restored([header, damaged])
    for chunks in ([header, batch, batch], [b"\1" + header[1:], batch], [b"\3" + header[1:], batch]):
        with pytest.raises(InternalError):
            restored(chunks)
    for at, bit in itertools.product(range(len(batch)), (1, 128)):
        try:
            copy = restored([header, batch[:at] + bytes([batch[at] ^ bit]) + batch[at + 1 :]])
        except InternalError:
            continue
        assert copy.digest_sum != keyspace.digest_sum


def shares_all_objects(one, other):
    pairs = zip(one.scan(), other.scan(), strict=True)
    return all(a is b for items in pairs for a, b in zip(*items, strict=True))


def test_twins_share_keys_and_records_through_changes_and_restores():
    """Twins are the keyspaces of two peers of one cluster that run in the same process."""
    first, second = KeyValueMachine(), KeyValueMachine()
    first.share_memory(second)
    for machine in (first, second):
        machine.keyspace.commit([(f"key {number}", b"value %d" % number, 0) for number in range(600)])
        machine.keyspace.compact(1)
        machine.keyspace.commit([(f"key {number}", None, 0) for number in range(0, 600, 7)])
    assert shares_all_objects(first.keyspace, second.keyspace)

    second.restore(filter(None, first.snapshot()))
    for machine in (second, first):
        machine.keyspace.put("key 1", b"changed")
    assert shares_all_objects(first.keyspace, second.keyspace)


@pytest.mark.parametrize("seed", range(4))
def test_a_twin_with_different_contents_changes_no_result(seed):
    twin, keyspace, alone = Keyspace(), Keyspace(), Keyspace()
    keyspace.twin = twin
    change(twin, Random(seed), 20)
    change(twin, Random(-1), 10)
    for one in (keyspace, alone):
        change(one, Random(seed), 30)
        one.compact(25)
    assert contents(keyspace) == contents(alone) == contents(restored(chunks_of(alone), twin))
