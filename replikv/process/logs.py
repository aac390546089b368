"""The logger used throughout replikv.

If the application has configured structlog, log lines go there. Otherwise, they go to standard library loggers under
``replikv``, which have no handlers. By default, warnings are therefore written to standard error, and nothing is
written to standard output. The choice is made per line, because an application may configure structlog after creating a
cluster. This module does not import structlog, which is slow: an application that configures it has imported it.

A problem such as a peer with the wrong secret can last for hours, and must not produce a line for every attempt.
Duplicate lines within ``REPEAT_S`` are therefore suppressed and counted, and the count is included the next time the
line is written.
"""

import contextlib
import inspect
import logging
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping
from functools import partial
from types import ModuleType
from typing import Any, Final, Literal

from replikv.process.forks import ForkGuard
from replikv.process.stand_ins import stand_in_for, without_variables

__all__ = ["CAUSES_MAX", "REPEAT_S", "Logger", "describe", "get_logger"]

REPEAT_S: Final = 60.0
"""The window within which duplicate log lines are suppressed."""

CAUSES_MAX: Final = 64
"""The maximum number of distinct lines that a logger remembers. This also limits how many it writes within
``REPEAT_S``. The limit is needed because some lines contain text sent by other processes."""

_LEVELS: Final = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}

_fork_guard: Final = ForkGuard()
"""Delays a fork until no other thread is writing a log line. The application's logging may use locks, such as
structlog's per-file lock."""


class Logger:
    """A structured logger that suppresses duplicates. Each long-lived object creates its own, as it holds state.

    Two lines are duplicates if they have the same event and fields. Bound fields are written with every line but are
    ignored in this comparison, so bind any values that change each time, such as an index. Debug lines are never
    suppressed.
    """

    __slots__ = ("_bound", "_component", "_deduplicator", "_redact")

    def __init__(
        self,
        component: str,
        bound: Mapping[str, object],
        deduplicator: Deduplicator,
        redact: Callable[[str], str] | None,
    ) -> None:
        self._component = component
        self._bound = bound
        self._deduplicator = deduplicator
        self._redact = redact

    def bind(self, **fields: object) -> Logger:
        """Return a logger that adds these fields to every line and shares this logger's deduplication state."""
        return Logger(self._component, {**self._bound, **fields}, self._deduplicator, self._redact)

    def debug(self, event: str, **fields: object) -> None:
        """Log a detail that is of interest to replikv developers."""
        self._write("debug", event, fields, None)

    def info(self, event: str, **fields: object) -> None:
        """Log an event that is normal in a healthy cluster."""
        self._write("info", event, fields, None)

    def warning(self, event: str, **fields: object) -> None:
        """Log an event that the operator should look at."""
        self._write("warning", event, fields, None)

    def error(self, event: str, **fields: object) -> None:
        """Log a problem that will not go away without operator action."""
        self._write("error", event, fields, None)

    def exception(
        self,
        event: str,
        *,
        exc_info: BaseException,
        level: Literal["info", "warning", "error"] = "error",
        with_variables: bool = True,
        **fields: object,
    ) -> None:
        """Log an exception with its traceback.

        An exception that quotes a secret is replaced with a masked copy that has no local variables, and its masked
        traceback becomes the ``reason`` field. Any other exception is copied only if ``with_variables`` is false.
        """
        error: BaseException | None = exc_info
        try:
            if self._redact is not None and (stand_in := stand_in_for(exc_info, self._redact)) is not None:
                error, fields["reason"] = stand_in, self._redact(_formatted(exc_info))
            elif not with_variables:
                error = without_variables(exc_info)
        except Exception:  # logging must never raise
            error, fields["reason"] = None, f"{type(exc_info).__name__}, which could not be searched for secrets"
        self._write(level, event, fields, error)

    def _write(self, level: str, event: str, fields: dict[str, object], error: BaseException | None) -> None:
        try:
            if level != "debug":
                cause = (event, *(f"{name}={value}" for name, value in fields.items()), describe(error))
                repeated = self._deduplicator.record(cause)
                if repeated is None:
                    return
                if repeated:
                    fields["repeated"] = repeated
            with _fork_guard.lock:
                self._emit(level, event, {**self._bound, **fields}, error)
        except getattr(sys.modules.get("structlog"), "DropEvent", ()):
            pass  # raised by a processor inside a ``logging`` formatter, where structlog cannot catch it
        except BaseException as exc:  # raised by the application's processor, filter or handler, or a closed pipe
            if not isinstance(exc, Exception) and threading.current_thread() is threading.main_thread():
                raise  # the exception is meant to exit the program, and may have come from a signal handler
            with contextlib.suppress(Exception):
                if (
                    logging.raiseExceptions
                    and self._deduplicator.record(("logging has failed", describe(exc))) is not None
                ):
                    exc.add_note(f"this error caused a replikv log line to be lost: {event}")
                    traceback.print_exception(exc, chain=self._redact is None)  # its context may quote a secret

    def _emit(self, level: str, event: str, fields: dict[str, object], error: BaseException | None) -> None:
        """Pass the line to structlog or ``logging``. Errors from the application's logging setup propagate."""
        name = f"replikv.{self._component}"
        if (structlog := _configured_structlog()) is not None:
            if error is not None:
                fields["exc_info"] = error
            _structlog_method(structlog, name, self._component, level)(event, **fields)
            return
        logger = logging.getLogger(name)
        if logger.isEnabledFor(_LEVELS[level]):
            text = " ".join([event, *(f"{name}={_readable(value)}" for name, value in fields.items())])
            # stacklevel attributes the record to the caller of debug(), info() and so on.
            logger.log(_LEVELS[level], text, exc_info=error, extra=_extra(fields), stacklevel=4)


