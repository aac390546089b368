"""Equal logs give equal replicas, byte for byte, and no log can make a replica raise an unexpected error."""

from collections.abc import Iterable, Iterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from replikv.errors import InternalError, UpgradeRequiredError
from replikv.machine import commands
from replikv.machine.base import StateMachine
from replikv.machine.cluster_settings import Limits, Versions, encode_set_limits, encode_upgrade
from replikv.machine.envelope import CommandKind, Envelope, ResultStatus
from replikv.machine.ranges import KeyRange
from replikv.machine.replica import Replica
from replikv.machine.txn import Comparison, Delete, Get, Put, RawTxn, Relation, Target, encode_transact
from replikv.machine.values import encode_value


class Tally(StateMachine):
    """Counts its commands, and fails on request."""

    def __init__(self) -> None:
        self.seen: list[tuple[int, bytes]] = []

    def apply(self, position: int, command: bytes) -> bytes:
        if command == b"raise":
            raise LookupError("details that differ from replica to replica")
        if command == b"memory":
            raise MemoryError
        self.seen.append((position, command))
        return bytearray(b"?") if command == b"wrong" else b"%d" % len(self.seen)  # type: ignore[return-value]

    def snapshot(self) -> Iterator[bytes]:
        return iter([b"%d=%s" % (position, command) for position, command in self.seen])

    def restore(self, chunks: Iterable[bytes]) -> None:
        seen = []
        for chunk in chunks:
            position, command = chunk.split(b"=", 1)
            if command == b"unreadable":
                raise ValueError("unreadable")
            seen.append((int(position), command))
        self.seen = seen


def cbor(value: object) -> bytes:
    return encode_value(value, 1 << 20)


def envelope(kind: int, payload: bytes, session: int = 0, sequence: int = 0, below: int = 0) -> bytes:
    return Envelope(kind, session, sequence, below, payload).encode()


def put(key: str, value: object, session: int = 0, sequence: int = 0, below: int = 0) -> bytes:
    return envelope(CommandKind.MAP, commands.encode_put(key.encode(), cbor(value)), session, sequence, below)


def custom(payload: bytes, session: int = 0, sequence: int = 0) -> bytes:
    return envelope(CommandKind.CUSTOM, payload, session, sequence)


def seal(target: int, session: int) -> bytes:
    return envelope(CommandKind.SEAL, target.to_bytes(8, "big"), session)


REGISTER = envelope(CommandKind.REGISTER, b"node", sequence=77)
UPGRADE = envelope(CommandKind.CLUSTER, encode_upgrade(Versions(1, 0)))
MACHINE_UPGRADE = envelope(CommandKind.CLUSTER, encode_upgrade(Versions(1, 1)))

some_name = st.sampled_from(["a", "a/b", "a/c", "b"])
some_keys = some_name | st.builds(KeyRange, st.just(""), st.none() | some_name, st.sampled_from(["", "a", "a/"]))
some_lease = st.integers(0, 3)
some_key = st.sampled_from([b"a", b"a/b", b"a/c", b"b"])
some_value = st.sampled_from([cbor(value) for value in (0, 1, 1.0, "x", None, [1])])
some_payload = st.one_of(
    st.builds(commands.encode_put, some_key, some_value, st.integers(0, 3)),
    st.builds(commands.encode_delete, some_key),
    st.builds(commands.encode_update, st.dictionaries(some_key, some_value, max_size=3)),
    st.builds(commands.encode_delete_prefix, st.sampled_from([b"", b"a", b"a/"]), st.integers(0, 3)),
    st.builds(commands.encode_pop, some_key),
    st.builds(commands.encode_setdefault, some_key, some_value),
    st.builds(commands.encode_increment, some_key, some_value),
    st.builds(commands.encode_compare_and_set, some_key, st.none() | some_value, st.none() | some_value),
    st.builds(commands.encode_replace, some_key, some_value, st.integers(0, 12)),
    st.builds(commands.encode_compact, st.integers(0, 40)),
    st.builds(commands.encode_grant, st.integers(1, 9)),
    st.builds(commands.encode_revoke, some_lease),
    st.builds(commands.encode_attach, some_key, some_lease),
    st.builds(
        lambda keys, revision, steps, others: encode_transact(
            RawTxn([Comparison(Target.UNCHANGED, keys, Relation.EQUAL, revision)], steps, others)
        ),
        some_keys,
        st.integers(0, 20),
        st.lists(
            st.builds(Put, some_name, some_value, some_lease) | st.builds(Get, some_keys, st.integers(0, 4)), max_size=3
        ),
        st.lists(st.builds(Delete, some_keys), max_size=2),
    ),
)
some_command = st.one_of(
    st.builds(
        envelope,
        st.just(int(CommandKind.MAP)),
        some_payload,
        st.just(0) | st.integers(0, 6),
        st.integers(0, 8),
        st.integers(0, 8),
    ),
    st.just(REGISTER),
    st.builds(
        lambda limits: envelope(CommandKind.CLUSTER, encode_set_limits(limits)),
        st.builds(Limits, keys=st.integers(2, 9), leases=st.integers(1, 3), operations=st.integers(1, 9)),
    ),
    st.builds(seal, st.integers(0, 8), st.integers(1, 6)),
    st.builds(custom, st.sampled_from([b"x", b"raise", b"wrong"]), st.integers(0, 6), st.integers(0, 8)),
    st.binary(max_size=60),
)


