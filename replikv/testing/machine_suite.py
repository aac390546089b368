"""The contract of a state machine, as tests: subclass ``MachineSuite`` to run them on your own machine.

::

    class TestMyMachine(MachineSuite):
        def make_machine(self):
            return MyMachine()

        def commands(self):
            return [b"deposit 5", b"withdraw 7", b"nonsense"]

The tests find what makes replicas differ: a result that depends on more than the commands, a snapshot that changes with
later commands, a restore that stops half-way. They test only what your commands reach: give many, also commands that
your machine rejects.
"""

# ruff: noqa: SIM300 - assertions read expected == actual

from __future__ import annotations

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

__all__ = ["MachineSuite"]

_FINGERPRINT: Final = "from replikv.testing.machine_suite import print_fingerprint; print_fingerprint()"
_HASH_SEEDS: Final = ("1", "2")
_REPEATS: Final = 3
"""Measurements of each step. The fastest one counts, so that a busy computer does not fail a test."""

Answer = tuple[str, bytes]
"""The outcome of a command: the name of its exception, or an empty string; and the result."""


class Interrupted(Exception):  # noqa: N818  # raised by a test's own source, not an error of replikv
    """The source of a snapshot failed."""


class MachineSuite(abc.ABC):
    """Tests of the contract of :class:`~replikv.StateMachine`."""

    step_s_max: ClassVar[float] = 0.01
    """Longest time for one command or one chunk of a snapshot. The process does nothing else meanwhile."""
    chunk_bytes_max: ClassVar[int] = 1024 * 1024
    """Largest chunk of a snapshot. 64 KiB is a good size."""

    @abc.abstractmethod
    def make_machine(self) -> StateMachine:
        """Return a new machine, as each peer creates one."""

    @abc.abstractmethod
    def commands(self) -> Sequence[bytes]:
        """Return commands that reach all code of the machine, rejected ones included.

        Each call must return the same commands, a few hundred at most.
        """

    def make_former_machine(self) -> StateMachine | None:
        """Return the machine of the previous version, if there is one. A new machine must behave like it until
        activated.
        """
        return None

    # -- determinism ---------------------------------------------------------------------------------------------------

    def test_equal_commands_make_equal_machines(self) -> None:
        """Results, exceptions and snapshots are functions of the commands."""
        one, other = self.make_machine(), self.make_machine()
        for position, command in enumerate(self.commands(), 1):
            assert answer(one, position, command) == answer(other, position, command), f"command {position} differs"
        assert content(one) == content(other)

    def test_another_process_comes_to_the_same(self) -> None:
        """Another process has other string hashes: the order of a set must not show in a result or a snapshot."""
        if "<locals>" in type(self).__qualname__:
            pytest.skip("the suite's class is defined in a function: another process cannot import it")
        found = {seed: fingerprint_elsewhere(type(self), seed) for seed in _HASH_SEEDS}
        assert {fingerprint(self)} == set(found.values()), "the result of the commands depends on the process"

    def test_results_are_bytes(self) -> None:
        """A peer answers any other type with an error."""
        machine = self.make_machine()
        for position, command in enumerate(self.commands(), 1):
            _, result = answer(machine, position, command)
            assert bytes is type(result), f"the result of command {position}"

    def test_a_command_that_raises_changes_nothing(self) -> None:
        """The caller gets the exception, and the machine is unchanged."""
        machine = self.make_machine()
        before = content(machine)
        for position, command in enumerate(self.commands(), 1):
            error, _ = answer(machine, position, command)
            after = content(machine)
            assert not error or before == after, f"command {position} raised {error}, but changed the state"
            before = after

    # -- snapshots -----------------------------------------------------------------------------------------------------

    def test_a_snapshot_is_pinned_when_it_is_taken(self) -> None:
        """Commands that are applied before or while the chunks are read do not change them."""
        commands = self.commands()
        for taken_at in sample_positions(len(commands)):
            machine, still = self.make_machine(), self.make_machine()
            run(machine, commands[:taken_at])
            run(still, commands[:taken_at])
            chunks = machine.snapshot()
            read: list[bytes] = []
            for position, command in enumerate(commands[taken_at:], taken_at + 1):
                answer(machine, position, command)
                read += [chunk for chunk in [next(chunks, b"")] if position % 3 == 0 or chunk]
            read += chunks
            assert content(still) == b"".join(read), (
                f"later commands changed the snapshot taken after {taken_at} commands"
            )

    def test_a_snapshot_changes_nothing(self) -> None:
        """This also holds for a snapshot that is read in part."""
        machine, still = self.make_machine(), self.make_machine()
        for position, command in enumerate(self.commands(), 1):
            next(machine.snapshot(), None)
            assert answer(still, position, command) == answer(machine, position, command)
        assert content(still) == content(machine)

    def test_a_restored_machine_is_equal(self) -> None:
        """The restored machine has the same snapshot and digest, and answers later commands alike."""
        commands = self.commands()
        for taken_at in sample_positions(len(commands)):
            machine, restored = self.make_machine(), self.make_machine()
            run(machine, commands[:taken_at])
            restored.restore(machine.snapshot())
            assert content(machine) == content(restored)
            assert machine.digest() == restored.digest()
            for position, command in enumerate(commands[taken_at:], taken_at + 1):
                expected = answer(machine, position, command)
                assert expected == answer(restored, position, command), f"command {position}, restored at {taken_at}"
            assert content(machine) == content(restored)
            assert machine.digest() == restored.digest()

    def test_restore_takes_any_chunks(self) -> None:
        """The bytes are those of the snapshot, but the chunks may have any size, down to one byte."""
        machine = self.make_machine()
        run(machine, self.commands())
        data = content(machine)
        for size in (1, 7, 64 * 1024, len(data) + 1):
            restored = self.make_machine()
            restored.restore(data[start : start + size] for start in range(0, len(data), size))
            assert data == content(restored), f"restored from chunks of {size} bytes"

    def test_restore_replaces_everything(self) -> None:
        """Nothing remains of the machine's earlier state."""
        commands = self.commands()
        for taken_at in sample_positions(len(commands)):
            source, target = self.make_machine(), self.make_machine()
            run(source, commands[:taken_at])
            run(target, commands)
            target.restore(source.snapshot())
            assert content(source) == content(target), f"restored at {taken_at}"
            assert source.digest() == target.digest()

    def test_a_restore_that_fails_changes_nothing(self) -> None:
        """An error of the source of chunks reaches the caller, at any position, and the machine is unchanged."""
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
        """Each command and each chunk stays below ``step_s_max`` in the fastest of several measurements."""
        commands = self.commands()
        applied: list[list[float]] = []
        made: list[list[float]] = []
        for _ in range(_REPEATS):
            machine = self.make_machine()
            applied.append([seconds(machine, position, command) for position, command in enumerate(commands, 1)])
            made.append(list(chunk_seconds(machine.snapshot)))
        for what, measured in (("command", applied), ("chunk", made)):
            fastest = [min(tries) for tries in zip(*measured, strict=True)]
            slow = {number: taken for number, taken in enumerate(fastest, 1) if taken > self.step_s_max}
            assert {} == slow, f"each {what} listed here took more than {self.step_s_max} s"

    def test_chunks_are_small(self) -> None:
        """Chunks are bytes, and small enough to hold up the loop only briefly."""
        machine = self.make_machine()
        run(machine, self.commands())
        for number, chunk in enumerate(machine.snapshot(), 1):
            assert bytes is type(chunk)
            assert self.chunk_bytes_max >= len(chunk), f"chunk {number} has {len(chunk)} bytes"

    # -- versions ------------------------------------------------------------------------------------------------------

    def test_a_machine_that_was_told_nothing_keeps_to_version_1(self) -> None:
        """Without ``activate``, a machine behaves like version 1: other peers may not know a later one."""
        activated, not_activated = self.make_machine(), self.make_machine()
        activated.activate(1)
        for position, command in enumerate(self.commands(), 1):
            assert answer(activated, position, command) == answer(not_activated, position, command)
        assert content(activated) == content(not_activated)

    def test_every_version_is_the_same_on_every_machine(self) -> None:
        """A machine activated between two commands and one activated before a restore behave alike."""
        commands = self.commands()
        middle = len(commands) // 2
        for version in range(1, self.make_machine().version + 1):
            one, restored = self.make_machine(), self.make_machine()
            run(one, commands[:middle])
            one.activate(version)
            restored.activate(version)
            restored.restore(one.snapshot())
            for position, command in enumerate(commands, middle + 1):
                assert answer(one, position, command) == answer(restored, position, command), f"version {version}"
            assert content(one) == content(restored)
            assert one.digest() == restored.digest()

    def test_a_new_version_waits_for_its_activation(self) -> None:
        """Until its activation, a machine has the results and the state of the former machine."""
        previous, machine = self.make_former_machine(), self.make_machine()
        if previous is None:
            pytest.skip("make_former_machine returns no machine")
        assert machine.version > previous.version, "raise the version of the new machine"
        for one in (previous, machine):
            one.activate(previous.version)
        for position, command in enumerate(self.commands(), 1):
            assert answer(previous, position, command) == answer(machine, position, command), f"command {position}"
        assert content(previous) == content(machine)
        machine.activate(machine.version)
        machine.restore(previous.snapshot())


