"""The digest of a replica is a function of the log. It changes as soon as the state or a result differs."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from replikv.machine import commands
from replikv.machine.base import StateMachine
from replikv.machine.cluster_settings import Versions, encode_upgrade
from replikv.machine.digests import DIGESTS_MAX, INTERVAL, NO_DIGEST, DigestHistory, StateDigest
from replikv.machine.envelope import CommandKind, Envelope
from replikv.machine.replica import Replica

ONE = StateDigest(b"1" * 16, NO_DIGEST)


def envelope(kind: int, payload: bytes, session: int = 0, sequence: int = 0) -> bytes:
    return Envelope(kind, session, sequence, 0, payload).encode()


UPGRADE = envelope(CommandKind.CLUSTER, encode_upgrade(Versions(1, 0)))
REGISTER = envelope(CommandKind.REGISTER, b"node", sequence=77)


def put(number: int) -> bytes:
    return envelope(CommandKind.MAP, commands.encode_put(b"k%d" % (number % 9), b"\x01"))


class Fixed(StateMachine):
    """A machine with a digest that the test sets."""

    def __init__(self, told: Any = b"") -> None:
        self.told = told

    def apply(self, position: int, command: bytes) -> bytes:
        return b""

    def digest(self) -> bytes:
        if isinstance(self.told, BaseException):
            raise self.told
        return self.told  # type: ignore[no-any-return]  # that is the test

    def snapshot(self) -> Iterator[bytes]:
        return iter(())

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Not called."""


def noted(replica: Replica, log: list[bytes]) -> dict[int, StateDigest | None]:
    """Apply the log, and return the digests by position."""
    replica.apply_many(log)
    return {position: replica.digests.get(position) for position in range(replica.position + 1)}


LOG = [UPGRADE, REGISTER, *map(put, range(3 * INTERVAL))]
MACHINE_LOG = [envelope(CommandKind.CLUSTER, encode_upgrade(Versions(1, 1))), *LOG[1:]]


def test_a_digest_is_recorded_every_64_positions_after_the_first_upgrade() -> None:
    found = noted(Replica(), [*map(put, range(100)), *LOG])
    assert [2 * INTERVAL, 3 * INTERVAL, 4 * INTERVAL] == [position for position, digest in found.items() if digest]
    assert 3 == len({digest for digest in found.values() if digest})


@pytest.mark.portable
@settings(max_examples=60)
@given(upgrade_at=st.integers(0, 150), cuts=st.lists(st.integers(1, 130), max_size=20), restore_at=st.integers(0, 300))
def test_digests_do_not_depend_on_entry_boundaries(upgrade_at: int, cuts: list[int], restore_at: int) -> None:
    """Peers get the same digests even if they batch commands differently or restore snapshots at different
    positions.
    """
    log = [*map(put, range(250))]
    log.insert(upgrade_at, UPGRADE)
    whole, cut = Replica(), Replica()
    whole.apply_many(log)
    restored = 0
    while cut.position < len(log):
        if not restored and cut.position >= restore_at:
            chunks = list(cut.snapshot())
            cut = Replica()
            cut.restore(chunks)
            restored = cut.position
        cut.apply_many(log[cut.position : cut.position + (cuts.pop() if cuts else 64)])
    assert (whole.digest(), whole.cluster_settings.checksum) == (cut.digest(), cut.cluster_settings.checksum)
    for position in range(restored + 1, len(log) + 1):
        assert whole.digests.get(position) == cut.digests.get(position)
    assert [] == [position for position in range(restored + 1) if restored and cut.digests.get(position) is not None]


def test_digests_of_a_replaced_state_are_dropped() -> None:
    """After a snapshot is installed, or a new log begins, the digests of the former state are dropped."""
    source, restored, ahead = Replica(), Replica(), Replica()
    for replica in (source, restored, ahead):
        replica.apply_many(LOG)
        assert 3 == len(replica.digests)
    restored.restore(list(source.snapshot()))
    ahead.advance(1000)
    assert [0, 0] == [len(restored.digests), len(ahead.digests)]


@pytest.mark.parametrize(
    "odd",
    [
        pytest.param(envelope(CommandKind.MAP, commands.encode_put(b"k1", b"\x02")), id="another value"),
        pytest.param(envelope(CommandKind.MAP, commands.encode_put(b"k1", b"\x01", 1)), id="a lease that is not there"),
        pytest.param(envelope(CommandKind.MAP, commands.encode_delete(b"k1")), id="a key that is gone"),
        pytest.param(envelope(CommandKind.MAP, commands.encode_delete(b"none")), id="another answer, no change"),
        pytest.param(envelope(CommandKind.MAP, commands.encode_grant(1000)), id="a lease"),
        pytest.param(envelope(CommandKind.MAP, commands.encode_compact(5)), id="the floor"),
        pytest.param(REGISTER, id="a session"),
    ],
)
def test_any_difference_changes_the_next_digest(odd: bytes) -> None:
    """The next digest differs, even if all later commands are equal."""
    log = [UPGRADE, *map(put, range(2 * INTERVAL))]
    one, other = noted(Replica(), log), noted(Replica(), [*log[:60], odd, *log[61:]])
    assert one[INTERVAL] is not None
    assert one[INTERVAL] != other[INTERVAL]


