"""The keyspace against a model that keeps every version of the whole map."""

import gc
import itertools
import struct
import zlib
from collections.abc import Callable, Iterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from replikv.errors import CompactedError, InternalError
from replikv.machine.history import KeyspaceRestorer, _pinned_runs, keyspace_chunks
from replikv.machine.keyspace import CHANGE_BYTES, Keyspace, KeyWrite, Pin
from replikv.machine.ranges import KeyRange
from replikv.machine.record import Record, digest_of, is_live, mod_revision_of, pack_record, unpack_record, value_of

KEYS = ["", "a", "a/", "a/b", "a/c", "a0", "b", "ä", "\U0010ffff", "\U0010ffff\U0010ffff"]
keys = st.sampled_from(KEYS[:3]) | st.sampled_from(KEYS)  # some are put and deleted again and again
values = st.binary(min_size=1, max_size=3)
some_writes = st.dictionaries(keys, st.none() | values, max_size=4)
ranges = st.builds(
    KeyRange, start=keys, stop=st.none() | keys, prefix=st.sampled_from(["", "a", "a/", "\U0010ffff", "zz"])
)
Model = dict[str, Record]


def records_of(keyspace: Keyspace) -> dict[str, Record]:
    """The records of all shards in one dict."""
    return {key: record for shard in keyspace._records for key, record in shard.items()}


def in_range(model: Model, wanted: KeyRange, reverse: bool = False) -> list[tuple[str, Record]]:
    return [(key, model[key]) for key in sorted(model, reverse=reverse) if key in wanted]