def some_log(size_max: int) -> st.SearchStrategy[list[bytes]]:
    """The log of a cluster with leases and transactions, without them, or with an upgrade to them in between."""
    return st.builds(
        lambda first, early, late: [*first, *early, UPGRADE, *late] if early else [*first, *late],
        st.sampled_from([[REGISTER, UPGRADE], [REGISTER]]),
        st.just([]) | st.lists(some_command, max_size=size_max // 2),
        st.lists(some_command, max_size=size_max),
    )


def chunks_of(replica: Replica) -> list[bytes]:
    return list(replica.snapshot())


@pytest.mark.portable
@settings(max_examples=100)
@given(log=some_log(60), data=st.data())
def test_equal_logs_make_equal_replicas(log: list[bytes], data: st.DataObject) -> None:
    """Replicas are identical byte for byte, even if they were restored midway, held pins, or trimmed eagerly."""
    plain, restored, pinned, trimmed = (Replica(Tally()) for _ in range(4))
    restore_at = data.draw(st.integers(0, len(log)))
    pins, scans = [], []
    for index, command in enumerate(log):
        if index == restore_at:
            chunks = chunks_of(restored)
            restored = Replica(Tally())
            restored.restore(chunks)
            assert chunks == chunks_of(restored)
        pins.append(pinned.keyspace.pin())
        scans.append(pinned.keyspace.scan())
        while trimmed.keyspace.trim(100):
            pass
        results = {replica.apply(command) for replica in (plain, restored, pinned, trimmed)}
        assert 1 == len(results)
        assert 1 == len({replica.keyspace.digest_sum for replica in (plain, restored, pinned, trimmed)})
    assert plain.position == len(log)
    expected = chunks_of(plain)
    for replica in (restored, pinned, trimmed):
        assert expected == chunks_of(replica)
        assert plain.digest() == replica.digest()


@pytest.mark.portable
@settings(max_examples=60)
@given(log=some_log(40), data=st.data())
def test_a_snapshot_has_the_state_at_the_time_of_the_call(log: list[bytes], data: st.DataObject) -> None:
    """Commands that are applied while the chunks are read do not affect its position, sessions, map or custom state
    machine.
    """
    replica = Replica(Tally())
    when = data.draw(st.integers(0, len(log)))
    replica.apply_many(log[:when])
    expected, snapshot = chunks_of(replica), replica.snapshot()
    found = []
    for command in log[when:]:
        replica.apply(command)
        found += [chunk for chunk in [next(snapshot, None)] if chunk is not None]

    assert expected == found + list(snapshot)


@pytest.mark.portable
@settings(max_examples=300)
@given(st.binary(max_size=80) | st.binary(max_size=40).map(lambda tail: b"\x01\x01\0\0" + b"\0" * 24 + tail))
def test_arbitrary_bytes_get_a_result_and_advance_the_position(command: bytes) -> None:
    replica = Replica()
    result = replica.apply(command)

    assert result[0] in {status.value for status in ResultStatus}
    assert 1 == replica.position
    assert replica.keyspace.revision == len(list(replica.keyspace.changes_since(0)))


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (b"", b"\x01the command is shorter than its header"),
        (b"\x09" + REGISTER[1:], b"\x01the command is of another version of replikv: upgrade this cluster"),
        (envelope(200, b""), bytes([ResultStatus.UNKNOWN_COMMAND])),
        (envelope(200, b"", session=5), bytes([ResultStatus.UNKNOWN_SESSION])),
        (seal(0, 5), bytes([ResultStatus.UNKNOWN_SESSION])),
        (put("a", 1, session=5), bytes([ResultStatus.UNKNOWN_SESSION])),
        (envelope(CommandKind.REGISTER, b"a", session=5), b"\x01a registration belongs to no session"),
        (envelope(CommandKind.REGISTER, b"a" * 1025), b"\x01a registration belongs to no session"),
        (envelope(CommandKind.SEAL, b"short", session=5), b"\x01a seal names one sequence of eight bytes"),
    ],
)
def test_invalid_commands_only_advance_the_position(command: bytes, expected: bytes) -> None:
    """Malformed envelopes, unknown kinds and unknown sessions change nothing but the position."""
    replica = Replica()

    assert replica.apply(command).startswith(expected)
    assert (1, 0, {}) == (replica.position, replica.keyspace.revision, replica.sessions.table)


