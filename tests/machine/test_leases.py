"""The effects of commands on leases and their attached keys. No record ever refers to a lease that does not exist."""

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from replikv.errors import InternalError
from replikv.machine import commands
from replikv.machine.cluster_settings import KNOWN_VERSION, Limits, Versions, encode_set_limits, encode_upgrade
from replikv.machine.envelope import CommandKind, Envelope, ResultStatus
from replikv.machine.lease_commands import encode_checkpoint, encode_renew
from replikv.machine.leases import ID_MAX, NUMBERS, Leases, LeasesRestorer
from replikv.machine.record import lease_of
from replikv.machine.replica import Replica
from replikv.machine.values import encode_value

VALUE = encode_value(1, 64)


def upgraded(limits: Limits | None = None, version: int = KNOWN_VERSION) -> Replica:
    """A replica after the UPGRADE that brings leases."""
    replica = Replica()
    replica.apply(Envelope(CommandKind.CLUSTER, 0, 0, 0, encode_upgrade(Versions(version, 0))).encode())
    if limits is not None:
        replica.apply(Envelope(CommandKind.CLUSTER, 0, 0, 0, encode_set_limits(limits)).encode())
    return replica


def run(replica: Replica, payload: bytes) -> bytes:
    """Execute a map command, and return its result with the status."""
    return replica.apply(Envelope(CommandKind.MAP, 0, 0, 0, payload).encode())


def ok(replica: Replica, payload: bytes) -> bytes:
    result = run(replica, payload)
    assert ResultStatus.OK == result[0], result
    return result[1:]


def grant(replica: Replica, ttl_ms: int = 10_000) -> int:
    return commands.decode_grant_result(ok(replica, commands.encode_grant(ttl_ms)))


def choose(replica: Replica, lease: int, ttl_ms: int = 10_000) -> bool:
    return commands.decode_grant_chosen_result(ok(replica, commands.encode_grant_chosen(lease, ttl_ms)))


def put(replica: Replica, key: bytes, lease: int) -> bytes:
    return run(replica, commands.encode_put(key, VALUE, lease))


def revoke(replica: Replica, lease: int) -> commands.DeletePrefixResult:
    return commands.decode_delete_prefix_result(ok(replica, commands.encode_revoke(lease)))


def keys(replica: Replica) -> list[str]:
    return [key for key, _ in replica.keyspace.scan()]


# -- commands ----------------------------------------------------------------------------------------------------------


def test_lease_ids_are_never_granted_twice() -> None:
    """Ids keep increasing after a revocation and across a snapshot. A grant does not create a revision."""
    replica = upgraded()
    assert [1, 2] == [grant(replica), grant(replica)]
    revoke(replica, 2)
    other = Replica()
    other.restore(replica.snapshot())
    assert [3, 3] == [grant(replica), grant(other)]
    assert 0 == replica.keyspace.revision


def test_ids_that_a_lost_log_may_have_granted_are_skipped() -> None:
    """A replica that starts a new log skips lease ids, because holders of the lost leases may still be running."""
    replica = upgraded()
    grant(replica)
    replica.advance(1000)
    assert 1002 == grant(replica)


def test_revoking_a_lease_deletes_its_keys() -> None:
    """Its keys are deleted at one revision, with its id in the tombstones. Keys of other leases and detached keys
    stay."""
    replica = upgraded()
    first, second = grant(replica), grant(replica)
    for key, lease in ((b"a", first), (b"b", second), (b"c", first), (b"d", first), (b"e", first)):
        assert ResultStatus.OK == put(replica, key, lease)[0]
    put(replica, b"d", 0)
    put(replica, b"e", second)
    revision = replica.keyspace.revision
    assert (revision + 1, 2, False) == revoke(replica, first)
    assert ["b", "d", "e"] == keys(replica)
    ((_, changes),) = replica.keyspace.changes_since(revision)
    assert [("a", first), ("c", first)] == [(key, lease_of(record)) for key, record, _ in changes]


def test_revoking_an_empty_lease_creates_no_revision() -> None:
    replica = upgraded()
    lease = grant(replica)
    assert (0, 0, False) == revoke(replica, lease)
    assert {} == replica.map.leases.table