@pytest.mark.parametrize(
    "lose",
    [
        pytest.param(lambda replica: replica.keyspace.compact(5), id="the floor"),
        pytest.param(lambda replica: replica.sessions.table.clear(), id="the sessions"),
        pytest.param(lambda replica: setattr(replica.map.leases, "next_id", 1), id="which lease is granted next"),
        pytest.param(lambda replica: replica.map.leases.table.clear(), id="the leases"),
        pytest.param(lambda replica: setattr(replica.keyspace, "state_bytes", 0), id="how large it is"),
        pytest.param(lambda replica: setattr(replica.cluster_settings, "checksum", 0), id="what was answered before"),
    ],
)
def test_a_lost_part_of_the_state_changes_the_digest(lose: Callable[[Replica], object]) -> None:
    """Losing the sessions, the leases or other bookkeeping changes the digest, even though all results are
    still equal.
    """
    grant = envelope(CommandKind.MAP, commands.encode_grant(1000))
    log = [UPGRADE, REGISTER, grant, *map(put, range(2 * INTERVAL))]
    one, other = Replica(), Replica()
    assert one.apply_many(log[:60]) == other.apply_many(log[:60])
    lose(other)
    assert one.apply_many(log[60:]) == other.apply_many(log[60:])
    assert one.digests.get(INTERVAL) is not None
    assert one.digests.get(INTERVAL) != other.digests.get(INTERVAL)


@pytest.mark.parametrize(
    ("told", "shown"),
    [
        (b"", False),
        (b"state", True),
        (LookupError("details that differ"), True),
        (bytearray(b"no bytes"), True),
        (None, True),
    ],
)
def test_the_digest_of_a_machine_is_compared_unless_empty(told: object, shown: bool) -> None:
    """If ``digest`` fails in the same way on every replica, the digests are still equal."""
    digest = noted(Replica(Fixed(told)), MACHINE_LOG)[INTERVAL]
    assert digest is not None
    assert shown == (digest.machine != NO_DIGEST)
    assert digest.state == getattr(noted(Replica(Fixed(b"other")), MACHINE_LOG)[INTERVAL], "state", None)
    assert digest.machine == getattr(noted(Replica(Fixed(told)), MACHINE_LOG)[INTERVAL], "machine", None)
    assert digest.machine != getattr(noted(Replica(Fixed(b"other")), MACHINE_LOG)[INTERVAL], "machine", None)


def test_a_memory_error_in_digest_is_raised() -> None:
    """It cannot become part of the digest, because it does not occur on every replica."""
    with pytest.raises(MemoryError):
        Replica(Fixed(MemoryError())).apply_many(MACHINE_LOG)


def test_a_machine_that_is_not_in_use_has_no_digest():
    """Until every member has the machine, a replica with it equals one without it."""
    assert noted(Replica(), LOG) == noted(Replica(Fixed(b"state")), LOG)


@pytest.mark.parametrize(
    ("other", "agrees"),
    [
        (ONE, True),
        (StateDigest(b"2" * 16, NO_DIGEST), False),
        (StateDigest(b"1" * 16, b"m" * 16), True),
    ],
)
def test_machines_are_compared_only_if_both_have_a_digest(other: StateDigest, agrees: bool) -> None:
    """The state is always compared. The machine is compared only if both replicas have its digest."""
    assert agrees == ONE.agrees(other) == other.agrees(ONE)


def test_different_state_machine_digests_disagree() -> None:
    """The string form of a digest shows both the state part and the state machine part."""
    one, other = StateDigest(b"1" * 16, b"m" * 16), StateDigest(b"1" * 16, b"n" * 16)
    assert one.agrees(one)
    assert not one.agrees(other)
    assert ("31" * 16, f"{'31' * 16}+{'6d' * 16}") == (str(ONE), str(one))


def test_the_digest_history_drops_its_oldest_entries_and_can_be_cleared() -> None:
    digests = DigestHistory()
    for number in range(DIGESTS_MAX + 5):
        digests.add(number, ONE)
    assert (DIGESTS_MAX, None, ONE, DIGESTS_MAX + 4) == (len(digests), digests.get(4), digests.get(5), digests.newest)
    digests.clear()
    assert (0, None, 0) == (len(digests), digests.get(5), digests.newest)
