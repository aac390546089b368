"""The results and snapshots of the application's StateMachine, including those of code that has bugs."""

import contextlib
import inspect
from collections.abc import Iterator
from typing import Final, cast

from replikv.errors import StorageError
from replikv.machine.base import StateMachine
from replikv.machine.envelope import ResultStatus

__all__ = [
    "RETURNED_NONE",
    "MachineSnapshotError",
    "RaisedResult",
    "capture_snapshot",
    "raising_original",
    "result_of",
    "was_applied",
]

# Replicas store and hash results, so these bytes never change.
_OK: Final = bytes([ResultStatus.OK])
_RAISED: Final = bytes([ResultStatus.FAILED]) + b"the state machine raised "
_RETURNED: Final = bytes([ResultStatus.FAILED]) + b"the state machine returned "


class MachineSnapshotError(StorageError):
    """The StateMachine's ``snapshot`` raised the exception in ``__cause__``.

    The message does not quote that exception, which may contain a secret, because other members get to see it.
    """


@contextlib.contextmanager
def raising_original() -> Iterator[None]:
    """Replace a MachineSnapshotError with the application's own exception, in a call that the application made."""
    try:
        yield
    except MachineSnapshotError as exc:
        original = cast("Exception", exc.__cause__)
        raise original from original.__cause__


class RaisedResult(bytes):
    """A command's result, together with the exception that ``apply`` raised on this replica. It is never stored."""

    cause: Exception


def result_of(returned: object, raised: Exception | None = None) -> bytes:
    """Encode what ``apply`` returned or raised as a command's result."""
    if raised is not None:
        return _RAISED + type(raised).__qualname__.encode()
    if type(returned) is not bytes:
        return _RETURNED + f"{type(returned).__qualname__}, not bytes".encode()
    return _OK + returned


RETURNED_NONE: Final = result_of(None)


def was_applied(result: bytes) -> bool:
    """Return whether a command took effect. It did if ``apply`` returned, even if its result counts as a failure."""
    return result.startswith((_OK, _RETURNED))


def capture_snapshot(machine: StateMachine) -> Iterator[bytes]:
    """Return the chunks of the machine's current state.

    A generator function does not run until its first chunk is read, by which time later commands may have been applied.
    Its chunks are therefore read at once, even if a subclass passes them on, and copied, as it may reuse a buffer.
    """
    chunks = machine.snapshot()
    methods = (inspect.unwrap(kind.snapshot) for kind in type(machine).__mro__ if hasattr(kind, "snapshot"))
    return iter([b"".join([chunk]) for chunk in chunks] if any(map(inspect.isgeneratorfunction, methods)) else chunks)