def test_a_command_with_a_missing_lease_is_rejected_and_changes_nothing() -> None:
    replica = upgraded()
    gone = grant(replica)
    revoke(replica, gone)
    put(replica, b"there", 0)
    revision = replica.keyspace.revision
    for payload in (
        commands.encode_put(b"key", VALUE, gone),
        commands.encode_put(b"key", VALUE, 99),
        commands.encode_update({b"key": VALUE}, gone),
        commands.encode_setdefault(b"key", VALUE, gone),
        commands.encode_compare_and_set(b"key", None, VALUE, gone),
        commands.encode_replace(b"key", VALUE, 0, gone),
        commands.encode_attach(b"there", gone),
        commands.encode_revoke(gone),
    ):
        result = run(replica, payload)
        assert ResultStatus.NO_LEASE == result[0], payload
        assert b"it has expired, was revoked, or was never granted" in result
    assert (revision, ["there"]) == (replica.keyspace.revision, keys(replica))


def test_a_failed_comparison_does_not_check_the_lease() -> None:
    """A missing lease is not an error here, because nothing would have been written."""
    replica = upgraded()
    put(replica, b"key", 0)
    for payload in (
        commands.encode_compare_and_set(b"key", None, VALUE, 99),
        commands.encode_replace(b"key", VALUE, 77, 99),
    ):
        assert not commands.decode_outcome_result(ok(replica, payload)).done


def test_a_conditional_delete_is_not_recorded_as_an_expiry() -> None:
    """The tombstone of a key that a compare-and-set deletes has no lease id."""
    replica = upgraded()
    lease = grant(replica)
    put(replica, b"key", lease)
    assert commands.decode_outcome_result(ok(replica, commands.encode_compare_and_set(b"key", VALUE, None, lease))).done
    ((_, ((_, tombstone, _),)),) = replica.keyspace.changes_since(1)
    assert 0 == lease_of(tombstone)


def test_attach_and_detach_change_the_lease_of_an_existing_key() -> None:
    """Each creates a revision. Attaching a key to its current lease changes nothing, and a missing key cannot be
    attached.
    """
    replica = upgraded()
    lease = grant(replica)
    put(replica, b"key", 0)
    assert (2, True) == commands.decode_outcome_result(ok(replica, commands.encode_attach(b"key", lease)))
    assert (2, True) == commands.decode_outcome_result(ok(replica, commands.encode_attach(b"key", lease)))
    assert (2, False) == commands.decode_outcome_result(ok(replica, commands.encode_attach(b"other", lease)))
    assert ["key"] == replica.keyspace.attachments.keys(lease)
    assert (3, True) == commands.decode_outcome_result(ok(replica, commands.encode_attach(b"key", 0)))
    assert (3, 0, False) == revoke(replica, lease)
    assert ["key"] == keys(replica)


def test_revoking_a_lease_with_many_keys_takes_several_commands() -> None:
    """Keys are deleted in order. After the first command no key can be attached, but the remaining keys can still be
    detached.
    """
    replica = upgraded(Limits(operations=3))
    lease = grant(replica)
    for number in range(8):
        put(replica, b"%d" % number, lease)
    assert (9, 3, True) == revoke(replica, lease)
    assert ({lease}, {lease: 0}) == (replica.map.leases.ending, replica.map.leases.table)
    assert ResultStatus.NO_LEASE == put(replica, b"new", lease)[0]
    assert ResultStatus.NO_LEASE == run(replica, commands.encode_attach(b"7", lease))[0]
    ok(replica, commands.encode_attach(b"3", 0))
    assert (11, 3, True) == revoke(replica, lease)
    assert (12, 1, False) == revoke(replica, lease)
    assert ["3"] == keys(replica)
    assert (set(), {}) == (replica.map.leases.ending, replica.map.leases.table)


def test_a_grant_over_the_lease_limit_is_rejected_until_a_lease_is_revoked() -> None:
    replica = upgraded(Limits(leases=2))
    grant(replica)
    grant(replica)
    assert ResultStatus.OVER_LIMIT == run(replica, commands.encode_grant(1000))[0]
    revoke(replica, 1)
    assert 3 == grant(replica)


@pytest.mark.parametrize(
    "payload",
    [
        commands.encode_grant(0),
        commands.encode_grant(1)[:-1],
        commands.encode_grant(1) + b"?",
        commands.encode_revoke(1)[:-1],
        commands.encode_revoke(1) + b"?",
        commands.encode_attach(b"key", 1)[:-1],
        commands.encode_attach(b"key", 1) + b"?",
    ],
)
def test_a_malformed_lease_command_fails_and_changes_nothing(payload: bytes) -> None:
    replica = upgraded()
    grant(replica)
    put(replica, b"key", 1)
    assert ResultStatus.FAILED == run(replica, payload)[0]
    assert {1: 10_000} == replica.map.leases.table
    assert ["key"] == replica.keyspace.attachments.keys(1)