class KeyspaceComparison(RuleBasedStateMachine):
    """Random writes, compactions, pins, trims and half-read scans, with a model that keeps every revision."""

    @initialize(pinned_bytes_max=st.sampled_from([0, 5 * CHANGE_BYTES, 1 << 30]))
    def start(self, pinned_bytes_max: int) -> None:
        self.keyspace = Keyspace(pinned_bytes_max=pinned_bytes_max)
        self.maps: list[Model] = [{}]
        self.changes: list[list[tuple[str, Record, Record | None]]] = [[]]
        self.floor = 0
        self.pins: list[Pin] = []
        self.scans: list[tuple[Iterator[tuple[str, Record]], list[tuple[str, Record]]]] = []

    @rule(many=st.lists(some_writes, min_size=1, max_size=4), lease=st.sampled_from([0, 7]))
    def commit_many(self, many: list[dict[str, bytes | None]], lease: int) -> None:
        """Commit some puts and deletes at a time."""
        for writes in many:
            self.commit(writes, lease)

    def commit(self, writes: dict[str, bytes | None], lease: int) -> None:
        """Commit puts and deletes at one revision. Deletes of missing keys take none."""
        before = self.maps[-1]
        after, revision = dict(before), len(self.maps)
        changes: list[tuple[str, Record, Record | None]] = []
        for key, value in writes.items():
            old = before.get(key)
            if value is not None:
                _, created, _, version, _ = unpack_record(old) if old else (None, revision, 0, 0, 0)
                after[key] = pack_record(value, created, revision, version + 1, lease)
                changes.append((key, after[key], old))
            elif old is not None:
                del after[key]
                changes.append((key, pack_record(None, 0, revision, 0, lease), old))
        if changes:
            self.maps.append(after)
            self.changes.append(changes)
        given: list[KeyWrite] = [(key, value, lease) for key, value in writes.items()]
        if len(given) == 1 and given[0][1] is not None:
            assert revision == self.keyspace.put(given[0][0], given[0][1], lease)
        else:
            assert len(self.maps) - 1 == self.keyspace.commit(given)

    @rule(back=st.integers(0, 12))
    def compact(self, back: int) -> None:
        """Raise the floor. It never falls."""
        self.floor = max(self.floor, len(self.maps) - 1 - back)
        assert self.floor == self.keyspace.compact(len(self.maps) - 1 - back)

    @rule(changes_max=st.integers(0, 10))
    def trim(self, changes_max: int) -> None:
        """Free memory, without a visible change."""
        self.keyspace.trim(changes_max)

    @rule(data=st.data())
    def pin(self, data: st.DataObject) -> None:
        """Pin any readable revision firmly."""
        self.pins.append(self.keyspace.pin(data.draw(st.integers(self.floor, len(self.maps) - 1))))

    @precondition(lambda self: self.pins)
    @rule(data=st.data(), again=st.booleans())
    def release(self, data: st.DataObject, again: bool) -> None:
        """Release a pin, in any order and also repeatedly."""
        pin = self.pins.pop(data.draw(st.integers(0, len(self.pins) - 1)))
        pin.release()
        if again:
            pin.release()

    @rule(data=st.data(), wanted=ranges, reverse=st.booleans(), limit=st.none() | st.integers(0, 5))
    def scan(self, data: st.DataObject, wanted: KeyRange, reverse: bool, limit: int | None) -> None:
        """Begin a scan at any readable revision, to continue it later."""
        revision = data.draw(st.integers(self.floor, len(self.maps) - 1))
        expected = in_range(self.maps[revision], wanted, reverse)[:limit]
        scan = self.keyspace.scan(wanted, revision=revision, reverse=reverse, limit=limit)
        self.scans.append((scan, expected))

    @precondition(lambda self: self.scans)
    @rule(data=st.data(), count=st.integers(1, 3))
    def read_scan(self, data: st.DataObject, count: int) -> None:
        """Continue a scan. It returns the state of its revision, or raises because its pin was broken."""
        index = data.draw(st.integers(0, len(self.scans) - 1))
        scan, expected = self.scans[index]
        try:
            found = list(itertools.islice(scan, count))
        except CompactedError:
            assert self.keyspace.pinned_bytes_max < 1 << 30
            del self.scans[index]
            return
        assert expected[:count] == found
        del expected[:count]
        if len(found) < count:
            del self.scans[index]

    @rule()
    def restore(self) -> None:
        """Restore a snapshot. It has the same present state and digest."""
        one = restored(self.keyspace)
        assert (self.keyspace.revision, self.keyspace.floor) == (one.revision, one.floor)
        assert (self.keyspace.digest_sum, self.keyspace.state_bytes) == (one.digest_sum, one.state_bytes)
        assert list(self.keyspace.changes_since(self.floor)) == list(one.changes_since(self.floor))
        for wanted in (KeyRange(), KeyRange(prefix="a/"), KeyRange("b")):
            for revision in range(self.floor, one.revision + 1):
                assert self.keyspace.unchanged_since(wanted, revision) == one.unchanged_since(wanted, revision)

    @invariant()
    def the_present_is_the_model(self) -> None:
        """Keys in order, length and membership equal the model."""
        model = self.maps[-1]
        assert len(self.maps) - 1 == self.keyspace.revision
        assert in_range(model, KeyRange()) == list(self.keyspace.scan())
        assert len(model) == len(self.keyspace)
        assert [model.get(key) for key in KEYS] == [self.keyspace.get(key) for key in KEYS]
        assert [key in model for key in KEYS] == [key in self.keyspace for key in KEYS]

    @invariant()
    def the_past_is_the_model(self) -> None:
        """Every retained or pinned revision equals the model, and others are rejected."""
        for pin in self.pins:
            assert not pin.broken
            runs = _pinned_runs(self.keyspace, pin)
            found = [item for keys, records in runs for item in zip(keys, records, strict=True)]
            assert in_range(self.maps[pin.revision], KeyRange()) == found
        for revision in range(self.floor, len(self.maps)):
            model = self.maps[revision]
            assert [model.get(key) for key in KEYS] == [self.keyspace.get_at(key, revision) for key in KEYS]
        expected = [(at, tuple(self.changes[at])) for at in range(self.floor + 1, len(self.maps))]
        assert expected == list(self.keyspace.changes_since(self.floor))
        if self.floor:
            with pytest.raises(CompactedError):
                self.keyspace.get_at("a", self.floor - 1)
            with pytest.raises(CompactedError):
                self.keyspace.changes_since(self.floor - 1)

    @rule(data=st.data(), wanted=ranges)
    def unchanged(self, data: st.DataObject, wanted: KeyRange) -> None:
        """Whether a range has changed since a revision equals the model, with any pins and trims."""
        revision = data.draw(st.integers(0, len(self.maps)))
        since = [key for changes in self.changes[revision + 1 :] for key, _, _ in changes]
        expected = revision >= self.floor and not any(key in wanted for key in since)
        assert expected == self.keyspace.unchanged_since(wanted, revision)

    @invariant()
    def the_books_are_right(self) -> None:
        """Floors are ordered, byte counts are correct, and unreadable versions are deleted."""
        keyspace = self.keyspace
        assert keyspace.physical_floor <= min([self.floor, *(pin.revision for pin in self.pins)])
        retained = [change for changes in self.changes[self.floor + 1 :] for change in changes]
        assert sum(CHANGE_BYTES + len(key) + len(value_of(old) if old else b"") for key, _, old in retained) == (
            keyspace.history_bytes
        )
        assert sum(digest_of(key, record) for key, record in self.maps[-1].items()) % 2**64 == keyspace.digest_sum
        if keyspace.physical_floor == keyspace.revision:
            assert (0, {}) == (keyspace.pinned_bytes, keyspace._skip_index)
            assert all(is_live(record) for record in records_of(keyspace).values())


