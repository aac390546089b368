"""Imports an application without letting it reach its cluster."""

import importlib
import inspect
import operator
import os
import re
import sys
import traceback
from collections.abc import Iterator, Mapping
from typing import Any, Final

from replikv.cluster.cluster import Cluster
from replikv.cluster.instances import CHECK_VARIABLE, early_observers, isolate_for_check
from replikv.cluster.lowlevel import lifecycle_of
from replikv.errors import ConfigurationError
from replikv.introspection.fields import InvalidValueError
from replikv.live_settings.credentials import is_credential
from replikv.live_settings.quotations import credential_texts
from replikv.masking import error_text, redact

__all__ = ["import_application"]

DEPTH_MAX: Final = 8
"""How far a chain of exceptions or a nested input is followed. Either can be circular."""

PASSWORD_CHARACTERS_MIN: Final = 8
"""The length from which any input is masked in the application's own message. Shorter ones would garble it."""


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
    if bound := [cluster for cluster in clusters if lifecycle_of(cluster).registrations.bindings]:
        return bound
    raise ConfigurationError(
        f"importing {target} binds no settings object; name a module that calls cluster.bind() when it is imported, or"
        " a function that does, as in 'shop.app:create_app()'"
    )


def _describe(error: BaseException, module: str, clusters: list[Cluster], environment: dict[str, str]) -> str:
    """Say what went wrong and where, without the input that a validator quotes, which may be the whole environment."""
    if isinstance(error, ModuleNotFoundError) and f"{module}.".startswith(f"{error.name}."):
        return f"there is no module {error.name!r} in {os.getcwd()} or on the module search path"
    bindings = [binding for cluster in clusters for binding in lifecycle_of(cluster).registrations.bindings]
    invalid = _validation_error(error)
    is_wrapped = invalid is not error
    if is_wrapped:
        text = re.sub(r"input_value=.*?, (?=input_type=)", "", error_text(error, bindings))
    else:
        cause = InvalidValueError.of(error)
        text = error_text(f"{cause.path[0] if cause.path else invalid.title}: {cause.reason}", bindings)
    named, quoted = [*environment.items(), *os.environ.items()], list[object]()
    if invalid is not None:
        seen = set[int]()
        inputs = [pair for each in invalid.errors() for pair in _texts(each.get("input"), each["loc"], seen)]
        named += inputs
        if is_wrapped or "error" in invalid.errors()[0].get("ctx", {}):  # the application wrote the message
            quoted += [value for _, value in inputs if len(value) >= PASSWORD_CHARACTERS_MIN]
    # An object that failed its validation was never bound, so only their names say which values are secret.
    for name, value in named:
        quoted += credential_texts([value], name) if is_credential(name) and name not in ("PWD", "OLDPWD") else ()
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if frame.name == "<module>"]
    return f"{redact(text, quoted):.1000}" + (f" ({frames[-1].filename}, line {frames[-1].lineno})" if frames else "")


def _texts(value: object, path: tuple[object, ...], seen: set[int]) -> Iterator[tuple[str, str]]:
    """Yield the path and the value of each text in pydantic's input."""
    if isinstance(value, str | bytes):
        yield "/".join(map(str, path)), value if isinstance(value, str) else value.decode(errors="replace")
    elif (
        isinstance(value, Mapping | list | tuple | set | frozenset) and len(path) < DEPTH_MAX and id(value) not in seen
    ):
        seen.add(id(value))
        for name, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from _texts(item, (*path, name), seen)


def _validation_error(error: BaseException | None) -> Any:
    """Return the pydantic ValidationError that an error is or wraps, or None. A wrapper's message may repeat it."""
    for _ in range(DEPTH_MAX):
        if error is None or (type(error).__module__.startswith("pydantic") and getattr(error, "errors", list)()):
            return error
        error = error.exceptions[0] if isinstance(error, BaseExceptionGroup) else error.__cause__ or error.__context__
    return None