def test_lease_commands_are_rejected_before_the_upgrade() -> None:
    """This keeps the state identical to that of a replica that runs an older version."""
    replica = Replica()
    for payload in (commands.encode_grant(1000), commands.encode_revoke(1), commands.encode_attach(b"key", 0)):
        result = run(replica, payload)
        assert ResultStatus.FAILED == result[0]
        assert b"upgrade this cluster" in result


# -- chosen ids --------------------------------------------------------------------------------------------------------


def test_a_lease_id_can_be_chosen_unless_it_is_in_use() -> None:
    """The id can be chosen again once its lease is revoked."""
    replica = upgraded()
    assert 1 == grant(replica)
    assert [True, False, False] == [choose(replica, lease) for lease in (77, 77, 1)]
    put(replica, b"key", 77)
    assert (2, 1, False) == revoke(replica, 77)
    revoke(replica, 1)
    assert [True, True, True] == [choose(replica, lease) for lease in (77, 1, ID_MAX)]


def test_granted_ids_never_collide_with_chosen_ids() -> None:
    """From the first chosen id on, the cluster grants ids that cannot be chosen."""
    replica = upgraded()
    grant(replica)
    choose(replica, 2)
    revoke(replica, 2)
    assert NUMBERS.start + 1 == grant(replica)
    for lease in (0, NUMBERS.start, NUMBERS.stop - 1):
        assert ResultStatus.FAILED == run(replica, commands.encode_grant_chosen(lease, 1000))[0]
    assert [1, NUMBERS.start + 1] == list(replica.map.leases.table)


def test_the_largest_ids_can_be_chosen_from_version_3_on() -> None:
    """Members that support only version 2 reject them."""
    assert ResultStatus.FAILED == run(upgraded(version=2), commands.encode_grant_chosen(ID_MAX + 1, 1000))[0]
    assert all(choose(upgraded(version=3), lease) for lease in (ID_MAX + 1, 2**64 - 1))


def test_a_late_revocation_spares_a_new_lease_with_the_same_id() -> None:
    """The leader revokes a lease by its number, which is never reused, rather than by its id."""
    replica = upgraded()
    choose(replica, 77)
    number = replica.map.leases.number_of(77)
    put(replica, b"key", 77)
    assert (2, 1, False) == revoke(replica, number)
    choose(replica, 77)
    assert ResultStatus.NO_LEASE == run(replica, commands.encode_revoke(number))[0]
    assert [77] == list(replica.map.leases.table)


def test_leases_with_chosen_ids_obey_the_lease_limit_and_the_ttl_check() -> None:
    replica = upgraded(Limits(leases=1))
    assert ResultStatus.FAILED == run(replica, commands.encode_grant_chosen(77, 0))[0]
    assert choose(replica, 77)
    assert ResultStatus.OVER_LIMIT == run(replica, commands.encode_grant_chosen(78, 1000))[0]
    assert ResultStatus.OVER_LIMIT == run(replica, commands.encode_grant(1000))[0]


def test_ids_cannot_be_chosen_before_version_2() -> None:
    result = run(upgraded(version=1), commands.encode_grant_chosen(77, 1000))
    assert ResultStatus.FAILED == result[0]
    assert b"upgrade this cluster" in result


def test_snapshots_store_lease_numbers_only_while_chosen_ids_exist() -> None:
    """A restored replica goes on to grant the same ids. Without chosen ids, the lease section reverts to format 1."""
    replica = upgraded()
    grant(replica)
    choose(replica, 77)
    grant(replica)
    other = Replica()
    other.restore(replica.snapshot())
    for each in (replica, other):
        assert [1, 77, NUMBERS.start + 1] == list(each.map.leases.table)
        assert (True, NUMBERS.start + 3) == (choose(each, 78), grant(each))
        assert 2 == next(each.map.leases.snapshot())[0]
        revoke(each, 77)
        revoke(each, 78)
        assert 1 == next(each.map.leases.snapshot())[0]
    assert replica.digest() == other.digest()


