"""Replaces an exception that quotes a secret with one that is safe to pass to logging handlers.

Handlers format an exception themselves, and some, such as Sentry's, also read the local variables of its frames.
"""

import contextlib
import linecache
import re
import traceback
import types
from collections.abc import Callable, Sequence
from typing import Final

__all__ = ["stand_in_for", "without_variables"]

COPIES_MAX: Final = 32
"""How many exceptions of a chain or group are copied. All of them are searched."""

ATTRIBUTE_CHARACTERS_MAX: Final = 4_000
"""How much is searched of an attribute that handlers do not usually show. It may be a whole document."""

_SEPARATOR: Final = "\x1e"
"""Joins texts so that the secrets are collected only once. It is whitespace, so no password in a URL spans it."""

_BLANK: Final = (lambda: (yield)).__code__
"""A generator's code. Until a generator starts, its frame has no variables and no link to its caller."""


def stand_in_for(error: BaseException, redact: Callable[[str], str]) -> Exception | None:
    """Return a masked copy of an exception, its causes and its members, or None if none of them quotes a secret.

    The copy has the same type name, files, lines and functions, but no attributes, variables or link to the original.
    """
    errors = _linked(error)
    try:
        text = _SEPARATOR.join([*map(_message, errors), *map(_details, errors)])
    except Exception:  # raised by the application's class, so handlers could not format it either
        return _copy(error, {id(error): ""}, _harmless_lines([error], redact))
    if (masked := redact(text)) == text.encode(errors="replace").decode():
        return None
    messages = masked.split(_SEPARATOR)
    if len(messages) != 2 * len(errors):  # a message or a secret contains the separator
        messages = [""] * len(errors)
    copied = errors[:COPIES_MAX]
    return _copy(error, dict(zip(map(id, copied), messages, strict=False)), _harmless_lines(copied, redact))


def without_variables(error: BaseException) -> Exception | None:
    """Return a copy like :func:`stand_in_for` does, of an exception that needs no masking."""
    copied = _linked(error)[:COPIES_MAX]
    return _copy(error, {id(each): _message(each) for each in copied}, _harmless_lines(copied, str))


def _linked(error: BaseException) -> list[BaseException]:
    """Return an exception, followed by its members and causes at any depth."""
    errors, seen = [error], {id(error)}
    for each in errors:
        for linked in (*_members(each), each.__cause__, None if each.__suppress_context__ else each.__context__):
            if linked is not None and id(linked) not in seen:
                seen.add(id(linked))
                errors.append(linked)
    return errors


def _members(error: BaseException) -> Sequence[BaseException]:
    return error.exceptions if isinstance(error, BaseExceptionGroup) else ()


def _message(error: BaseException) -> str:
    notes = getattr(error, "__notes__", [])
    message = error.message if isinstance(error, BaseExceptionGroup) else error
    return "\n".join(map(str, [message, *(notes if isinstance(notes, list | tuple) else [notes])]))


def _details(error: BaseException) -> str:
    """Return the other texts that a handler may show. Sentry prefers ``message`` and ``detail`` to ``str(error)``."""
    shown = [repr(error)]
    for name in ("message", "detail"):
        with contextlib.suppress(Exception):  # it may be missing, or a property that raises
            shown.append(str(getattr(error, name)))
    others = [str(error), *error.args, *vars(error).values(), error.text if isinstance(error, SyntaxError) else None]
    return "\n".join([*shown, *(each[:ATTRIBUTE_CHARACTERS_MAX] for each in others if isinstance(each, str))])


def _copy(error: BaseException | None, messages: dict[int, str], harmless: set[str]) -> Exception | None:
    """Copy an exception if ``messages`` has its ID. Each entry is used only once, because chains can have cycles."""
    if error is None or (message := messages.pop(id(error), None)) is None:
        return None
    members = [copy for each in _members(error) if (copy := _copy(each, messages, harmless)) is not None]
    names = {"__module__": type(error).__module__, "__qualname__": type(error).__qualname__}
    kind = type(type(error).__name__, (ExceptionGroup if members else Exception,), names)
    result: Exception = kind(message, members) if members else kind(message)
    result.__cause__ = _copy(error.__cause__, messages, harmless)
    result.__context__ = _copy(error.__context__, messages, harmless)
    result.__suppress_context__ = error.__suppress_context__
    for frame, line in reversed(_frames(error)):
        code, name = frame.f_code, frame.f_code.co_filename
        if _source(frame, line) not in harmless:
            name = f"<{name}>"  # or handlers would read that line from the file
        blank = _BLANK.replace(
            co_filename=name, co_name=code.co_name, co_qualname=code.co_qualname, co_firstlineno=line
        )
        generator = types.FunctionType(blank, {"__name__": frame.f_globals.get("__name__")})()
        result.__traceback__ = types.TracebackType(result.__traceback__, generator.gi_frame, 0, line)
    return result


def _frames(error: BaseException) -> list[tuple[types.FrameType, int]]:
    return [(frame, max(line or 0, 0)) for frame, line in traceback.walk_tb(error.__traceback__)]


def _harmless_lines(errors: list[BaseException], redact: Callable[[str], str]) -> set[str]:
    """Return the lines of source code in the tracebacks, of which only those without a secret are unchanged."""
    lines = {_source(*place) for error in errors for place in _frames(error)}
    return set(redact(_SEPARATOR.join(lines)).split(_SEPARATOR))


def _source(frame: types.FrameType, line: int) -> str:
    """Return a line of source code without its placeholders, since a URL's template has no password."""
    return re.sub(r"\{[\w.()\[\]!']*}|%s", " ", linecache.getline(frame.f_code.co_filename, line))
