"""Says why an application could not be imported, without quoting any of its data.

An object that failed its validation was never bound, so nothing says which values are secret, and they may have come
from anywhere. A message is therefore shown only as far as it is known to consist of source code.
"""

import ast
import contextlib
import linecache
import os
import traceback
from typing import Any, Final

from replikv.errors import ReplikvError
from replikv.introspection.fields import InvalidValueError
from replikv.masking import HIDDEN, redact

__all__ = ["describe_failure"]

DEPTH_MAX: Final = 8
"""How far a chain of exceptions is followed. It can be circular."""

_ABOUT_CODE: Final = (ArithmeticError, AttributeError, ImportError, IndexError, NameError, TypeError)
"""When the interpreter raises one of these, its message names only types, variables and modules."""


def describe_failure(error: BaseException) -> str:
    """Return an exception's type and the safe parts of its message, and those of a ValidationError that caused it."""
    invalid = _validation_error(error)
    if invalid is error:
        return _invalid_field(invalid)
    text = f"{type(error).__name__}: {_message(error)}".removesuffix(": ")
    return text if invalid is None else f"{text}, caused by {_invalid_field(invalid)}"


def _invalid_field(error: Any) -> str:
    first = error.errors()[0]
    context = first.get("ctx", {})
    if isinstance(cause := context.get("error"), BaseException):
        reason = _message(cause) or type(cause).__name__
    elif "url" in first:  # only pydantic's own messages link to its manual
        reason = redact(InvalidValueError.of(error).reason, [context.get("tag")])
    else:
        reason = HIDDEN
    # Any later part of the location may be a key of a secret dict, and so may the first if there are no fields.
    return f"{first['loc'][0] if first['loc'] and error.title.isidentifier() else error.title}: {reason}"


def _message(error: BaseException) -> str:
    if isinstance(error, SyntaxError) and (error.filename or "").endswith(".py"):
        return f"{error.msg} in {error.filename}, line {error.lineno}"
    if isinstance(error, OSError) and isinstance(error.errno, int) and error.errno > 0:
        return os.strerror(error.errno) + (f": {HIDDEN}" if error.filename else "")
    if isinstance(error, SystemExit) and isinstance(error.code, int | None):
        return str(error.code or 0)
    if not error.args:
        return ""
    if not (frames := list(traceback.walk_tb(error.__traceback__))):
        return HIDDEN
    frame, line = frames[-1]
    module, statement = frame.f_globals.get("__name__", ""), _statement(frame.f_code.co_filename, line)
    is_ours = isinstance(error, ReplikvError) and module.startswith("replikv.")
    is_variable = isinstance(error, KeyError) and module == "os"
    is_import = isinstance(error, ImportError) and module.startswith("importlib")
    is_implicit = statement is not None and not isinstance(statement, ast.Raise)
    if is_ours or is_variable or is_import or (is_implicit and _is_about_code(error)):
        return str(error)
    return _template(statement, error)


def _is_about_code(error: BaseException) -> bool:
    return isinstance(error, _ABOUT_CODE) and type(error).__module__ == "builtins"


def _statement(filename: str, line: int | None) -> ast.stmt | None:
    """Return the innermost statement at a line, or None if the source is not available."""
    with contextlib.suppress(SyntaxError, ValueError, RecursionError):
        nodes = [
            node for node in ast.walk(ast.parse("".join(linecache.getlines(filename)))) if isinstance(node, ast.stmt)
        ]
        around = [node for node in nodes if node.lineno <= (line or 0) <= (node.end_lineno or 0)]
        # One line can hold several statements.
        return next((node for node in around if isinstance(node, ast.Raise)), around[-1] if around else None)
    return None


def _template(statement: ast.stmt | None, error: BaseException) -> str:
    """Return the message that a statement raises, with a placeholder for everything that it computes."""
    match statement:
        case ast.Raise(exc=ast.Call(args=[message, *_])):
            pass
        case ast.Assert(msg=ast.expr() as message) if isinstance(error, AssertionError):
            pass
        case ast.Expr(value=ast.Call(args=[message])) if isinstance(error, SystemExit):
            pass
        case _:
            return HIDDEN
    parts = message.values if isinstance(message, ast.JoinedStr) else [message]
    texts = [part.value if isinstance(part, ast.Constant) and isinstance(part.value, str) else None for part in parts]
    # The statement may have failed before it could raise its own exception.
    if not all(text in str(error.args[0]) for text in texts if text):
        return HIDDEN
    return "".join(HIDDEN if text is None else text for text in texts)


def _validation_error(error: BaseException | None) -> Any:
    """Return the pydantic ValidationError that an error is or wraps, or None."""
    for _ in range(DEPTH_MAX):
        if error is None or (type(error).__module__.startswith("pydantic") and getattr(error, "errors", list)()):
            return error
        error = error.exceptions[0] if isinstance(error, BaseExceptionGroup) else error.__cause__ or error.__context__
    return None
