"""The pages of the API reference, as autodoc directives. tools/public_modules.toml lists their modules."""

import importlib
import inspect
import tomllib
from collections.abc import Iterable, Iterator
from pathlib import Path

PUBLIC = tomllib.loads((Path(__file__).parents[1] / "public_modules.toml").read_text("utf-8"))
APIS, INTEGRATIONS, TESTING = PUBLIC["apis"], PUBLIC["integrations"], PUBLIC["testing"]

FIRST = ["Cluster", "Store", "Schedule", "Lock", "Settings"]
"""The names that readers look for most. They come first on their page, and the rest are sorted."""


def heading(title: str, line: str) -> str:
    """Return a reStructuredText heading."""
    return f"{title}\n{line * len(title)}\n\n"


def exported(module: str) -> dict[str, object]:
    """Return a module's public objects by name."""
    imported = importlib.import_module(module)
    public = PUBLIC["only"].get(module, imported.__all__)
    names = sorted(public, key=lambda name: (FIRST.index(name) if name in FIRST else len(FIRST), name))
    return {name: getattr(imported, name) for name in names}


def is_shared(module: str, name: str) -> bool:
    """Whether all three APIs export the same object under this name. ``module`` is relative to the API's package."""
    return len({id(exported(package + module).get(name)) for package in APIS.values()}) == 1


def is_error(thing: object) -> bool:
    """Whether ``thing`` is an exception class."""
    return inspect.isclass(thing) and issubclass(thing, BaseException)


def documented(module: str, names: Iterable[str]) -> str:
    """Return the directives that document these names of a module."""
    text = f".. currentmodule:: {module}\n\n"
    for name in names:
        thing = exported(module)[name]
        if is_error(thing):
            text += f".. autoexception:: {name}\n   :members:\n   :show-inheritance:\n\n"
        elif inspect.isclass(thing):
            text += f".. autoclass:: {name}\n   :members:\n   :inherited-members:\n\n"
        else:
            text += f".. auto{'function' if inspect.isfunction(thing) else 'data'}:: {name}\n\n"
    return text


def section(module: str, names: Iterable[str]) -> str:
    """Return a section with a module's docstring and these of its names."""
    return heading(module, "-") + f".. automodule:: {module}\n\n" + documented(module, names)


def distinct(modules: Iterable[str]) -> Iterator[tuple[str, list[str]]]:
    """Yield each module with its names. A name that several of them export appears only in the first."""
    seen: set[tuple[str, int]] = set()
    for module in modules:
        own = [(name, id(thing)) for name, thing in exported(module).items() if (name, id(thing)) not in seen]
        seen.update(own)
        yield module, [name for name, _ in own]


def pages() -> Iterator[tuple[str, str]]:
    """Yield the name and the text of each page."""
    for api, package in APIS.items():
        text = heading(f"{api} API", "=")
        for module in PUBLIC["api_modules"]:
            own = [name for name in exported(package + module) if not is_shared(module, name)]
            text += section(package + module, own)
        yield api, text

    for page, title, errors in (("types", "Shared types", False), ("exceptions", "Exceptions", True)):
        text = heading(title, "=") + "All three APIs export these names.\n\n"
        for module in ("", ".recipes"):
            found = exported("replikv" + module)
            names = [name for name in found if is_shared(module, name) and is_error(found[name]) == errors]
            text += documented("replikv" + module, names)
        yield page, text

    for page, title, modules in (("integrations", "Integrations", INTEGRATIONS), ("testing", "Test tools", TESTING)):
        yield page, heading(title, "=") + "".join(section(module, names) for module, names in distinct(modules))