def test_a_repeated_command_is_applied_once() -> None:
    """A registration returns its position. A repeated put has the same revision and result."""
    replica = Replica()
    replica.apply(put("before", 0))
    answer = replica.apply(REGISTER)
    session = int.from_bytes(answer[1:], "big")
    first, again = replica.apply_many([put("a", 1, session, 4), put("a", 1, session, 4)])

    assert (ResultStatus.OK, 2) == (answer[0], session)
    assert b"\0" + (2).to_bytes(8, "big") == first == again
    assert (4, 2) == (replica.position, replica.keyspace.revision)
    assert session == replica.sessions.find(77, "node")


def test_a_duplicate_of_a_failed_command_gets_the_cached_failure() -> None:
    """This holds even if the command would succeed now."""
    replica = Replica()
    session = int.from_bytes(replica.apply(REGISTER)[1:], "big")
    replica.apply(put("a", "text"))
    increment = envelope(CommandKind.MAP, commands.encode_increment(b"a", cbor(1)), session, 1)
    failure = replica.apply(increment)
    replica.apply(put("a", 1))

    assert ResultStatus.FAILED == failure[0]
    assert failure == replica.apply(increment)


def test_a_custom_state_machine_gets_log_positions_and_its_errors_become_results() -> None:
    """The result names only the exception's type. Returning something other than bytes is also an error. A MemoryError
    propagates.
    """
    machine = Tally()
    replica = Replica(machine)
    results = replica.apply_many([custom(b"x"), put("a", 1), custom(b"raise"), custom(b"wrong"), custom(b"y")])

    assert b"\x001" == results[0]
    assert b"\x01the state machine raised LookupError" == results[2]
    assert b"\x01the state machine returned bytearray, not bytes" == results[3]
    assert [(1, b"x"), (4, b"wrong"), (5, b"y")] == machine.seen
    with pytest.raises(MemoryError):
        replica.apply(custom(b"memory"))


class Blob(Tally):
    """Returns its state in chunks of its own size, and accepts any others."""

    def __init__(self, *pieces: bytes) -> None:
        super().__init__()
        self.pieces = pieces

    def snapshot(self) -> Iterator[bytes]:
        return iter(self.pieces)

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.pieces = tuple(chunks)


