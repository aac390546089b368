"""Hooks that report the activity of each simulated process's driver to the oracle."""

import functools
import hashlib
import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Concatenate

from replikv.machine.replica import Replica
from replikv.peer.applier import Applier
from replikv.peer.driver import Driver
from replikv.peer.snapshots.taking import SnapshotTaker
from replikv.raft.entries import Entry, SnapshotMetadata
from replikv.raft.messages import Message
from replikv.raft.reads import ReadState
from replikv.storage.base import Storage
from replikv.testing.simulator.disks import Mount
from replikv.testing.simulator.oracle import ObservedNode, Oracle
from replikv.testing.simulator.world import InvariantViolationError, violated

__all__ = ["ObservedApplier", "ObservedSnapshotTaker", "Observer"]


def _check[**P](method: Callable[Concatenate[Observer, P], None]) -> Callable[Concatenate[Observer, P], None]:
    """Decorate a check so that it is skipped in a killed process.

    If the check raises, the exception fails the simulation directly, so that the peer's code cannot catch it.
    """

    @functools.wraps(method)
    def checked(self: Observer, /, *arguments: P.args, **more: P.kwargs) -> None:
        if not (self.process.exited or self.oracle.closed):
            try:
                method(self, *arguments, **more)
            except Exception as exc:
                self.process.world.fail(exc)

    return checked


class Observer(ObservedNode):
    """An observer that reports one driver's activity to the oracle."""

    def __init__(self, oracle: Oracle, mount: Mount, driver: Driver, storage: Storage) -> None:
        super().__init__(mount, driver, storage)
        self.oracle = oracle
        self._line = ""
        self._route, self._since, self._contact_tick = (0, ""), 0.0, 0
        assert isinstance(driver.applier, ObservedApplier)
        assert isinstance(driver.snapshots.taker, ObservedSnapshotTaker)
        driver.applier.observer = driver.snapshots.taker.observer = self
        self._began()

    @_check
    def _began(self) -> None:
        self.oracle.began(self)

    @_check
    def sending(self, message: Message) -> None:
        """Check a message that the driver is about to send."""
        self.oracle.sending(self, message)

    @_check
    def read_started(self, context: int) -> None:
        """Record the start of a linearizable read.

        Also check that the node did not use the same ReadIndex context before a restart.
        """
        if self.oracle.readers.setdefault((self.node_id, context), self.process) is not self.process:
            violated(
                "linearizable reads",
                f"{self.node_id} reused a read context, so it could accept a late response meant for its previous"
                " process",
            )
        self.oracle.core.read_asked(self.node_id, context)

    @_check
    def read_confirmed(self, read: ReadState) -> None:
        """Check the index at which a linearizable read was confirmed."""
        self.oracle.observe(self)
        if self.oracle.core.read_answered(self.node_id, read):
            self.process.world.counts["reads confirmed"] += 1

    def iteration_finished(self) -> None:
        """Record any contact with a leader, and check the node after a driver iteration."""
        # A tick in the same iteration as the leader's message leaves the counter at 1.
        elapsed, before = self.raft.leader_contact_elapsed, self._contact_tick
        self._contact_tick = self.driver.ticks - elapsed
        heard = elapsed == 0 or (elapsed == 1 and self._contact_tick > before)
        if self.raft.leader and (heard or self.raft.leader == self.node_id):
            now, route = self.process.world.now, (self.raft.term, self.raft.leader)
            was_leaderless = self.oracle.leaderless_s(self) > self.driver.settings.election_timeout_s
            self.oracle.led_at[self.incarnation][self.raft.term] = now
            if route != self._route or was_leaderless:
                self._route, self._since = route, now
            if now > self._since + 3 * self.driver.settings.heartbeat_interval_s:
                self.oracle.settled_at[self.incarnation] = now
        self._check_iteration()

    @_check
    def _check_iteration(self) -> None:
        if self.process.world.with_transcript:
            raft = self.raft
            line = (
                f"{self.node_id} is {raft.role} of term {raft.term}, entries to {raft.log.last_index()}, committed"
                f" {raft.log.committed}, applied {self.driver.applier.index}"
            )
            if line != self._line:
                self._line = line
                self.process.world.log(line)
        self.oracle.after_iteration(self)

    @_check
    def notify_oracle(self, check: Callable[..., None], *arguments: object) -> None:
        """Call an Oracle method, passing this node as its first argument."""
        check(self.oracle, self, *arguments)


class ObservedApplier(Applier):
    """An Applier that reports to the oracle.

    This applier checks the clock after every command, so it can pause in the middle of a log entry, even a small one.
    """

    commands_per_clock_check = 1
    observer: Observer

    def __init__(self, replica: Replica, index: int, term: int, on_results: Any, on_membership: Any) -> None:
        def results(commands: Sequence[bytes], results: Sequence[bytes]) -> None:
            self.observer.notify_oracle(Oracle.applied, commands, results)
            on_results(commands, results)

        def membership(entry: Entry) -> None:
            on_membership(entry)
            self.observer.notify_oracle(Oracle.observe)

        super().__init__(replica, index, term, results, membership)

    def add(self, entries: Sequence[Entry]) -> None:
        """See :meth:`Applier.add`."""
        self.observer.notify_oracle(Oracle.committed, entries, self._pending[-1].index if self._pending else self.index)
        super().add(entries)

    def apply(self, until: float, clock: Callable[[], float]) -> list[Entry]:
        """Call :meth:`Applier.apply` with a clock that advances every time it is read."""
        options, driver = self.observer.process.world.options, self.observer.driver
        now = clock() if self.at_boundary else clock() + options.apply_look_s  # resuming an entry takes time too
        done = super().apply(until, itertools.count(now, options.apply_look_s).__next__)
        if options.drills and not self.at_boundary:
            driver.snapshots.requested = True  # as if the application had just requested a snapshot
        return done


class ObservedSnapshotTaker(SnapshotTaker):
    """A SnapshotTaker that reports each snapshot's digest to the oracle."""

    observer: Observer

    def begin(self, metadata: SnapshotMetadata, chunks: Iterator[bytes]) -> None:
        """See :meth:`SnapshotTaker.begin`."""

        def hashed() -> Iterator[bytes]:
            digest = hashlib.sha256()
            for chunk in filter(None, chunks):
                digest.update(len(chunk).to_bytes(8) + chunk)
                yield chunk
            self.observer.notify_oracle(Oracle.snapshot_seen, metadata, digest.digest())

        if not self.observer.driver.applier.at_boundary:
            self.observer.process.world.fail(
                InvariantViolationError(
                    "equal snapshots: a snapshot was started while an entry was only partially applied"
                )
            )
        self.observer.notify_oracle(Oracle.compare_machines)
        super().begin(metadata, hashed() if self._storage.keeps_snapshots else chunks)
