"""Says why an application could not be imported, without quoting any of its data.

An object that failed its validation was never bound, so nothing says which values are secret, and they may have come
from anywhere. A message is therefore shown only as far as it is known to consist of source code. The exceptions
are the messages of replikv and those of the interpreter about code, which can quote an argument or a computed name.
"""

import ast
import contextlib
import linecache
import os
import re
import traceback
from collections.abc import Iterator
from typing import Any, Final

from replikv.errors import ReplikvError
from replikv.introspection.fields import InvalidValueError, fields_of, library_of
from replikv.live_settings.credentials import is_credential
from replikv.masking import HIDDEN, redact

__all__ = ["describe_failure"]

DEPTH_MAX: Final = 8
"""How far a chain of exceptions is followed. It can be circular."""

_ABOUT_CODE: Final = (ArithmeticError, AttributeError, ImportError, IndexError, NameError, TypeError)
"""When the interpreter raises one of these, its message names only types, variables and modules."""

_MSGSPEC: Final = re.compile(
    r"(?:(?P<reason>(?:Expected|Object missing required field) `.*?)|.*?)(?P<path> - at `\$[\w.\[\]]*`)?", re.DOTALL
)
"""msgspec has no Python source. These two of its messages quote only the class, and its paths omit dict keys."""

_PLACEHOLDER: Final = re.compile(r"%[sdr]|\{[^{}]*}")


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
    roots = [kind for kind in _classes() if any(base.__name__ == "RootModel" for base in kind.__mro__)]
    is_root = any(error.title in (kind.__name__, getattr(kind, "model_config", {}).get("title")) for kind in roots)
    return (
        f"{first['loc'][0] if first['loc'] and error.title.isidentifier() and not is_root else error.title}: {reason}"
    )


def _message(error: BaseException) -> str:
    if isinstance(error, SyntaxError) and (error.filename or "").endswith(".py"):
        return f"{error.msg} in {error.filename}, line {error.lineno}"
    if isinstance(error, OSError) and isinstance(error.errno, int) and error.errno > 0:
        return os.strerror(error.errno) + (f": {HIDDEN}" if error.filename else "")
    if isinstance(error, SystemExit) and isinstance(error.code, int | None):
        return str(error.code or 0)
    if not error.args:
        return ""
    if type(error).__module__ == "msgspec" and (parts := _MSGSPEC.fullmatch(str(error))):
        if (cause := error.__cause__) is None:
            return (parts["reason"] or HIDDEN) + (parts["path"] or "")
        return HIDDEN if type(cause).__module__ == "msgspec" else _message(cause)  # it repeats a hook's message
    if not (frames := list(traceback.walk_tb(error.__traceback__))):
        return HIDDEN
    frame, line = frames[-1]
    module, around = frame.f_globals.get("__name__", ""), _nodes_around(frame.f_code.co_filename, line or 0)
    # One line can hold several statements.
    statement = next((node for node in around if isinstance(node, ast.Raise)), around[-1] if around else None)
    is_ours = isinstance(error, ReplikvError) and module.startswith("replikv.")
    is_variable = isinstance(error, KeyError) and module == "os"
    is_import = isinstance(error, ImportError) and module.startswith("importlib")
    is_implicit = statement is not None and not isinstance(statement, ast.Raise)
    if is_ours or is_variable or is_import or (is_implicit and _is_about_code(error)):
        return str(error)
    scopes = [node for node in around if isinstance(node, ast.Module | ast.FunctionDef | ast.AsyncFunctionDef)]
    return _template(statement, scopes[-1], error) if statement else HIDDEN


def _is_about_code(error: BaseException) -> bool:
    return isinstance(error, _ABOUT_CODE) and type(error).__module__ == "builtins"


