"""Contract tests for state machines. Subclass ``MachineSuite`` to run them against your own state machine.

::

    class TestMyMachine(MachineSuite):
        def make_machine(self):
            return MyMachine()

        def commands(self):
            return [b"deposit 5", b"withdraw 7", b"nonsense"]

The tests detect bugs that make replicas diverge, such as a result that depends on something other than the commands, a
snapshot that is affected by later commands, or a restore that fails halfway. They only cover the code that your
commands exercise, so provide plenty, including commands that your state machine rejects.
"""

# ruff: noqa: SIM300 - assertions read expected == actual

import abc
import hashlib
import importlib.util
import inspect
import os
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from typing import ClassVar, Final

import pytest

from replikv.machine.base import StateMachine
from replikv.machine.custom import capture_snapshot

__all__ = ["MachineSuite"]

_FINGERPRINT: Final = "from replikv.testing.machine_suite import print_fingerprint; print_fingerprint()"
_HASH_SEEDS: Final = ("1", "2")
_REPEATS: Final = 3
"""How many times each step is timed. Only the fastest run counts, so that a busy host does not fail the test."""

Answer = tuple[str, bytes]
"""A command's outcome: the name of the exception that it raised (or an empty string), and its result."""


class Interrupted(Exception):  # noqa: N818  # raised by the suite itself, not a replikv error
    """Simulates a failure while snapshot chunks are being read."""