KeyspaceComparison.TestCase.settings = settings(max_examples=60, stateful_step_count=30)
TestKeyspaceComparison = KeyspaceComparison.TestCase


def filled(count: int, **options: int) -> Keyspace:
    keyspace = Keyspace(**options)
    for index in range(count):
        keyspace.put(f"k{index:05}", b"v")
    return keyspace


@pytest.mark.parametrize("reverse", [False, True])
def test_a_long_scan_is_isolated_from_concurrent_writes(reverse: bool) -> None:
    """A scan over many blocks returns keys that are deleted while it runs, and omits keys that are added."""
    keyspace = filled(2000)
    expected = sorted([f"k{index:05}" for index in range(2000)], reverse=reverse)
    found = []
    for step, (key, record) in enumerate(keyspace.scan(reverse=reverse)):
        found.append(key)
        assert mod_revision_of(record) <= 2000
        ahead = 1999 - step if reverse else step
        keyspace.commit([(f"k{(ahead + shift) % 2000:05}", None, 0) for shift in range(-7, 8)])
        keyspace.put(f"k{ahead:05}x", b"new")
        keyspace.compact(keyspace.revision)

    assert expected == found


@pytest.mark.parametrize("reverse", [False, True])
def test_a_scan_handles_many_deleted_keys_among_live_ones(reverse: bool) -> None:
    """A scan of a past revision merges deleted and present keys block by block, in both directions."""
    keyspace = filled(600)
    then = keyspace.revision
    for index in range(600):
        if index % 100 < 45 or not index % 3:
            keyspace.commit([(f"k{index:05}", None, 0)])

    expected = sorted([f"k{index:05}" for index in range(600)], reverse=reverse)
    assert expected == [key for key, _ in keyspace.scan(revision=then, reverse=reverse)]


def test_trimming_a_deletion_keeps_later_versions_of_the_key() -> None:
    """If one deletion is trimmed, the versions before a later deletion can still be read."""
    keyspace = Keyspace()
    for value in (b"1", None, b"3", None):
        keyspace.commit([("key", value, 0), ("other", b"x", 0)])
    keyspace.compact(2)
    keyspace.trim(100)
    found = [keyspace.get_at("key", revision) for revision in (2, 3, 4)]
    assert [None, b"3", None] == [record and value_of(record) for record in found]
    assert ["key", "other"] == [key for key, _ in keyspace.scan(revision=3)]
    keyspace.compact(4)
    keyspace.trim(100)
    assert ["other"] == list(records_of(keyspace))


