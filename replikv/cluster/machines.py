"""Carries the application's StateMachine from one run of a cluster to the next, and logs its exceptions."""

import copy
from collections.abc import Callable
from typing import Final

import trio

from replikv.errors import ConfigurationError
from replikv.machine.base import StateMachine
from replikv.machine.replica import Replica
from replikv.masking import HIDDEN
from replikv.process.forks import ForkGuard
from replikv.process.logs import Deduplicator, get_logger

__all__ = ["MachineErrors", "MachineKeeper", "copy_machine"]

_fork_guard: Final = ForkGuard()
"""Keeps a child from inheriting a half-applied command, or a lock that ``apply`` holds."""


class MachineKeeper:
    """Remembers a state machine's initial state, to which every replay of the log has to return."""

    def __init__(self, machine: StateMachine | None) -> None:
        self._machine = machine
        # A snapshot from before the first start, or the exception that taking it raised.
        self._initial: list[bytes] | Exception | None = None
        self._template: StateMachine | None = None
        # The last replica that was given the state machine, unless that has been reset since.
        self._replica: Replica | None = None

    def prepare(self, *, keeps_state: bool) -> None:
        """Prepare for a run. Raises ConfigurationError.

        With ``keeps_state``, the application can go on reading the current state until the next replica replaces it.
        """
        if self._machine is not None and self._initial is None:
            try:
                self._initial = list(self._machine.snapshot())
            except Exception as exc:  # only matters if the cluster is restarted
                self._initial = exc
        elif isinstance(self._initial, Exception):
            raise ConfigurationError(
                "this Cluster cannot be restarted, because its StateMachine's snapshot() failed before the first start;"
                " create a new Cluster with a new state machine"
            ) from self._initial
        elif not keeps_state:
            self._reset()

    def _reset(self) -> None:
        if self._machine is not None and self._replica is not None and isinstance(self._initial, list):
            self._machine.activate(1)
            self._machine.restore(iter(self._initial))
            self._replica = None

    def template(self) -> StateMachine | None:
        """Return a copy in the initial state, from which each run copies the state machine of the host's peer."""
        if self._template is None:
            self._reset()
            self._template = copy_machine(self._machine)
        return self._template

    def attach(self, replica: Replica, errors: MachineErrors, *, may_be_inherited: bool) -> None:
        """Tell a new replica which state its state machine holds, how to reset it, and where its exceptions go."""
        replica.on_custom_error = errors.log
        if self._machine is not None and isinstance(self._initial, list):
            replica.initial_custom = self._initial
            replica.predecessor = self._replica and (self._replica.predecessor or self._replica)
            self._replica = replica
            if may_be_inherited:
                replica.custom_guard = _fork_guard.lock


class MachineErrors:
    """Logs the exceptions that one replica's state machine raises."""

    def __init__(self, node_id: str, redact: Callable[[str], str], knows_secrets: Callable[[], bool]) -> None:
        """``knows_secrets`` is false while ``redact`` may lack a secret in the map, as when the log is replayed."""
        self._log = get_logger("machine", clock=trio.current_time, redact=redact, node=node_id)
        self._without_texts = get_logger("machine", clock=trio.current_time, redact=lambda _: HIDDEN, node=node_id)
        self._knows_secrets = knows_secrets
        self._recent = Deduplicator(trio.current_time)

    def log(self, method: str, position: int, error: Exception) -> None:
        """Implement :attr:`Replica.on_custom_error`.

        Repeats are recognized by their class and traceback. Refusals tend to differ in their messages, and would
        otherwise be slow to mask and crowd out a rare exception.
        """
        knows_secrets, lines = self._knows_secrets(), _trim_traceback(error)
        if (repeated := self._recent.record((method, str(knows_secrets), type(error).__qualname__, *lines))) is None:
            return
        log = self._log if knows_secrets else self._without_texts
        log = log.bind(position=position, **({"repeated": repeated} if repeated else {}))
        # A handler that shows local variables would print the command, or the state.
        if method == "apply":
            log.exception("state machine refused a command", exc_info=error, level="info", with_variables=False)
        else:
            log.exception("state machine snapshot failed", exc_info=error, with_variables=False)


def _trim_traceback(error: Exception) -> list[str]:
    """Drop the frames of earlier calls, which pile up in a reused exception. Return the locations of the others."""
    lines, first = list[str](), error.__traceback__
    link = first
    while first is not None and link is not None:
        lines.append(f"{link.tb_frame.f_code.co_name}:{link.tb_lineno}")
        if link.tb_next is not None and link.tb_next.tb_frame.f_code is first.tb_frame.f_code:
            link.tb_next = None
        link = link.tb_next
    return lines


def copy_machine(machine: StateMachine | None) -> StateMachine | None:
    """Return a deep copy of a state machine. Raises ConfigurationError."""
    try:
        return copy.deepcopy(machine)
    except TypeError as exc:
        raise ConfigurationError(
            f"workers=True needs a second {type(machine).__name__} for the host's peer, but copy.deepcopy"
            f" failed: {exc}; give the class a __deepcopy__ method"
        ) from exc