@pytest.mark.parametrize(
    ("given", "taken"),
    [
        ([], []),
        ([0, 5, 0], [5]),
        ([65536], [65536]),
        ([65537], [65536, 1]),
        ([5, 200_000, 7], [5, 65536, 65536, 65536, 3392, 7]),
    ],
)
def test_large_chunks_of_a_custom_machine_are_split(given: list[int], taken: list[int]) -> None:
    """It gets the same bytes in the same order, in chunks that fit a block on disk and a frame."""
    pieces = [bytes([number]) * size for number, size in enumerate(given, 1)]
    target, source = Blob(b"old"), Replica(Blob(*pieces))
    source.apply(MACHINE_UPGRADE)
    Replica(target).restore(source.snapshot())

    assert taken == [len(piece) for piece in target.pieces]
    assert b"".join(pieces) == b"".join(target.pieces)


def test_a_restore_is_all_or_nothing() -> None:
    """If the custom machine cannot read its chunks, the map and the position also keep their state."""
    source = Replica(Tally())
    source.apply_many([put("a", 1), custom(b"unreadable")])
    target = Replica(Tally())
    target.apply(put("old", 1))
    before = target.digest()
    with pytest.raises(ValueError, match="unreadable"):
        target.restore(source.snapshot())

    assert before == target.digest()


@pytest.mark.parametrize("begun_by", [MACHINE_UPGRADE, custom(b"x")])
def test_restoring_custom_state_without_a_state_machine_raises(begun_by):
    """The replica would otherwise lose that state."""
    source = Replica(Tally())
    source.apply(begun_by)
    with pytest.raises(UpgradeRequiredError, match="machine="):
        Replica().restore(source.snapshot())


def test_an_inactive_state_machine_is_omitted_from_snapshots():
    """Until every member has the state machine, replicas with and without it are equal and can exchange snapshots."""
    with_machine, without = Replica(Tally()), Replica()
    for replica in (with_machine, without):
        replica.apply_many([UPGRADE, put("a", 1)])
    assert with_machine.digest() == without.digest()
    for target in (Replica(), Replica(Tally())):
        target.restore(with_machine.snapshot())
        assert with_machine.digest() == target.digest()


def test_a_replica_without_a_state_machine_stops_before_a_custom_command():
    replica = Replica()
    session = int.from_bytes(replica.apply(REGISTER)[1:], "big")
    before = replica.digest()
    with pytest.raises(UpgradeRequiredError, match="this peer has none"):
        replica.apply(custom(b"x", session, 1))
    assert before == replica.digest()


@pytest.mark.parametrize("damage", ["empty", "short", "middle", "order", "repeated", "after", "foreign", "version"])
def test_a_damaged_snapshot_changes_nothing(damage: str) -> None:
    """Missing, repeated or foreign chunks raise InternalError, and the replica keeps its state."""
    source = Replica(Tally())
    source.apply_many([REGISTER, *(put(f"k{index}", index, 1, index) for index in range(400)), custom(b"x")])
    chunks = chunks_of(source)
    damaged = {
        "empty": [],
        "short": chunks[:-1],
        "middle": chunks[:3] + chunks[4:],
        "order": [chunks[1], chunks[0], *chunks[2:]],
        "repeated": [*chunks[:2], *chunks[1:]],
        "after": [*chunks, chunks[-1]],
        "foreign": [chunks[0], b"\x63" * 30],
        "version": [chunks[0][:1] + b"\xff" + chunks[0][2:], *chunks[1:]],
    }[damage]
    target = Replica(Tally())
    before = target.digest()
    with pytest.raises(InternalError):
        target.restore(damaged)

    assert before == target.digest()


def test_a_snapshot_can_yield_empty_chunks_while_it_skips_newer_keys() -> None:
    replica = Replica()
    for number in range(300):
        replica.apply(put(f"a{number:05}", number))
    expected = list(replica.snapshot())
    sliced, plain = replica.snapshot(empty_chunks=True), replica.snapshot()
    for number in range(10_000):
        replica.apply(put(f"b{number:05}", number))
    chunks = list(sliced)

    assert expected == list(plain)
    assert expected == [chunk for chunk in chunks if chunk]
    assert chunks.count(b"") > 10_000 // 300


