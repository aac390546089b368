"""Imports an application without letting it reach its cluster."""

from __future__ import annotations

import importlib
import inspect
import operator
import os
import sys
import traceback
from typing import Any, Final

from replikv.cluster.cluster import Cluster
from replikv.cluster.instances import CHECK_VARIABLE, early_observers, isolate_for_check
from replikv.errors import ConfigurationError
from replikv.store.bound.credentials import is_credential
from replikv.store.bound.fields import InvalidValueError
from replikv.store.bound.quotations import credential_texts
from replikv.store.bound.secrets import error_text, redact

__all__ = ["import_application"]

CAUSES_MAX: Final = 20
"""How far a chain of exceptions is followed, which can be circular."""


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
    environment = dict(os.environ)  # the module may remove its secrets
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
        raise ConfigurationError(f"cannot import {target}: {_describe(exc, module, clusters, environment)}") from None
    if bound := [cluster for cluster in clusters if cluster._runner.registrations.bindings]:
        return bound
    raise ConfigurationError(
        f"importing {target} binds no settings object; name a module that calls cluster.bind() when it is imported, or"
        " a function that does, as in 'shop.app:create_app()'"
    )


def _describe(error: BaseException, module: str, clusters: list[Cluster], environment: dict[str, str]) -> str:
    """Say what went wrong and where, without the input that a validator quotes, which may be the whole environment."""
    if isinstance(error, ModuleNotFoundError) and f"{module}.".startswith(f"{error.name}."):
        return f"there is no module {error.name!r} in {os.getcwd()} or on the module search path"
    bindings = [binding for cluster in clusters for binding in cluster._runner.registrations.bindings]
    text = error_text(error, bindings)
    named: list[tuple[object, object]] = [*environment.items(), *os.environ.items()]
    if (invalid := _validation_error(error)) is not None:
        cause, given = InvalidValueError.of(invalid), invalid.errors()[0].get("input")
        named += given.items() if isinstance(given, dict) else [("/".join(cause.path), given)]
        if invalid is error or "input_value=" in text:
            wrapper = "" if invalid is error else f"{type(error).__name__}, caused by "
            text = error_text(f"{wrapper}{cause.path[0] if cause.path else invalid.title}: {cause.reason}", bindings)
    # An object that failed its validation was never bound, so only their names say which values are secret.
    quoted = [
        credential_texts([value], str(name))
        for name, value in named
        if isinstance(value, str) and is_credential(str(name)) and name not in ("PWD", "OLDPWD")
    ]
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if frame.name == "<module>"]
    return f"{redact(text, quoted):.1000}" + (f" ({frames[-1].filename}, line {frames[-1].lineno})" if frames else "")


def _validation_error(error: BaseException | None) -> Any:
    """Return the pydantic ValidationError that an error is or wraps, or None. A wrapper's message may repeat it."""
    for _ in range(CAUSES_MAX):
        if error is None or (type(error).__module__.startswith("pydantic") and hasattr(error, "errors")):
            return error
        error = error.exceptions[0] if isinstance(error, BaseExceptionGroup) else error.__cause__ or error.__context__
    return None
