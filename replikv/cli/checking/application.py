"""Imports an application without letting it reach its cluster."""

from __future__ import annotations

import importlib
import inspect
import itertools
import linecache
import operator
import os
import re
import sys
import traceback
from typing import Final

from replikv.cluster.cluster import Cluster
from replikv.cluster.instances import CHECK_VARIABLE, early_observers, isolate_for_check
from replikv.errors import ConfigurationError, ReplikvError
from replikv.store.bound.fields import InvalidValueError
from replikv.store.bound.secrets import HIDDEN, error_text, redact, texts_of

__all__ = ["import_application"]

CAUSES_MAX: Final = 5
"""How far a chain of exceptions is followed, which can be circular."""

_NOT_VALIDATION: Final = (AttributeError, ImportError, KeyError, OSError, SyntaxError)
"""The exceptions whose messages name something that is missing or broken, rather than quoting a rejected value."""


def import_application(target: str) -> list[Cluster]:
    """Import ``module``, ``module:name`` or ``module:factory()``, and return the clusters that have bound objects.

    Every Cluster that this process or a child creates from now on is empty and in memory, and runs no jobs or
    callbacks. That is never undone, because the application's threads and exit handlers outlive the import. Raises
    ConfigurationError.
    """
    clusters: list[Cluster] = []
    module, _, name = target.partition(":")
    os.environ[CHECK_VARIABLE] = "1"
    early_observers.extend([isolate_for_check, clusters.append])
    sys.path.insert(0, os.getcwd())
    sys.dont_write_bytecode = True
    try:
        imported = importlib.import_module(module)
        found = operator.attrgetter(name.removesuffix("()"))(imported) if name else None
        if found is not None and name.endswith("()"):
            if inspect.iscoroutinefunction(found):
                raise TypeError("the factory is async; name a plain function that binds the settings")
            found()
    except KeyboardInterrupt:
        raise
    except BaseException as exc:  # even sys.exit(0) must not pass for a successful check
        raise ConfigurationError(f"cannot import {target}: {_describe(exc, module, clusters)}") from None
    if bound := [cluster for cluster in clusters if cluster._runner.registrations.bindings]:
        return bound
    raise ConfigurationError(
        f"importing {target} binds no settings object; name a module that calls cluster.bind() when it is imported, or"
        " a function that does, as in 'shop.app:create_app()'"
    )


def _describe(error: BaseException, module: str, clusters: list[Cluster]) -> str:
    """Say what went wrong and where, without the input that a validator quotes, which may be the whole environment."""
    if isinstance(error, ModuleNotFoundError) and f"{module}.".startswith(f"{error.name}."):
        return f"there is no module {error.name!r} in {os.getcwd()} or on the module search path"
    bindings = [binding for cluster in clusters for binding in cluster._runner.registrations.bindings]
    text = error_text(_without_input(error) or error, bindings)
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if frame.name == "<module>"]
    advice = "; to see the hidden parts, import the module in Python" if HIDDEN in text else ""
    return f"{text:.1000}{advice}" + (f" ({frames[-1].filename}, line {frames[-1].lineno})" if frames else "")


def _without_input(error: BaseException, depth: int = CAUSES_MAX) -> str | None:
    """Describe an error that may quote a validator's input, or that wraps such an error. Return None for any other.

    An object that failed its validation was never bound, so nothing says which of its values are secret. Only text that
    cannot come from them is kept: pydantic's own messages, and the words of the ``raise`` statement.
    """
    is_pydantic = type(error).__module__.startswith("pydantic")
    if is_pydantic and hasattr(error, "errors"):
        first, invalid = error.errors()[0], InvalidValueError.of(error)
        is_custom = isinstance(raised := first.get("ctx", {}).get("error"), BaseException)
        reason = _literal(raised) if is_custom else redact(invalid.reason, texts_of(first.get("input")))
        return f"{invalid.path[0] if invalid.path else getattr(error, 'title', 'model')}: {reason}"
    if is_pydantic or isinstance(error, ReplikvError):
        return None
    inner = error.exceptions[0] if isinstance(error, BaseExceptionGroup) else error.__cause__ or error.__context__
    cause = None if inner is None else _without_input(inner, depth - 1) if depth else HIDDEN
    if not cause and (isinstance(error, _NOT_VALIDATION) or not (isinstance(error, ValueError) or _statement(error))):
        return None
    # attrs passes the field as the second argument, and msgspec ends its message with the field's path.
    fields = [getattr(each, "alias", "") for each in error.args[1:2]] + re.findall(r"- at `\$\.(\w+)", str(error))
    text = ": ".join(filter(None, [type(error).__name__, *fields[-1:], _literal(error)]))
    return text if inner is None else f"{text}, caused by {cause or error_text(inner)}"


def _statement(error: BaseException) -> str:
    """Return the source of the statement that raised an error on purpose, or "" if the error came from a built-in."""
    for frame in traceback.extract_tb(error.__traceback__)[-1:]:
        source = "".join(linecache.getlines(frame.filename)[(frame.lineno or 1) - 1 : frame.end_lineno])
        if not source or re.search(r"\b(raise|assert|exit)\b", source):
            return source or HIDDEN
    return ""


def _literal(error: BaseException) -> str:
    """Return an error's message, with a placeholder for each part that is not literal text in the source."""
    source = _statement(error)
    words = [word if word in source else HIDDEN for word in str(error)[:1000].split()]
    return " ".join(word for word, _ in itertools.groupby(words))