def test_a_garbage_collected_scan_releases_its_pin() -> None:
    """This applies to a scan that was never started, and to one that was partly read."""
    keyspace = filled(10)
    unread, half = keyspace.scan(), keyspace.scan()
    next(half)
    keyspace.put("k00000", b"w")
    keyspace.compact(keyspace.revision)
    keyspace.trim(100)
    assert 10 == keyspace.physical_floor
    del unread, half
    keyspace.trim(100)

    assert 11 == keyspace.physical_floor


def test_a_scan_that_pins_too_much_history_raises_compacted_error() -> None:
    """A scan's breakable pin is invalidated when it exceeds ``pinned_bytes_max``, but not while a firm pin retains the
    same history.
    """
    keyspace = filled(3, pinned_bytes_max=4 * CHANGE_BYTES)
    scan, firm = keyspace.scan(), keyspace.pin(1)
    assert "k00000" == next(scan)[0]
    for _ in range(20):
        keyspace.put("k00001", b"w")
        keyspace.compact(keyspace.revision)
    assert "k00001" == next(scan)[0]  # the firm pin keeps what it needs
    firm.release()
    keyspace.trim(1000)

    with pytest.raises(CompactedError) as caught:
        next(scan)
    assert keyspace.floor == caught.value.revision


@pytest.mark.parametrize("breakable", [False, True])
def test_a_revision_is_held_until_the_last_pin_on_it_is_released(breakable: bool) -> None:
    """Two readers of one revision are independent."""
    keyspace = filled(1)
    first, second = (keyspace.pin(breakable=breakable) for _ in range(2))
    keyspace.put("k00000", b"w")
    first.release()
    keyspace.compact(2)
    keyspace.trim(100)
    assert (1, False) == (keyspace.physical_floor, second.broken)
    second.release()
    keyspace.trim(100)
    assert 2 == keyspace.physical_floor


def test_a_breakable_pin_breaks_only_above_its_byte_limit() -> None:
    """Once the pin is broken, the history that it retained can be trimmed without waiting for its release."""
    keyspace = filled(1, pinned_bytes_max=2 * (CHANGE_BYTES + len("k00000") + 1))
    pin = keyspace.pin(breakable=True)
    for _ in range(2):
        keyspace.put("k00000", b"w")
    keyspace.compact(3)
    while keyspace.trim(100):
        pass
    assert (1, False) == (keyspace.physical_floor, pin.broken)
    keyspace.put("k00000", b"w")
    keyspace.compact(4)
    while keyspace.trim(100):
        pass
    assert (4, True) == (keyspace.physical_floor, pin.broken)


def test_reading_changes_that_were_trimmed_raises_compacted_error() -> None:
    keyspace = filled(10)
    changes = keyspace.changes_since(0)
    assert 1 == next(changes)[0]
    keyspace.compact(10)
    keyspace.trim(1000)

    with pytest.raises(CompactedError):
        next(changes)


@pytest.mark.parametrize("wanted", [KeyRange("k00100", "k00103"), KeyRange("k00100"), KeyRange(prefix="none/")])
def test_unchanged_since_detects_puts_and_deletes_at_any_history_length(wanted: KeyRange) -> None:
    """It searches either the history or the range's records, whichever is shorter, and both must give the
    same answer.
    """
    keyspace = filled(200)
    before = keyspace.revision
    keyspace.put("k00099", b"w")
    assert keyspace.unchanged_since(wanted, before)
    for key, value in [("k00101", b"w"), ("k00102", None), ("none/1", b"v"), ("none/1", None)]:
        last = keyspace.commit([(key, value, 0), ("k00000", b"w", 0)])
        for noise in (0, 1, 300):  # so that the log is the shorter way at first, and the longer one in the end
            for _ in range(noise):
                keyspace.put("k00000", b"x")
            assert (key not in wanted) == keyspace.unchanged_since(wanted, last - 1)
            assert keyspace.unchanged_since(wanted, last)
            keyspace.compact(last - 1)
        keyspace.compact(keyspace.revision)
        assert not keyspace.unchanged_since(wanted, keyspace.revision - 1)  # below the floor


