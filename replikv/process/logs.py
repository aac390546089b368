"""The logger of all modules of replikv.

If the application has configured structlog, lines go there. Otherwise they go to the standard library's ``logging``:
loggers below ``replikv`` without handlers. So by default, warnings go to standard error, and nothing goes to standard
output. This is decided for each line, since an application may configure structlog after it has made a cluster.

A problem may last for hours, such as a peer with a wrong secret, and must not write a line for each attempt. So an
equal line within ``REPEAT_S`` is counted instead of written, and the next written one has that count.
"""

from __future__ import annotations

import contextlib
import inspect
import logging
import os
import threading
import time
import traceback
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

import structlog

__all__ = ["CAUSES_MAX", "REPEAT_S", "Logger", "describe", "get_logger"]

REPEAT_S: Final = 60.0
"""An equal line is written once within this time."""

CAUSES_MAX: Final = 64
"""The number of different lines that a logger remembers, and the most that it writes within ``REPEAT_S``: some lines
have text that other processes have sent."""

FORK_WAIT_S: Final = 1.0
"""How long a fork waits for the end of a line."""

_LEVELS: Final = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}


class _ForkGuard:
    """A fork waits until no other thread writes a line.

    The application's logging may have locks, such as that of structlog for a file. If another thread held one during a
    fork, the child would wait for it for ever.
    """

    def __init__(self) -> None:
        self.writing = threading.RLock()
        self._forking = threading.local()

    def before_fork(self) -> None:
        """Wait, but not for ever: the line may wait for this thread."""
        self._forking.holds = self.writing.acquire(timeout=FORK_WAIT_S)

    def after_fork_in_parent(self) -> None:
        """Let other threads write again."""
        if self._forking.holds:
            self.writing.release()

    def _after_fork_in_child(self) -> None:
        """The child does not have the other threads."""
        self.writing = threading.RLock()


_fork_guard: Final = _ForkGuard()

if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_fork_guard.before_fork,
        after_in_parent=_fork_guard.after_fork_in_parent,
        after_in_child=_fork_guard._after_fork_in_child,
    )


class Logger:
    """Writes events with fields. It remembers its recent lines, so each long-lived object makes its own logger.

    Two lines are equal if their events and fields are equal. Bound fields are written with each line, but do not count.
    So bind values that change each time, such as an index. Debug lines are always written.
    """

    __slots__ = ("_bound", "_component", "_deduplicator")

    def __init__(self, component: str, bound: Mapping[str, object], deduplicator: Deduplicator) -> None:
        self._component = component
        self._bound = bound
        self._deduplicator = deduplicator

    def bind(self, **fields: object) -> Logger:
        """A logger that adds these fields to each line, and shares the remembered lines of this one."""
        return Logger(self._component, {**self._bound, **fields}, self._deduplicator)

    def debug(self, event: str, **fields: object) -> None:
        """Log a detail for the developers of replikv."""
        self._write("debug", event, fields, None)

    def info(self, event: str, **fields: object) -> None:
        """Log an event that also happens in a healthy cluster."""
        self._write("info", event, fields, None)

    def warning(self, event: str, **fields: object) -> None:
        """Log an event that the operator should look at."""
        self._write("warning", event, fields, None)

    def error(self, event: str, **fields: object) -> None:
        """Log an event that needs the operator: the problem does not end by itself."""
        self._write("error", event, fields, None)

    def exception(self, event: str, *, exc_info: BaseException, **fields: object) -> None:
        """Log an error with its traceback."""
        self._write("error", event, fields, exc_info)

    def _write(self, level: str, event: str, fields: dict[str, object], error: BaseException | None) -> None:
        try:
            if level != "debug":
                cause = (event, *(f"{name}={value}" for name, value in fields.items()), describe(error))
                repeated = self._deduplicator.record(cause)
                if repeated is None:
                    return
                if repeated:
                    fields["repeated"] = repeated
            with _fork_guard.writing:
                self._emit(level, event, {**self._bound, **fields}, error)
        except structlog.DropEvent:
            pass  # of a processor that runs in a formatter of ``logging``, where structlog does not catch it
        except BaseException as exc:  # from the application's logging: a processor, a filter, a handler, a closed pipe
            if not isinstance(exc, Exception) and threading.current_thread() is threading.main_thread():
                raise  # it is to end the program, and may be that of a signal handler
            with contextlib.suppress(Exception):
                if (
                    logging.raiseExceptions
                    and self._deduplicator.record(("logging has failed", describe(exc))) is not None
                ):
                    exc.add_note(f"a log line of replikv was lost by this error: {event}")
                    traceback.print_exception(exc)

    def _emit(self, level: str, event: str, fields: dict[str, object], error: BaseException | None) -> None:
        """Pass the line to structlog or ``logging``. Raises the errors of the application's logging."""
        name = f"replikv.{self._component}"
        if structlog.is_configured():
            if error is not None:
                fields["exc_info"] = error
            _structlog_method(name, self._component, level)(event, **fields)
            return
        logger = logging.getLogger(name)
        if logger.isEnabledFor(_LEVELS[level]):
            text = " ".join([event, *(f"{name}={_readable(value)}" for name, value in fields.items())])
            # stacklevel: the line's origin is the caller of debug(), info() and so on.
            logger.log(_LEVELS[level], text, exc_info=error, extra=_extra(fields), stacklevel=4)