# -- driving a machine -------------------------------------------------------------------------------------------------


def answer(machine: StateMachine, position: int, command: bytes) -> Answer:
    """Apply a command and return its outcome, as every replica does."""
    try:
        return "", machine.apply(position, command)
    except MemoryError:
        raise
    except Exception as exc:
        return type(exc).__qualname__, b""


def run(machine: StateMachine, commands: Sequence[bytes]) -> None:
    """Apply all commands, from position 1 on."""
    for position, command in enumerate(commands, 1):
        answer(machine, position, command)


def content(machine: StateMachine) -> bytes:
    """Return the whole state."""
    return b"".join(machine.snapshot())


def sample_positions(count: int) -> list[int]:
    """Return positions to test among ``count`` commands: both ends, and some between."""
    return sorted({0, 1, count // 3, count // 2, count - 1, count} & set(range(count + 1)))


def interrupted(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the pieces, then raise an error."""
    yield from pieces
    raise Interrupted


def seconds(machine: StateMachine, position: int, command: bytes) -> float:
    """Measure one command."""
    began = time.perf_counter()
    answer(machine, position, command)
    return time.perf_counter() - began


def chunk_seconds(snapshot: object) -> Iterator[float]:
    """Measure each chunk; the first measurement includes the call of ``snapshot``."""
    assert callable(snapshot)
    began = time.perf_counter()
    for _ in snapshot():
        yield time.perf_counter() - began
        began = time.perf_counter()
    yield time.perf_counter() - began


# -- in another process ------------------------------------------------------------------------------------------------


def fingerprint(suite: MachineSuite) -> str:
    """Return a digest of all results, and of the state after each command."""
    machine = suite.make_machine()
    digest = hashlib.sha256()
    for position, command in enumerate(suite.commands(), 1):
        error, result = answer(machine, position, command)
        state = content(machine)
        for part in (command, error.encode(), result, state, machine.digest()):
            digest.update(len(part).to_bytes(8) + part)
    return digest.hexdigest()


def fingerprint_elsewhere(suite: type[MachineSuite], hash_seed: str) -> str:
    """Compute the fingerprint in another process."""
    done = subprocess.run(  # noqa: S603  # this interpreter, and a suite that it has already loaded
        [sys.executable, "-c", _FINGERPRINT, inspect.getfile(suite), suite.__qualname__],
        env={**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
        capture_output=True,
        text=True,
        check=False,
    )
    assert 0 == done.returncode, f"another process could not run the machine:\n{done.stderr}"
    return done.stdout.split()[-1]


def print_fingerprint() -> None:
    """Print the fingerprint: the program of the other process. Its arguments are a suite's file and class."""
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
