"""Applies committed entries to the replica in order, a time slice at a time."""

from collections import deque
from collections.abc import Callable, Sequence

from replikv.machine.envelope import unpack_commands
from replikv.machine.replica import Replica
from replikv.raft.entries import Entry, EntryKind

__all__ = ["Applier"]

COMMANDS_PER_CLOCK_CHECK = 64
"""The maximum number of commands applied between two clock checks (about 0.5 ms of work). The clock is checked sooner
if the commands make many changes."""


class Applier:
    """Applies committed entries and reports the results.

    Invariant: the replica has applied all entries up to ``index``, plus the first ``_offset`` commands of the next one.
    A snapshot may only be taken ``at_boundary``, because its state must correspond exactly to its index.
    """

    commands_per_clock_check = COMMANDS_PER_CLOCK_CHECK

    def __init__(
        self,
        replica: Replica,
        index: int,
        term: int,
        on_results: Callable[[Sequence[bytes], Sequence[bytes]], None],
        on_membership: Callable[[Entry], None],
    ) -> None:
        self._replica = replica
        self._on_results = on_results
        self._on_membership = on_membership
        self.index = index
        """The index of the last fully applied entry."""
        self.term = term
        """The term of the last fully applied entry."""
        self.commands = 0
        """The number of commands applied so far."""
        self._pending: deque[Entry] = deque()
        # The commands of the entry that is being applied, and how many of them are done.
        self._commands: list[bytes] | None = None
        self._offset = 0

    @property
    def at_boundary(self) -> bool:
        """Whether the applier is between entries, rather than partway through one."""
        return self._commands is None

    @property
    def behind(self) -> bool:
        """Whether any committed entries are waiting to be applied."""
        return bool(self._pending)

    def add(self, entries: Sequence[Entry]) -> None:
        """Queue committed entries, which must be in log order."""
        self._pending.extend(entries)

    def apply(self, until: float, clock: Callable[[], float]) -> list[Entry]:
        """Apply pending entries until the clock reaches ``until``, and return those that were completed."""
        done: list[Entry] = []
        while self._pending:
            entry = self._pending[0]
            if entry.kind == EntryKind.MEMBERSHIP:
                self._on_membership(entry)
            elif entry.data and not self._apply_commands(entry, until, clock):
                return done
            self._pending.popleft()
            self.index, self.term = entry.index, entry.term
            done.append(entry)
            if clock() >= until:
                return done
        return done

    def _apply_commands(self, entry: Entry, until: float, clock: Callable[[], float]) -> bool:
        """Apply an entry's commands until the clock reaches ``until``, and return whether all of them were applied."""
        if self._commands is None:
            self._commands, self._offset = unpack_commands(entry.data), 0
        first = self._offset  # always make progress, because reading the clock may take longer than a short slice
        while self._offset < len(self._commands):
            if self._offset > first and clock() >= until:
                return False
            commands = self._commands[self._offset : self._offset + self.commands_per_clock_check]
            results = self._replica.apply_some(commands)
            self._offset += len(results)
            self.commands += len(results)
            self._on_results(commands[: len(results)], results)
        self._commands = None
        return True

    def installed(self, index: int, term: int) -> None:
        """Skip ahead to a newly installed snapshot, which already includes the pending entries."""
        self._pending.clear()
        self._commands = None
        self.index, self.term = index, term