# -- snapshots ---------------------------------------------------------------------------------------------------------


def test_a_snapshot_has_the_leases_at_the_time_of_the_call() -> None:
    """Ten thousand leases span several chunks."""
    leases = Leases()
    for _ in range(10_000):
        leases.grant(7)
    leases.begin_revoke(5)
    chunks = leases.snapshot()
    expected = dict(leases.table)
    leases.grant(7)
    leases.end(5)
    restorer = LeasesRestorer()
    count = 0
    for chunk in chunks:
        restorer.feed(chunk)
        count += 1
    restored = restorer.finish()
    assert (expected, {5}, 10_001) == (restored.table, restored.ending, restored.next_id)
    assert list(expected) == list(restored.table)
    assert count > 10


@pytest.mark.parametrize(
    "chunks",
    [
        [b""],
        [b"\x03" + bytes(8)],
        [b"\x01" + (9).to_bytes(8), b"123"],
        [b"\x01" + (2).to_bytes(8), (2).to_bytes(8) + bytes(4)],
        [b"\x02" + (2).to_bytes(8), (77).to_bytes(8) + bytes(4) + (2).to_bytes(8)],
    ],
    ids=["empty", "of another format", "cut off", "a lease that was not granted yet", "a number that was not"],
)
def test_an_invalid_lease_table_is_rejected(chunks: list[bytes]) -> None:
    restorer = LeasesRestorer()
    with pytest.raises(InternalError):  # noqa: PT012  # whichever step sees it
        for chunk in chunks:
            restorer.feed(chunk)
        restorer.finish()


# -- against a model ---------------------------------------------------------------------------------------------------

KEYS = st.sampled_from([b"a", b"b", b"c", b"d", b"e"])
LEASES = st.integers(0, 6) | st.sampled_from([77, *NUMBERS[:4]])
OPERATIONS = 2


class LeasesMachine(RuleBasedStateMachine):
    """Random puts, attachments and ends of leases, with two dicts as the model."""

    def __init__(self) -> None:
        super().__init__()
        self.replica = upgraded(Limits(operations=OPERATIONS))
        self.attached: dict[str, int] = {}
        """key -> lease; 0 is none"""
        self.alive: set[int] = set()
        self.ending: set[int] = set()
        self.granted = 0
        self.numbers: dict[int, int] = {}
        """lease with a chosen id -> its number"""

    @rule()
    def grant(self) -> None:
        self.granted += 1
        self.alive.add(self.granted)
        assert self.granted == grant(self.replica)

    @rule(lease=st.sampled_from([4, 5, 77]))
    def choose(self, lease: int) -> None:
        free = lease not in self.alive | self.ending
        assert free == choose(self.replica, lease)
        if free:
            self.alive.add(lease)
            self.granted = max(self.granted, NUMBERS.start - 1) + 1
            self.numbers[lease] = self.granted

    @rule(key=KEYS, lease=LEASES)
    def put(self, key: bytes, lease: int) -> None:
        done = not lease or lease in self.alive
        assert (ResultStatus.OK if done else ResultStatus.NO_LEASE) == put(self.replica, key, lease)[0]
        if done:
            self.attached[key.decode()] = lease

    @rule(first=KEYS, second=KEYS, lease=LEASES)
    def update(self, first: bytes, second: bytes, lease: int) -> None:
        done = not lease or lease in self.alive
        result = run(self.replica, commands.encode_update({first: VALUE, second: VALUE}, lease))
        assert (ResultStatus.OK if done else ResultStatus.NO_LEASE) == result[0]
        if done:
            self.attached |= {first.decode(): lease, second.decode(): lease}

    @rule(key=KEYS, lease=LEASES)
    def attach(self, key: bytes, lease: int) -> None:
        result = run(self.replica, commands.encode_attach(key, lease))
        if lease and lease not in self.alive:
            assert ResultStatus.NO_LEASE == result[0]
            return
        assert (key.decode() in self.attached) == commands.decode_outcome_result(result[1:]).done
        if key.decode() in self.attached:
            self.attached[key.decode()] = lease

    @rule(key=KEYS)
    def increment(self, key: bytes) -> None:
        """The key keeps its lease, ending or not."""
        ok(self.replica, commands.encode_increment(key, VALUE))
        self.attached.setdefault(key.decode(), 0)

    @rule(key=KEYS)
    def delete(self, key: bytes) -> None:
        ok(self.replica, commands.encode_delete(key))
        self.attached.pop(key.decode(), None)

    @rule(lease=LEASES)
    def revoke(self, lease: int) -> None:
        """Revoke a lease by its id or by its number."""
        result = run(self.replica, commands.encode_revoke(lease))
        lease = next((each for each, number in self.numbers.items() if number == lease), lease)
        if lease not in self.alive | self.ending:
            assert ResultStatus.NO_LEASE == result[0]
            return
        doomed = sorted(key for key, other in self.attached.items() if other == lease)
        _, deleted, more = commands.decode_delete_prefix_result(result[1:])
        assert (min(len(doomed), OPERATIONS), len(doomed) > OPERATIONS) == (deleted, more)
        for key in doomed[:OPERATIONS]:
            del self.attached[key]
        self.alive.discard(lease)
        self.ending.discard(lease)
        if more:
            self.ending.add(lease)
        else:
            self.numbers.pop(lease, None)

    @rule()
    def restore(self) -> None:
        restored = Replica()
        restored.restore(self.replica.snapshot())
        assert self.replica.digest() == restored.digest()
        self.replica = restored

    @invariant()
    def agrees(self) -> None:
        keyspace, leases = self.replica.keyspace, self.replica.map.leases
        assert self.attached == {key: lease_of(record) for key, record in keyspace.scan()}
        assert (self.alive, self.ending) == ({lease for lease in leases.table if leases.alive(lease)}, leases.ending)
        assert sorted(map(leases.number_of, leases.table)) == list(map(leases.number_of, leases.table))

    @invariant()
    def every_lease_of_a_record_is_in_the_table(self) -> None:
        keyspace, leases = self.replica.keyspace, self.replica.map.leases
        assert keyspace.attachments.leases() <= leases.table.keys()
        for lease in leases.table:
            expected = sorted(key for key, other in self.attached.items() if other == lease)
            assert (expected, len(expected)) == (keyspace.attachments.keys(lease), keyspace.attachments.count(lease))


