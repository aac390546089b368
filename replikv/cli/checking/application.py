"""Imports an application without letting it reach its cluster."""

import importlib
import inspect
import operator
import os
import sys
import traceback

from replikv.cli.checking.failures import describe_failure
from replikv.cluster.cluster import Cluster
from replikv.cluster.instances import CHECK_VARIABLE, early_observers, isolate_for_check
from replikv.cluster.lowlevel import lifecycle_of
from replikv.errors import ConfigurationError
from replikv.live_settings.credentials import is_credential
from replikv.live_settings.quotations import credential_texts
from replikv.masking import HIDDEN, error_text, redact

__all__ = ["import_application"]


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
    credentials = _credentials_in_environment()  # the module may remove them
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
        reason = _describe(exc, module, clusters, credentials | _credentials_in_environment())
        raise ConfigurationError(f"cannot import {target}: {reason}") from None
    if bound := [cluster for cluster in clusters if lifecycle_of(cluster).registrations.bindings]:
        return bound
    raise ConfigurationError(
        f"importing {target} binds no settings object; name a module that calls cluster.bind() when it is imported, or"
        " a function that does, as in 'shop.app:create_app()'"
    )


def _credentials_in_environment() -> set[str]:
    names = [name for name in os.environ if is_credential(name) and name not in ("PWD", "OLDPWD")]
    return {text for name in names for text in credential_texts([os.environ.get(name, "")], name)}


def _describe(error: BaseException, module: str, clusters: list[Cluster], credentials: set[str]) -> str:
    """Say what went wrong and where."""
    if isinstance(error, ModuleNotFoundError) and f"{module}.".startswith(f"{error.name}."):
        return f"there is no module {error.name!r} in {os.getcwd()} or on the module search path"
    text = redact(error_text(describe_failure(error)), credentials)
    for cluster in clusters:
        text = lifecycle_of(cluster).registrations.bindings.redact(text)
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if frame.name == "<module>"]
    place = f" ({frames[-1].filename}, line {frames[-1].lineno})" if frames else ""
    advice = "; the values are hidden because they may be secrets, so run the application to see them"
    return f"{text:.1000}{place}{advice if HIDDEN in text else ''}"