def test_reading_a_future_revision_raises_value_error() -> None:
    """The message includes the requested revision and the current one."""
    keyspace = filled(3)
    for read in (lambda: keyspace.get_at("k", 4), lambda: keyspace.changes_since(4), lambda: keyspace.scan(revision=4)):
        with pytest.raises(ValueError, match="revision 4 is in the future: this replica is at 3"):
            read()


def test_trimming_is_spread_over_commands() -> None:
    """After a large compaction, each command trims a little, until the physical floor reaches the logical floor."""
    keyspace = filled(1000)
    keyspace.compact(1000)
    assert 0 < keyspace.physical_floor < 20
    for _ in range(500):
        keyspace.put("k00000", b"w")
    assert 1000 == keyspace.physical_floor
    keyspace.compact(1500)
    while keyspace.trim(100):
        pass

    assert (1500, 0, {}, {}) == (keyspace.physical_floor, keyspace.pinned_bytes, keyspace._log, keyspace._skip_index)


def test_a_hot_key_keeps_no_stale_versions() -> None:
    """Every retained version of a key can be read, and those below the floor are dropped."""
    keyspace = Keyspace()
    for index in range(3000):
        keyspace.put("hot", b"%d" % index)
        keyspace.compact(index - 1000)
        keyspace.trim(100)
    assert [b"%d" % (at - 1) for at in range(1999, 3001)] == [
        value_of(record) for at in range(1999, 3001) if (record := keyspace.get_at("hot", at))
    ]
    assert 1002 * 16 >= len(keyspace._skip_index["hot"])
    keyspace.compact(3000)
    while keyspace.trim(100):
        pass

    assert {} == keyspace._skip_index


@settings(max_examples=60)
@given(
    st.lists(st.integers(0, 400), min_size=1, max_size=30),
    st.integers(0, 30),
    st.integers(0, 8000),
    st.none() | st.integers(0, 30),
)
def test_the_floor_is_the_lowest_that_satisfies_both_limits(
    sizes: list[int], revisions_max: int, bytes_max: int, exactly: int | None
) -> None:
    """The limits are on revisions and on bytes. The cases include histories that fit the byte limit exactly."""
    keyspace = Keyspace()
    for size in sizes:
        keyspace.put("key", b"x" * (size + 1))
    if exactly is not None:
        replaced = [0, *(size + 1 for size in sizes[:-1])][max(0, len(sizes) - exactly) :]
        bytes_max = sum(CHANGE_BYTES + len("key") + size for size in replaced)
    floor = keyspace.floor_for(revisions_max=revisions_max, bytes_max=bytes_max)

    assert keyspace.revision - floor <= revisions_max
    before = Keyspace()
    for size in sizes:
        before.put("key", b"x" * (size + 1))
    if floor:
        before.compact(floor - 1)
        assert before.history_bytes > bytes_max or before.revision - before.floor > revisions_max
    keyspace.compact(floor)
    assert keyspace.history_bytes <= bytes_max


def grown(count: int) -> Keyspace:
    """A keyspace with so many keys, as many overwrites, deletes and new keys, and a history of 1,000 revisions."""
    keyspace = filled(count)
    for index in range(0, count, 2):
        keyspace.put(f"k{index:05}", b"w", 7)
        keyspace.commit([(f"k{index + 1:05}", None, 0), (f"n{index:05}", b"new", 0), (f"k{index:05}", b"x", 0)])
        keyspace.compact(keyspace.revision - 1000)
    while keyspace.trim(1000):
        pass
    return keyspace