def _nodes_around(filename: str, line: int) -> list[ast.AST]:
    """Return the module and the statements at a line, outermost first, or nothing if the source is not available."""
    with contextlib.suppress(SyntaxError, ValueError, RecursionError):
        module = ast.parse("".join(linecache.getlines(filename)))
        nodes = [node for node in ast.walk(module) if isinstance(node, ast.stmt)]
        if around := [node for node in nodes if node.lineno <= line <= (node.end_lineno or 0)]:
            return [module, *around]
    return []


def _template(statement: ast.AST, scope: ast.AST, error: BaseException) -> str:
    """Return the message that a statement raises, with a placeholder for everything that it computes except names."""
    match statement:
        case ast.Raise(exc=ast.Call(args=[message, *_])):
            pass
        case ast.Assert(msg=ast.expr() as message) if isinstance(error, AssertionError):
            pass
        case ast.Expr(value=ast.Call(args=[message])) if isinstance(error, SystemExit):
            pass
        case _:
            return HIDDEN
    candidates, actual = [message], str(error.args[0])
    if isinstance(message, ast.Name) and not is_credential(message.id):
        assignments = [node for node in ast.walk(scope) if isinstance(node, ast.Assign)]
        candidates = [node.value for node in assignments if ast.unparse(node.targets[0]) == message.id]
    # The statement may have failed before it could raise its own exception, and a variable may have several values.
    fitting = [
        parts for parts in map(_parts, candidates) if all(part in actual for part in parts if isinstance(part, str))
    ]
    parts = max(fitting, key=lambda parts: sum(len(part) for part in parts if isinstance(part, str)), default=[message])
    texts = [part if isinstance(part, str) else "" for part in ["", *parts, ""]]
    return "".join(
        part if isinstance(part, str) else _name(part, texts[index], texts[index + 2], actual)
        for index, part in enumerate(parts)
    )


def _parts(node: ast.expr) -> list[str | ast.expr]:
    """Split an expression into its constant texts and the expressions between them."""
    match node:
        case ast.Constant(value=str(text)):
            return [text]
        case ast.JoinedStr(values=values):
            return [part for value in values for part in _parts(value)]
        case ast.BinOp(left=left, op=ast.Add(), right=right):
            return _parts(left) + _parts(right)
        case (
            ast.BinOp(left=ast.Constant(value=str(text)), op=ast.Mod())
            | ast.Call(func=ast.Attribute(value=ast.Constant(value=str(text)), attr="format"))
        ):
            return [part for piece in _PLACEHOLDER.split(text) for part in (node, piece)][1:]
    return [node]


def _name(hole: ast.expr, before: str, after: str, message: str) -> str:
    """Return the text between two others if it is the name of a class or a field, and otherwise the placeholder.

    The expression has to ask for a name too, as ``field.name`` does, because a password can be a word like "postgres".
    """
    is_asked = isinstance(hole, ast.FormattedValue) and re.search(r"(\b|_)name_*$", ast.unparse(hole.value))
    found = re.search(rf"{re.escape(before) or '^'}('?(\w+)'?){re.escape(after) or '$'}", message)
    return found[1] if is_asked and found and found[2] in _names() else HIDDEN


def _names() -> Iterator[str]:
    for kind in _classes():
        yield from (kind.__name__, *vars(kind))
        with contextlib.suppress(Exception):  # the import failed, so a class may be incomplete
            yield from fields_of(kind) if library_of(kind) else ()


def _classes() -> list[Any]:
    found: dict[int, Any] = {}
    pending: list[Any] = [object]
    while pending:
        if id(kind := pending.pop()) not in found:
            found[id(kind)] = kind
            pending += type.__subclasses__(kind)
    return list(found.values())


def _validation_error(error: BaseException | None) -> Any:
    """Return the pydantic ValidationError that an error is or wraps, or None."""
    for _ in range(DEPTH_MAX):
        if error is None or (type(error).__module__.startswith("pydantic") and getattr(error, "errors", list)()):
            return error
        error = error.exceptions[0] if isinstance(error, BaseExceptionGroup) else error.__cause__ or error.__context__
    return None
