"""Prints the names that users of the imported package can rely on, one per line.

tools/compatibility.py runs this on the latest release and on the current package, and reports what has disappeared.
"""

import contextlib
import importlib
import inspect
import re
import sys

from monitoring.log_events import PACKAGE, logged_events

from replikv import Cluster
from replikv.prometheus import ClusterCollector
from support.public_modules import CITED, PUBLIC, public_names_of

PROTOCOLS = re.compile(r"__(a?(enter|exit|iter|next)|(get|set|del)item|contains|len|reversed)__")


def with_parameters(name, value):
    yield name
    with contextlib.suppress(TypeError, ValueError):  # it is not callable, or is built in
        for parameter in inspect.signature(value).parameters.values():
            if parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY) and parameter.name != "self":
                yield f"{name}({parameter.name}=)"


def importable(names):
    """Yield the modules that can be imported. A release lacks the newer ones, and some need an extra."""
    for name in names:
        try:
            yield importlib.import_module(name)
        except ImportError as error:
            sys.stderr.write(f"NOTE {name} in {PACKAGE} is not listed: {error}\n")


def public_names():
    yield from (module.__name__ for module in importable(CITED))
    for module in importable(PUBLIC):
        for export in [name for name in public_names_of(module) if hasattr(module, name)]:
            name, value = f"{module.__name__}.{export}", getattr(module, export)
            if not inspect.isclass(value):
                yield from with_parameters(name, value)
                continue
            yield name  # without parameters, because many constructors are internal
            for member in dir(value):
                if not member.startswith("_"):
                    yield from with_parameters(f"{name}.{member}", getattr(value, member, None))
                elif PROTOCOLS.fullmatch(member):
                    yield f"{name}.{member}"


def monitoring_names():
    sources = "".join(path.read_text("utf-8") for path in PACKAGE.rglob("*.py"))
    yield from (f"logger {name}" for name in re.findall(r'get_logger\(\s*"(\w+)"', sources))
    yield from (f"{level} event {event}" for event, levels in logged_events().items() for level in levels)
    yield from (f"{family.type} metric {family.name}" for family in ClusterCollector(Cluster("a")).describe())


if __name__ == "__main__":
    print(*sorted({*public_names(), *monitoring_names()}), sep="\n")  # noqa: T201