def test_the_digest_ignores_the_history() -> None:
    """Equal states have equal digests, whatever their history. Any difference changes the digest."""
    keyspace = Keyspace()
    assert 0 == keyspace.digest_sum
    keyspace.put("a", b"1")
    keyspace.put("b", b"2")
    found = {keyspace.digest_sum}
    for writes in ([("a", b"2", 0)], [("a", b"2", 0)], [("a", b"2", 5)], [("c", b"1", 0)], [("a", None, 0)]):
        keyspace.commit(writes)
        found.add(keyspace.digest_sum)
    assert 6 == len(found)

    exchanged = Keyspace()
    exchanged.commit([("a", b"2", 0), ("b", b"1", 0)])
    straight = Keyspace()
    straight.commit([("a", b"1", 0), ("b", b"2", 0)])
    assert exchanged.digest_sum != straight.digest_sum
    again = Keyspace()
    again.commit([("b", b"2", 0), ("a", b"1", 0)])
    assert straight.digest_sum == again.digest_sum
    again.commit([("a", None, 0), ("b", None, 0)])
    assert 0 == again.digest_sum


def test_the_digest_does_not_depend_on_byte_order_or_hash_seed() -> None:
    """The expected value is computed independently, from CRCs of a fixed little-endian layout."""
    keyspace = Keyspace()
    keyspace.put("ä", b"1", 3)
    keyspace.put("b", b"2")

    crcs = [
        zlib.crc32("ä".encode() + struct.pack("<QQQQB", 1, 1, 1, 3, 1) + b"1"),
        zlib.crc32(b"b" + struct.pack("<QQQQB", 2, 2, 1, 0, 1) + b"2"),
    ]
    assert sum(crc * crc for crc in crcs) % 2**64 == keyspace.digest_sum


def test_a_keyspace_is_freed_incrementally_once_it_has_no_pins() -> None:
    keyspace = grown(3000)
    keyspace.put("k00000", b"more")
    scan, firm = keyspace.scan(), keyspace.pin()
    assert "k00000" == next(scan)[0]
    assert keyspace.free(100)
    assert 2999 == len(list(scan))
    assert keyspace.free(100)
    assert 3000 == len(keyspace)
    firm.release()
    steps = 1
    while keyspace.free(100):
        steps += 1

    assert steps > 1000 // 100 + len(keyspace._records)
    assert ({}, {}, {}, 0, []) == (
        records_of(keyspace),
        keyspace._skip_index,
        keyspace._log,
        len(keyspace),
        list(keyspace._dead),
    )


def restored(keyspace: Keyspace) -> Keyspace:
    restorer = KeyspaceRestorer(pinned_bytes_max=1)
    for chunk in keyspace_chunks(keyspace):
        restorer.feed(chunk)
    return restorer.finish()


@pytest.mark.slow
@pytest.mark.parametrize("build", [grown, lambda count: restored(grown(count))], ids=["grown", "restored"])
def test_keys_and_history_add_few_gc_tracked_objects(build: Callable[[int], Keyspace]) -> None:
    """The garbage collector tracks fewer than one object per hundred keys, and no record or retained change."""
    gc.collect()
    before = len(gc.get_objects())
    keyspace = build(20_000)
    for _ in range(3):  # a tuple is untracked once it has survived a collection
        gc.collect()

    assert 20_000 == len(keyspace)
    assert 1000 == len(keyspace._log)
    shards = len(keyspace._records)  # a fixed number of dicts, always tracked
    assert 0.01 * len(keyspace) > len(gc.get_objects()) - before - shards
    things = [*records_of(keyspace).values(), *keyspace._skip_index.values(), *keyspace._log.values()]
    assert [] == [thing for thing in things if gc.is_tracked(thing)]


def test_a_full_collection_visits_at_most_one_reference_per_key() -> None:
    keyspace = restored(grown(4000))
    for _ in range(3):  # a tuple is untracked once it has survived a collection
        gc.collect()

    references, pending = 0, [keyspace._records, keyspace._live]
    while pending:
        if gc.is_tracked(thing := pending.pop()) and not isinstance(thing, type):
            pending += (referents := gc.get_referents(thing))
            references += len(referents)

    assert references / len(keyspace) < 1.3


