"""Committed entries are applied in time slices, in order and exactly once, and the applied index tracks the state."""

from collections.abc import Sequence

import pytest

from replikv.machine.commands import encode_increment, encode_put
from replikv.machine.envelope import CommandKind, Envelope, pack_commands
from replikv.machine.replica import Replica
from replikv.peer.applier import COMMANDS_PER_CLOCK_CHECK, Applier
from replikv.raft.entries import Entry, EntryKind
from replikv.raft.membership import MembershipChange

NEVER = float("inf")


class Record:
    """Records the calls of an applier, in order."""

    def __init__(self) -> None:
        self.replica = Replica()
        self.told: list[object] = []
        self.applier = Applier(self.replica, 0, 0, self.results, self.told.append)
        self.now = 0.0

    def results(self, commands: Sequence[bytes], results: Sequence[bytes]) -> None:
        assert len(commands) == len(results)
        self.told.append(len(commands))

    def clock(self) -> float:
        """Each look at this clock takes a second."""
        self.now += 1.0
        return self.now

    def apply(self, looks: float = NEVER) -> list[int]:
        """Apply until the clock was read so many times."""
        return [entry.index for entry in self.applier.apply(self.now + looks, self.clock)]


def large(number: int) -> bytes:
    """A command after which the replica ends its part."""
    return Envelope(CommandKind.MAP, 0, 0, 0, encode_put(b"k%d" % number, b"\x59\xc0\x00" + bytes(0xC000))).encode()


def entry(index: int, commands: int, term: int = 1) -> Entry:
    command = Envelope(CommandKind.MAP, 0, 0, 0, encode_increment(b"n", b"\x01")).encode()
    return Entry(index, term, pack_commands([command] * commands))


@pytest.fixture
def record() -> Record:
    return Record()


def test_entries_are_applied_in_order(record: Record) -> None:
    """Empty entries and membership changes keep their places."""
    change = Entry(3, 1, MembershipChange().encode(), EntryKind.MEMBERSHIP)
    record.applier.add([entry(1, 2), Entry(2, 1)])
    record.applier.add([change, entry(4, 1, term=2)])
    assert record.applier.behind
    assert [1, 2, 3, 4] == record.apply()
    assert [2, change, 1] == record.told
    assert (4, 2) == (record.applier.index, record.applier.term)
    assert 3 == record.replica.position
    assert not record.applier.behind
    assert [] == record.apply()


def test_a_time_slice_can_end_mid_entry_and_the_next_resumes_there(record: Record) -> None:
    """A long entry takes several slices, and counts as applied after its last command."""
    count = 6 * COMMANDS_PER_CLOCK_CHECK + 1
    record.applier.add([entry(1, count), entry(2, 1)])
    taken: list[list[int]] = []
    while record.applier.behind:
        before = record.replica.position
        taken.append(record.apply(looks=2))
        assert 1 <= record.replica.position - before <= 2 * COMMANDS_PER_CLOCK_CHECK
        assert record.applier.index == sum(map(len, taken))
        assert record.applier.at_boundary == (record.replica.position in {count, count + 1})
    assert [1, 2] == [index for indexes in taken for index in indexes]
    assert [] == taken[0]
    assert count + 1 == record.replica.position


def test_a_time_slice_makes_progress_even_if_its_deadline_has_passed(record: Record) -> None:
    record.applier.add([entry(1, 1)])
    assert [1] == record.apply(looks=0)


def test_an_entry_is_resumed_even_if_every_deadline_has_passed(record: Record) -> None:
    record.applier.add([entry(1, 2 * COMMANDS_PER_CLOCK_CHECK + 1)])
    assert [[], [], [1]] == [record.apply(looks=0) for _ in range(3)]


def test_a_snapshot_replaces_pending_entries(record: Record) -> None:
    """This includes the rest of an entry that is partly applied."""
    record.applier.add([entry(1, 2 * COMMANDS_PER_CLOCK_CHECK), entry(2, 1)])
    assert [] == record.apply(looks=1)
    assert not record.applier.at_boundary
    record.applier.installed(7, 3)
    assert (7, 3) == (record.applier.index, record.applier.term)
    assert record.applier.at_boundary
    assert not record.applier.behind
    record.applier.add([entry(8, 1, term=3)])
    assert [8] == record.apply()


def test_the_rest_of_a_partly_applied_entry_comes_next(record: Record) -> None:
    """If the replica returns early after a large command, the rest of the entry is applied in the same time slice."""
    record.applier.add([Entry(1, 1, pack_commands([large(number) for number in range(3)]))])
    assert [1] == record.apply()
    assert [1, 1, 1] == record.told
    assert 3 == len(record.replica.map.keyspace)