def test_a_large_batch_is_applied_in_slices() -> None:
    """A slice ends after a command that changes many keys or large values. Small commands share a slice."""
    small = [put("a", number) for number in range(60)]
    updates = [
        envelope(CommandKind.MAP, commands.encode_update({b"%d/%d" % (number, key): cbor(key) for key in range(300)}))
        for number in range(3)
    ]
    deletes = [envelope(CommandKind.MAP, commands.encode_delete_prefix(b"%d/" % number, 1024)) for number in range(3)]
    large = [put("a", "." * 100_000)] * 2
    log = [*small, *updates, *small, *deletes, *large, put("a", 1), put("a", 2)]
    some, many = Replica(), Replica()
    parts = []
    results: list[bytes] = []
    while len(results) < len(log):
        parts.append(some.apply_some(log[len(results) :]))
        results += parts[-1]

    assert many.apply_many(log) == results
    assert many.digest() == some.digest()
    assert [61, 1, 1, 61, 1, 1, 1, 1, 1, 1] == [len(part) for part in parts]
    assert [] == some.apply_some([])


def test_replaced_state_is_freed_in_steps() -> None:
    """This applies to the old map and to that of a failed restore, but not while it is pinned."""
    replica = Replica()
    for number in range(500):
        replica.apply(put(f"k{number:03}", number))
    chunks = list(replica.snapshot())
    old = replica.keyspace
    scan = old.scan()
    next(scan)
    replica.restore(chunks)
    abandoned = replica.restorer()
    for chunk in chunks[:-2]:
        abandoned.feed(chunk)
    abandoned.abandon()
    with pytest.raises(InternalError):
        abandoned.finish()

    left = []
    for _ in range(1000):
        replica.trim(100)
        left.append(len(replica._replaced))
    assert (1, 499) == (left[-1], len(list(scan)))
    assert 10 < left.count(2)
    for _ in range(1000):
        replica.trim(100)
    assert ([], 0, 500) == (replica._replaced, len(old), len(replica.keyspace))


def test_chunks_are_bounded() -> None:
    """Many small records or several large ones do not make a chunk much larger than 64 KiB. Only a single record
    may."""
    replica = Replica()
    for index in range(500):
        replica.apply(put(f"k{index:04}", "x" * (1 + 20 * index)))
    chunks = chunks_of(replica)

    assert max(map(len, chunks)) < 2 * 64 * 1024
    assert len(chunks) > 30


def test_positions_and_revisions_can_be_skipped() -> None:
    """Positions and revisions jump, the results of sessions stay, and snapshots have the new numbers."""
    source = Replica(Tally())
    source.apply_many([REGISTER, put("a", 1, 1, 0)])
    source.advance(1000)
    target = Replica(Tally())
    target.restore(source.snapshot())
    assert source.digest() == target.digest()
    for replica in (source, target):
        assert (1002, 1001) == (replica.position, replica.keyspace.revision)
        assert bytes([ResultStatus.OK]) + (1).to_bytes(8) == replica.apply(put("a", 2, 1, 0))
        assert bytes([ResultStatus.OK]) + (1002).to_bytes(8) == replica.apply(put("a", 2, 1, 1))
        assert bytes([ResultStatus.OK]) + (1005).to_bytes(8) == replica.apply(REGISTER)


def test_a_snapshot_from_before_its_activation_resets_the_state_machine():
    """A quorum recovery can lose the activation, and the peers that had applied it then rejoin."""
    replica = Replica(machine := Tally())
    replica.initial_custom = []
    replica.apply(custom(b"lost"))
    replica.restore(Replica().snapshot())
    assert [] == machine.seen


class Versioned(Tally):
    version, active = 2, 1

    def activate(self, version: int) -> None:
        self.active = version


@pytest.mark.parametrize(("version", "seen"), [(0, []), (1, [(2, b"restored")])])
def test_a_snapshot_with_a_lower_version_replaces_state_inherited_by_a_fork(version, seen):
    parent, restored = Replica(machine := Versioned()), Replica(Tally())
    parent.apply_many([envelope(CommandKind.CLUSTER, encode_upgrade(Versions(2, 2))), *[custom(b"inherited")] * 3])
    if version:
        restored.apply_many([envelope(CommandKind.CLUSTER, encode_upgrade(Versions(2, 1))), custom(b"restored")])
    child = Replica(machine)
    child.initial_custom, child.predecessor = [], parent
    child.restore(restored.snapshot())
    assert (1, seen) == (machine.active, machine.seen)