def test_loading_invalid_or_out_of_order_records_raises_internal_error() -> None:
    """A snapshot's records must be loaded before its changes, in key order and only once. Tombstones and records from
    future revisions are invalid.
    """
    keyspace = filled(1)
    with pytest.raises(InternalError):
        keyspace.load(["other"], [pack_record(b"v", 1, 1, 1, 0)])
    loading = Keyspace(revision=5)
    valid = pack_record(b"v", 1, 5, 1, 0)
    loading.load(["key"], [valid])
    for keys, record in (
        (["key", "z"], valid),
        (["a", "z"], valid),
        (["z", "y"], valid),
        (["z", "z"], valid),
        (["y", "z"], pack_record(b"w", 1, 6, 1, 0)),
        (["y", "z"], pack_record(None, 0, 5, 0, 0)),
    ):
        with pytest.raises(InternalError):
            loading.load(keys, [valid, record])
    assert [("key", valid)] == list(loading.scan())
    with pytest.raises(InternalError):
        KeyspaceRestorer(pinned_bytes_max=1).finish()


def test_advance_skips_revisions_and_discards_the_history() -> None:
    """Records are unchanged, and new revisions start after the gap, even in a restored copy."""
    keyspace = Keyspace()
    for index in range(20):
        keyspace.commit([(f"k{index % 7}", b"v%d" % index, 0), ("often", b"%d" % index, 0)])
    keyspace.commit([("k3", None, 0)])
    keyspace.compact(15)
    before = dict(keyspace.scan())
    assert 1021 == keyspace.advance(1000)

    assert (1021, 1021, 1021) == (keyspace.revision, keyspace.floor, keyspace.physical_floor)
    assert (0, 0) == (keyspace.history_bytes, keyspace.pinned_bytes)
    assert before == dict(keyspace.scan())
    assert max(map(mod_revision_of, before.values())) < 21
    assert [] == list(keyspace.changes_since(1021))
    for revision in (15, 21, 1020):
        with pytest.raises(CompactedError) as caught:
            keyspace.changes_since(revision)
        assert 1021 == caught.value.revision

    restorer = KeyspaceRestorer(pinned_bytes_max=0)
    for chunk in keyspace_chunks(keyspace):
        restorer.feed(chunk)
    for one in (keyspace, restorer.finish()):
        assert 1022 == one.put("k0", b"new")
        assert 1023 == one.commit([("k3", b"again", 0), ("often", None, 0)])
        assert [1022, 1023] == [revision for revision, _ in one.changes_since(1021)]
        assert before["often"] == one.get_at("often", 1022)
        assert 1022 == one.floor_for(revisions_max=1, bytes_max=1 << 30)
        assert 1023 == one.compact(1023)
        one.trim(100)
        assert before.keys() - {"often"} | {"k3"} == dict(one.scan()).keys()


@pytest.mark.parametrize("breakable", [False, True])
def test_advance_raises_while_a_revision_is_pinned(breakable: bool) -> None:
    """The pinned revision would be lost."""
    keyspace = Keyspace()
    keyspace.put("a", b"1")
    pin = keyspace.pin(breakable=breakable)
    with pytest.raises(InternalError):
        keyspace.advance(10)
    pin.release()
    assert 11 == keyspace.advance(10)


def test_the_versions_of_a_key_are_listed_newest_first() -> None:
    """The list includes tombstones, and the version that the oldest retained change replaced."""
    keyspace = Keyspace()
    for value in (b"1", b"2", None, b"3"):
        keyspace.commit([("a", value, 0), ("b", b"", 0)])
    values = [unpack_record(record)[0] for record in keyspace.versions("a", 10)]
    assert [b"3", None, b"2", b"1"] == values
    assert 2 == len(keyspace.versions("a", 2))
    keyspace.compact(2)
    keyspace.trim(10)
    assert [4, 3, 2] == [mod_revision_of(record) for record in keyspace.versions("a", 10)]
    keyspace.compact(4)
    keyspace.trim(10)
    assert [4] == [mod_revision_of(record) for record in keyspace.versions("a", 10)]
    assert [] == keyspace.versions("c", 10)
