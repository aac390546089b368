"""Records a history of operations while the clients run."""

import dataclasses
import math
import threading
from collections.abc import Callable
from types import TracebackType
from typing import Any, Final, Self

from replikv.errors import EncodingError, UnavailableError
from replikv.testing.linearizability.history import Operation

__all__ = ["Call", "Recorder"]

_SURELY_NOT_APPLIED: Final = (UnavailableError, EncodingError)


class Recorder:
    """Records operations and their responses.

    ``clock`` is a function that returns the time in seconds, such as ``trio.current_time`` or ``time.monotonic``.

    A recorder's timestamps are strictly increasing, which preserves the order of events. If the clock has not advanced
    (as with trio's MockClock between sleeps), the next larger float is used. Clients may be tasks or threads. If
    clients run in several processes, each process needs its own recorder, and all recorders must use a shared clock.

    The recorder does not copy values, so do not mutate them after recording them.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._calls: list[Call] = []
        self._last = -math.inf
        self._lock = threading.Lock()

    def call(
        self, client: str | int, op: str, key: str | None = None, *, value: Any = None, expect: Any = None
    ) -> Call:
        """Return a context manager that records one operation.

        ::

            with recorder.call(client, "get", "x") as op:
                op.ok(await store.get("x", ABSENT))
        """
        return Call(self, client, op, key, value, expect)

    def history(self) -> list[Operation]:
        """Return all operations so far, in call order. Operations without a response have the status "unknown"."""
        with self._lock:
            return [call.operation for call in self._calls]

    def _begin(self, call: Call) -> None:
        with self._lock:
            call.operation = dataclasses.replace(call.operation, called=self._now())
            self._calls.append(call)

    def _end(self, call: Call, **answer: Any) -> None:
        with self._lock:
            call.operation = dataclasses.replace(call.operation, returned=self._now(), **answer)

    def _now(self) -> float:
        self._last = max(self._clock(), math.nextafter(self._last, math.inf))
        return self._last


class Call:
    """An operation in progress. Call ``ok`` to record its response and its return time.

    Exceptions are recorded and then propagate. UnavailableError and EncodingError mean that the operation was not
    applied. After any other exception, such as OutcomeUnknownError or a cancellation, the outcome is unknown. An
    exception raised after ``ok`` or ``fail`` does not change the record. Leaving the ``with`` block normally without
    calling either method raises RuntimeError, and the outcome is unknown.
    """

    def __init__(
        self, recorder: Recorder, client: str | int, op: str, key: str | None, value: Any, expect: Any
    ) -> None:
        self._recorder = recorder
        self.operation = Operation(client=client, op=op, key=key, value=value, expect=expect, called=0.0)
        """The operation as recorded so far. ``called`` is set on entering the ``with`` block."""

    def __enter__(self) -> Self:
        self._recorder._begin(self)
        return self

    def ok(self, result: Any = None, rev: int | None = None, *, value: Any = None) -> None:
        """Record that the operation took effect, along with its response.

        If ``value`` is not None, it replaces the value passed to ``call``. Use it when the written value is not known
        until the operation completes, as with ``transact``.
        """
        asked = self.operation.value if value is None else value
        self._answer(status="ok", result=result, rev=rev, value=asked)

    def fail(self) -> None:
        """Record that the operation did not take effect, and never will."""
        self._answer(status="fail")

    def __exit__(
        self, kind: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self.operation.returned is not None:
            return
        if isinstance(exc, _SURELY_NOT_APPLIED):
            self.fail()
        elif exc is None:
            raise RuntimeError(
                f"no response was recorded for {self.operation}; call ok() or fail() in the 'with' block"
            )

    def _answer(self, **answer: Any) -> None:
        if self.operation.returned is not None:
            raise RuntimeError(f"{self.operation} already has a response")
        self._recorder._end(self, **answer)