class Deduplicator:
    """Tracks recent log lines and their repeat counts.

    At most ``CAUSES_MAX`` distinct lines are tracked. Beyond that, lines with the same event name share one counter.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._written: dict[tuple[str, ...], tuple[float, int]] = {}
        """Maps each line to the time it was last written and the number of repeats since then, oldest first."""

    def record(self, cause: tuple[str, ...]) -> int | None:
        """Record a line. Return None to suppress it, or else the number of repeats since it was last written."""
        now, written = self._clock(), self._written
        if cause not in written and len(written) >= CAUSES_MAX:
            for old in [old for old, (at, _) in written.items() if now - at >= REPEAT_S]:
                del written[old]
            if len(written) >= CAUSES_MAX:
                cause = cause[:1]  # treat all further lines for this event as duplicates
        at, repeated = written.get(cause, (now - REPEAT_S, 0))
        if now - at < REPEAT_S:
            written[cause] = at, repeated + 1
            return None
        written[cause] = now, 0
        return repeated


def get_logger(
    component: str,
    *,
    clock: Callable[[], float] = time.monotonic,
    redact: Callable[[str], str] | None = None,
    **bound: object,
) -> Logger:
    """Return a logger for a replikv component. Its standard library logger name is ``replikv.<component>``.

    Pass ``redact`` if the logger reports the application's exceptions. It is applied to their tracebacks.
    """
    return Logger(component, bound, Deduplicator(clock), redact)


def _formatted(error: BaseException) -> str:
    try:
        return "".join(traceback.format_exception(error))
    except Exception:  # its class has a ``__getattr__`` that raises KeyError, for example
        return describe(error)


def _configured_structlog() -> ModuleType | None:
    structlog = sys.modules.get("structlog")
    is_configured = getattr(structlog, "is_configured", None)  # another thread may be partway through importing it
    return structlog if is_configured is not None and is_configured() else None


def _structlog_method(structlog: ModuleType, name: str, component: str, level: str) -> Callable[..., object]:
    """Return a synchronous function that passes a line to the application's processors, for any wrapper class."""
    wrapper = structlog.get_config()["wrapper_class"]
    if inspect.iscoroutinefunction(getattr(wrapper, level, None)):
        wrapper = structlog.stdlib.BoundLogger  # the class behind AsyncBoundLogger, which needs an asyncio loop
    wrap = partial(structlog.wrap_logger, None, logger_factory_args=(name,))
    logger = wrap(wrapper_class=wrapper).bind(component=component)
    # Twisted's wrapper has no per-level methods, and a custom wrapper may define arbitrary methods.
    method: Callable[..., object] | None = getattr(logger, level, None) or getattr(logger, "msg", None)
    return method or getattr(wrap(wrapper_class=structlog.BoundLogger).bind(**structlog.get_context(logger)), level)


def describe(error: BaseException | None) -> str:
    """Return the exception's ``repr``, or its class name if an application-defined ``__repr__`` raises."""
    try:
        return repr(error)
    except Exception:
        return type(error).__name__


def _readable(value: object) -> str:
    """Format a value as a single word or a quoted string, so that remote input cannot forge log fields or lines."""
    text = str(value)
    plain = text.isprintable() and text and not any(character in text for character in " ='\"")
    return text if plain else repr(text)


def _extra(fields: Mapping[str, object]) -> dict[str, Any]:
    """Convert the fields to log record attributes, appending an underscore to names that clash, as in ``name_``.

    The standard library raises an error on such a clash. Applications can add further attributes with a custom record
    factory.
    """
    taken = vars(logging.makeLogRecord({})).keys() | {"message", "asctime"}
    return {f"{name}_" if name in taken else name: value for name, value in fields.items()}