class MachineSuite(abc.ABC):
    """Tests that a state machine meets the :class:`~replikv.StateMachine` contract."""

    step_s_max: ClassVar[float] = 0.01
    """The time limit for applying one command or producing one snapshot chunk, since both block the event loop."""
    chunk_bytes_max: ClassVar[int] = 1024 * 1024
    """The maximum size of a snapshot chunk. 64 KiB is a good size to aim for."""

    @abc.abstractmethod
    def make_machine(self) -> StateMachine:
        """Return a new state machine, created the same way as on each peer."""

    @abc.abstractmethod
    def commands(self) -> Sequence[bytes]:
        """Return commands that exercise all of the state machine's code, including commands that it rejects.

        Every call must return the same commands. Keep the list to a few hundred at most.
        """

    def make_former_machine(self) -> StateMachine | None:
        """Return an instance of the state machine's previous version, or None if there is none.

        The new version must behave like the previous one until it is activated.
        """
        return None

    # -- determinism ---------------------------------------------------------------------------------------------------

    def test_equal_commands_make_equal_machines(self) -> None:
        """Results, exceptions and snapshots depend only on the commands."""
        one, other = self.make_machine(), self.make_machine()
        for position, command in enumerate(self.commands(), 1):
            assert answer(one, position, command) == answer(other, position, command), f"command {position} differs"
        assert content(one) == content(other)

    def test_another_process_comes_to_the_same(self) -> None:
        """Results and snapshots do not depend on set order, which varies with each process's hash seed."""
        if "<locals>" in type(self).__qualname__:
            pytest.skip("the suite class is defined inside a function, so a subprocess cannot import it")
        found = {seed: fingerprint_elsewhere(type(self), seed) for seed in _HASH_SEEDS}
        assert {fingerprint(self)} == set(found.values()), "the commands give different results in another process"

    def test_results_are_bytes(self) -> None:
        """Results must be bytes or None, because a peer turns a result of any other type into an error."""
        machine = self.make_machine()
        for position, command in enumerate(self.commands(), 1):
            _, result = answer(machine, position, command)
            assert bytes is type(result), f"the result of command {position} is not bytes"

    def test_a_command_that_raises_changes_nothing(self) -> None:
        """If a command raises, the caller receives the exception and the state is unchanged."""
        machine = self.make_machine()
        before = content(machine)
        for position, command in enumerate(self.commands(), 1):
            error, _ = answer(machine, position, command)
            after = content(machine)
            assert not error or before == after, f"command {position} raised {error}, but changed the state"
            before = after

    # -- snapshots -----------------------------------------------------------------------------------------------------

    def test_a_snapshot_is_pinned_when_it_is_taken(self) -> None:
        """A snapshot is not affected by commands that are applied before or while its chunks are read."""
        commands = self.commands()
        for taken_at in sample_positions(len(commands)):
            machine, still = self.make_machine(), self.make_machine()
            run(machine, commands[:taken_at])
            run(still, commands[:taken_at])
            chunks = capture_snapshot(machine)
            read: list[bytes] = []
            for position, command in enumerate(commands[taken_at:], taken_at + 1):
                answer(machine, position, command)
                read += [chunk for chunk in [next(chunks, b"")] if position % 3 == 0 or chunk]
            read += chunks
            assert content(still) == b"".join(read), (
                f"later commands changed the snapshot taken after {taken_at} commands"
            )

    def test_a_snapshot_changes_nothing(self) -> None:
        """Taking a snapshot does not change the state, even if the snapshot is only partially read."""
        machine, still = self.make_machine(), self.make_machine()
        for position, command in enumerate(self.commands(), 1):
            next(capture_snapshot(machine), None)
            assert answer(still, position, command) == answer(machine, position, command)
        assert content(still) == content(machine)

    def test_a_restored_machine_is_equal(self) -> None:
        """A restored state machine has the same snapshot, digest and later results as the original."""
        commands = self.commands()
        for taken_at in sample_positions(len(commands)):
            machine, restored = self.make_machine(), self.make_machine()
            run(machine, commands[:taken_at])
            restored.restore(capture_snapshot(machine))
            assert content(machine) == content(restored)
            assert machine.digest() == restored.digest()
            for position, command in enumerate(commands[taken_at:], taken_at + 1):
                expected = answer(machine, position, command)
                assert expected == answer(restored, position, command), f"command {position}, restored at {taken_at}"
            assert content(machine) == content(restored)
            assert machine.digest() == restored.digest()

    def test_restore_takes_any_chunks(self) -> None:
        """``restore`` accepts a snapshot's bytes in chunks of any size, down to a single byte."""
        machine = self.make_machine()
        run(machine, self.commands())
        data = content(machine)
        for size in (1, 7, 64 * 1024, len(data) + 1):
            restored = self.make_machine()
            restored.restore(data[start : start + size] for start in range(0, len(data), size))
            assert data == content(restored), f"restored from chunks of {size} bytes"

    def test_restore_replaces_everything(self) -> None:
        """After a restore, nothing remains of the previous state."""
        commands = self.commands()
        for taken_at in sample_positions(len(commands)):
            source, target = self.make_machine(), self.make_machine()
            run(source, commands[:taken_at])
            run(target, commands)
            target.restore(capture_snapshot(source))
            assert content(source) == content(target), f"restored at {taken_at}"
            assert source.digest() == target.digest()

    def test_a_restore_that_fails_changes_nothing(self) -> None:
        """If reading a chunk fails at any point, the error reaches the caller and the state is unchanged."""
        commands = self.commands()
        source = self.make_machine()
        run(source, commands)
        data = content(source)
        pieces = [data[start : start + 1 + len(data) // 10] for start in range(0, len(data), 1 + len(data) // 10)]
        for whole in range(len(pieces) + 1):
            target, still = self.make_machine(), self.make_machine()
            run(target, commands[: len(commands) // 2])
            run(still, commands[: len(commands) // 2])
            with pytest.raises(Interrupted):
                target.restore(interrupted(pieces[:whole]))
            assert content(still) == content(target), f"{whole} of {len(pieces)} pieces were read"
            assert still.digest() == target.digest()
            for position, command in enumerate(commands, len(commands) + 1):
                assert answer(still, position, command) == answer(target, position, command)

    # -- time and size -------------------------------------------------------------------------------------------------

    def test_no_step_takes_long(self) -> None:
        """Applying a command or producing a snapshot chunk takes at most ``step_s_max``.

        Each step is timed several times, and only the fastest run counts.
        """
        commands = self.commands()
        applied: list[list[float]] = []
        made: list[list[float]] = []
        for _ in range(_REPEATS):
            machine = self.make_machine()
            applied.append([seconds(machine, position, command) for position, command in enumerate(commands, 1)])
            made.append(list(chunk_seconds(machine)))
        for what, measured in (("command", applied), ("chunk", made)):
            fastest = [min(tries) for tries in zip(*measured, strict=True)]
            slow = {number: taken for number, taken in enumerate(fastest, 1) if taken > self.step_s_max}
            assert {} == slow, f"each {what} listed here took more than {self.step_s_max} s"

    def test_chunks_are_small(self) -> None:
        """Snapshot chunks are bytes, and are small enough to block the event loop only briefly."""
        machine = self.make_machine()
        run(machine, self.commands())
        for number, chunk in enumerate(capture_snapshot(machine), 1):
            assert bytes is type(chunk)
            assert self.chunk_bytes_max >= len(chunk), f"chunk {number} has {len(chunk)} bytes"

    # -- versions ------------------------------------------------------------------------------------------------------

    def test_a_machine_that_was_told_nothing_keeps_to_version_1(self) -> None:
        """A state machine acts as version 1 until ``activate`` is called, since other peers may not be upgraded yet."""
        activated, not_activated = self.make_machine(), self.make_machine()
        activated.activate(1)
        for position, command in enumerate(self.commands(), 1):
            assert answer(activated, position, command) == answer(not_activated, position, command)
        assert content(activated) == content(not_activated)

    def test_every_version_is_the_same_on_every_machine(self) -> None:
        """A version behaves the same whether it is activated on a running state machine or on a new one.

        After activation, the new state machine is restored from a snapshot of the running one.
        """
        commands = self.commands()
        middle = len(commands) // 2
        for version in range(1, self.make_machine().version + 1):
            one, restored = self.make_machine(), self.make_machine()
            run(one, commands[:middle])
            one.activate(version)
            restored.activate(version)
            restored.restore(capture_snapshot(one))
            for position, command in enumerate(commands, middle + 1):
                assert answer(one, position, command) == answer(restored, position, command), f"version {version}"
            assert content(one) == content(restored)
            assert one.digest() == restored.digest()

    def test_a_new_version_waits_for_its_activation(self) -> None:
        """Until it is activated, a new version produces the same results and state as the previous version."""
        previous, machine = self.make_former_machine(), self.make_machine()
        if previous is None:
            pytest.skip("make_former_machine returned None")
        assert machine.version > previous.version, "increase the new state machine's version"
        for one in (previous, machine):
            one.activate(previous.version)
        for position, command in enumerate(self.commands(), 1):
            assert answer(previous, position, command) == answer(machine, position, command), f"command {position}"
        assert content(previous) == content(machine)
        machine.activate(machine.version)
        machine.restore(capture_snapshot(previous))


# -- driving a state machine -------------------------------------------------------------------------------------------


def answer(machine: StateMachine, position: int, command: bytes) -> Answer:
    """Apply a command and return its outcome, as every replica does."""
    try:
        return "", b"" if (result := machine.apply(position, command)) is None else result
    except MemoryError:
        raise
    except Exception as exc:
        return type(exc).__qualname__, b""


def run(machine: StateMachine, commands: Sequence[bytes]) -> None:
    """Apply all commands, starting at position 1."""
    for position, command in enumerate(commands, 1):
        answer(machine, position, command)


def content(machine: StateMachine) -> bytes:
    """Return the state machine's full snapshot as bytes."""
    return b"".join(capture_snapshot(machine))


def sample_positions(count: int) -> list[int]:
    """Return the points at which to test a sequence of ``count`` commands: the start, the end and a few in between.

    Each point is the number of commands that have been applied so far.
    """
    return sorted({0, 1, count // 3, count // 2, count - 1, count} & set(range(count + 1)))


def interrupted(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the pieces, then raise Interrupted."""
    yield from pieces
    raise Interrupted


def seconds(machine: StateMachine, position: int, command: bytes) -> float:
    """Return how many seconds it takes to apply one command."""
    began = time.perf_counter()
    answer(machine, position, command)
    return time.perf_counter() - began


def chunk_seconds(machine: StateMachine) -> Iterator[float]:
    """Yield the time taken to produce each chunk. The first value includes the call to ``snapshot``."""
    began = time.perf_counter()
    for _ in capture_snapshot(machine):
        yield time.perf_counter() - began
        began = time.perf_counter()
    yield time.perf_counter() - began


# -- in another process ------------------------------------------------------------------------------------------------


def fingerprint(suite: MachineSuite) -> str:
    """Return a digest of every command's result and of the state after each command."""
    machine = suite.make_machine()
    digest = hashlib.sha256()
    for position, command in enumerate(suite.commands(), 1):
        error, result = answer(machine, position, command)
        state = content(machine)
        for part in (command, error.encode(), result, state, machine.digest()):
            digest.update(len(part).to_bytes(8) + part)
    return digest.hexdigest()


def fingerprint_elsewhere(suite: type[MachineSuite], hash_seed: str) -> str:
    """Compute the fingerprint in a subprocess with the given hash seed."""
    done = subprocess.run(  # noqa: S603  # runs this interpreter on an already loaded suite
        [sys.executable, "-c", _FINGERPRINT, inspect.getfile(suite), suite.__qualname__],
        env={**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
        capture_output=True,
        text=True,
        check=False,
    )
    assert 0 == done.returncode, f"the state machine failed to run in a subprocess:\n{done.stderr}"
    return done.stdout.split()[-1]


def print_fingerprint() -> None:
    """Print a suite's fingerprint. This is the subprocess's entry point; its arguments are the file and class name."""
    path, name = sys.argv[1:]
    spec = importlib.util.spec_from_file_location("machine_under_test", path)
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    suite: object = module
    for part in name.split("."):
        suite = getattr(suite, part)
    assert isinstance(suite, type)
    made = suite()
    assert isinstance(made, MachineSuite)
    sys.stdout.write(f"{fingerprint(made)}\n")