class Deduplicator:
    """The recent lines, and how often each was repeated since. At most ``CAUSES_MAX``, and one more for each event."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._written: dict[tuple[str, ...], tuple[float, int]] = {}
        """Line -> (when it was written last, how often it was repeated since); the oldest first."""

    def record(self, cause: tuple[str, ...]) -> int | None:
        """Count a line. Returns how often it was repeated since it was written last; None if it is not written now."""
        now, written = self._clock(), self._written
        if cause not in written and len(written) >= CAUSES_MAX:
            for old in [old for old, (at, _) in written.items() if now - at >= REPEAT_S]:
                del written[old]
            if len(written) >= CAUSES_MAX:
                cause = cause[:1]  # all further lines of this event count as equal
        at, repeated = written.get(cause, (now - REPEAT_S, 0))
        if now - at < REPEAT_S:
            written[cause] = at, repeated + 1
            return None
        written[cause] = now, 0
        return repeated


def get_logger(component: str, *, clock: Callable[[], float] = time.monotonic, **bound: object) -> Logger:
    """A logger for a part of replikv: ``replikv.<component>`` in the standard library's tree."""
    return Logger(component, bound, Deduplicator(clock))


def _structlog_method(name: str, component: str, level: str) -> Callable[..., object]:
    """The plain function that passes a line to the application's processors, whatever its wrapper class is."""
    wrapper = structlog.get_config()["wrapper_class"]
    if inspect.iscoroutinefunction(getattr(wrapper, level, None)):
        wrapper = structlog.stdlib.BoundLogger  # what AsyncBoundLogger wraps; that itself needs a loop of asyncio
    logger = structlog.wrap_logger(None, wrapper_class=wrapper, logger_factory_args=(name,)).bind(component=component)
    # Twisted's wrapper has no levels, and an application's own one may have any methods.
    method: Callable[..., object] | None = getattr(logger, level, None) or getattr(logger, "msg", None)
    return method or partial(logger._proxy_to_logger, level)


def describe(error: BaseException | None) -> str:
    """The ``repr`` of an error. That of an application's class may fail."""
    try:
        return repr(error)
    except Exception:
        return type(error).__name__


def _readable(value: object) -> str:
    """A value as one word, or in quotes: text from other processes must not look like a field or a line of replikv."""
    text = str(value)
    plain = text.isprintable() and text and not any(character in text for character in " ='\"")
    return text if plain else repr(text)


def _extra(fields: Mapping[str, object]) -> dict[str, Any]:
    """The fields as attributes of a log record. A name that the record has already gets an underscore: ``name_``.

    The standard library raises for such a name. Applications may add more attributes with their own record factory.
    """
    taken = vars(logging.makeLogRecord({})).keys() | {"message", "asctime"}
    return {f"{name}_" if name in taken else name: value for name, value in fields.items()}
