"""Runs an application's StateMachine in simulated peers, and checks its contract on every call."""

import datetime
import gc
import importlib
import inspect
import os
import random
import sys
import time
from collections.abc import Iterable, Iterator
from types import FrameType
from typing import Any, Final

from replikv.machine.base import StateMachine
from replikv.machine.custom import capture_snapshot
from replikv.testing.simulator.world import violated

__all__ = ["CheckedStateMachine", "StateMachineFactory"]

_CLOCKS: Final = frozenset(
    getattr(time, name + suffix)
    for name in ("time", "monotonic", "perf_counter", "process_time", "thread_time")
    for suffix in ("", "_ns")
)
_OTHERS: Final = frozenset({os.urandom, os.getpid})
_NOW: Final = frozenset({"now", "utcnow", "today"})
_GLOBAL_RANDOM: Final = random.getrandbits.__self__  # type: ignore[attr-defined]  # bound to the global Random instance
_COMMANDS_PINNED: Final = 5
"""The number of commands to apply between taking a snapshot and reading its chunks."""
_LOGGERS: Final = frozenset({"logging", "structlog"})
"""Logging packages, which are allowed to read the clock because logging does not change the state."""


class StateMachineFactory:
    """Creates the state machine for each peer in a run, and generates the clients' commands."""

    def __init__(self, machine: str, commands: str) -> None:
        """Import ``machine`` and ``commands``, given as ``module:name``. Raises ValueError if either is invalid."""
        self._machine_class = _load(machine)
        if not (inspect.isclass(self._machine_class) and issubclass(self._machine_class, StateMachine)):
            raise ValueError(f"{machine} must be a subclass of StateMachine")
        if commands:
            self._commands = _load(commands)
        elif (found := getattr(self._machine_class, "commands", None)) is not None:
            self._commands = found
        else:
            raise ValueError(
                f"no command generator for {machine}; give it a static method commands(random) that returns a"
                " command, or name a function with --commands MODULE:FUNCTION"
            )
        try:
            command = self._commands(random.Random(0))  # noqa: S311  # a trial call before the run
        except Exception as exc:
            raise ValueError(f"the command generator raised {type(exc).__name__}: {exc}") from exc
        if type(command) is not bytes:
            raise ValueError(f"the command generator must return bytes, not {type(command).__name__}")
        self.violation = ""
        """A description of the state machine's contract violation, if any.

        It is recorded instead of raised, because the peer would treat an exception as a failed command.
        """

    def make(self) -> CheckedStateMachine:
        """Return a new state machine for a process."""
        return CheckedStateMachine(self, self._machine_class())

    def command(self, random: random.Random) -> bytes:
        """Generate the next command for a client."""
        command: bytes = self._commands(random)
        return command


class CheckedStateMachine(StateMachine):
    """A wrapper that checks the behavior of the application's state machine."""

    def __init__(self, machine_factory: StateMachineFactory, machine: StateMachine) -> None:
        self._factory = machine_factory
        self._machine = machine
        self._name = type(machine).__qualname__
        vars(self)["version"] = machine.version
        # Describes the last snapshot: (state when it was taken, its unread chunks, number of commands still to apply
        # before the chunks are verified).
        self._pinned: tuple[bytes, Iterator[bytes], int] | None = None

    def __deepcopy__(self, memo: object) -> CheckedStateMachine:
        return self._factory.make()

    def activate(self, version: int) -> None:
        """Delegate to the wrapped state machine."""
        self._machine.activate(version)

    def digest(self) -> bytes:
        """Return the wrapped state machine's digest."""
        return self._machine.digest()

    def content(self) -> bytes:
        """Return the entire serialized state."""
        return b"".join(self._machine.snapshot())

    def apply(self, position: int, command: bytes) -> bytes | None:
        """Apply a command, checking that it reads no clock, uses no randomness and does not alter the last snapshot."""
        before, collects = sys.getprofile(), gc.isenabled()
        gc.disable()  # a collection could run unrelated finalizers that read the clock
        sys.setprofile(self._profile_hook)
        try:
            return self._machine.apply(position, command)
        finally:
            sys.setprofile(before)
            if collects:
                gc.enable()
            self._check_pinned()

    def _profile_hook(self, frame: FrameType, event: str, function: Any) -> None:
        """Record any nondeterministic call made during ``apply``. This is a ``sys.setprofile`` hook."""
        if event == "c_call" and not self._factory.violation and (called := _forbidden(function)):
            where = _caller(frame)
            if where is not None:
                self._factory.violation = (
                    f"{self._name}.apply calls {called} at {where}, so replicas would diverge; include that value in"
                    " the command instead"
                )

    def snapshot(self) -> Iterator[bytes]:
        """Return a copy of the snapshot's chunks.

        A second snapshot is taken and read a few commands later, to check that those commands did not alter it.
        """
        chunks = list(self._machine.snapshot())
        self._pinned = b"".join(chunks), capture_snapshot(self._machine), _COMMANDS_PINNED
        return iter(chunks)

    def _check_pinned(self) -> None:
        if self._pinned is None:
            return
        expected, chunks, left = self._pinned
        self._pinned = (expected, chunks, left - 1) if left > 1 else None
        if self._pinned is None and b"".join(chunks) != expected:
            self._factory.violation = (
                f"{self._name}.snapshot shares state with the state machine, so commands applied after the call"
                " changed its chunks; return a copy instead"
            )

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Restore a snapshot, and check that the resulting state matches it."""
        self._pinned = None
        expected = list(chunks)
        self._machine.restore(iter(expected))
        if self.content() != b"".join(expected):
            violated("state machine", f"the state of {self._name} after restore differs from the snapshot it was given")


def _load(name: str) -> Any:
    """Import and return the object named by ``module:name``. Raises ValueError if that fails."""
    module, colon, attribute = name.partition(":")
    if not colon or not attribute:
        raise ValueError(f"expected MODULE:NAME, such as bank:Bank, not {name!r}")
    try:
        found = importlib.import_module(module)
        for part in attribute.split("."):
            found = getattr(found, part)
    except (ImportError, AttributeError) as exc:
        raise ValueError(f"{name} cannot be imported: {exc}") from exc
    return found


def _forbidden(function: Any) -> str | None:
    """Return a description of ``function`` if it is a nondeterministic built-in, and None otherwise."""
    name, owner = getattr(function, "__name__", ""), getattr(function, "__self__", None)
    if owner is _GLOBAL_RANDOM:
        return "the random module"
    if name in _NOW and inspect.isclass(owner) and issubclass(owner, datetime.date):
        return f"{owner.__qualname__}.{name}()"
    try:
        if function in _CLOCKS or function in _OTHERS:
            return f"{function.__module__.replace('posix', 'os')}.{name}()"
    except TypeError:  # a method of an unhashable object
        pass
    return None


def _caller(frame: FrameType | None) -> str | None:
    """Return the file and line of the nearest application code in the call stack, starting at ``frame``.

    Return None if the call came from a logger.
    """
    while frame is not None:
        module = frame.f_globals.get("__name__", "").partition(".")[0]
        if module in _LOGGERS:
            return None
        if module not in sys.stdlib_module_names:
            return f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"
        frame = frame.f_back
    return None