LeasesMachine.TestCase.settings = settings(max_examples=60, stateful_step_count=40)
TestLeases = LeasesMachine.TestCase


@pytest.mark.parametrize(
    ("version", "kind", "payload"),
    [
        (4, CommandKind.MAP, commands.encode_with_ttl(1, commands.encode_put(b"new", VALUE))),
        (4, CommandKind.CLUSTER, encode_checkpoint(5, {1: 9})),
        (4, CommandKind.CLUSTER, encode_renew([1])),
        (5, CommandKind.MAP, commands.encode_with_ttl(0, commands.encode_put(b"new", VALUE))),
        (5, CommandKind.MAP, commands.encode_with_ttl(1, commands.encode_put(b"new", b""))),
        (5, CommandKind.MAP, commands.encode_with_ttl(1, commands.encode_delete(b"key"))),
        (5, CommandKind.MAP, commands.encode_with_ttl(1, commands.encode_with_ttl(1, b""))),
        (5, CommandKind.MAP, commands.encode_with_ttl(1, b"")),
        (5, CommandKind.CLUSTER, encode_checkpoint(5, {1: 9, 2: 9})[:-1]),
        (5, CommandKind.CLUSTER, encode_checkpoint(5, {})[:-1]),
        (5, CommandKind.CLUSTER, encode_renew([1, 2])[:-1]),
    ],
)
def test_an_expiry_command_that_is_malformed_or_not_enabled_changes_nothing(version, kind, payload):
    replica = upgraded(version=version)
    put(replica, b"key", grant(replica))
    before = list(replica.map.leases.snapshot())
    assert ResultStatus.OK != replica.apply(Envelope(kind, 0, 0, 0, payload).encode())[0]
    assert (before, ["key"]) == (list(replica.map.leases.snapshot()), keys(replica))


def test_a_recorded_deadline_never_applies_to_a_later_lease_with_the_same_id():
    replica = upgraded()
    choose(replica, 7)
    checkpoint = Envelope(CommandKind.CLUSTER, 0, 0, 0, encode_checkpoint(5, {NUMBERS.start: 9})).encode()
    replica.apply(checkpoint)
    assert {NUMBERS.start: 9} == replica.map.leases.deadlines_ms
    revoke(replica, 7)
    choose(replica, 7)
    replica.apply(checkpoint)
    assert {} == replica.map.leases.deadlines_ms
