"""Planted bugs that the simulator must detect, since otherwise its passing runs would prove nothing.

Each bug is a function decorated with :func:`bug`, which specifies how many seeds the simulator may need to detect it,
and any options that this requires. The function's docstring starts with "Bug: " and describes the defect. A bug either
:func:`replaces` one function in the real code, or makes several changes through a
:class:`~replikv.testing.simulator.patching.Patch`. The :func:`planted` context manager activates a bug::

    with planted("vote-twice"):
        assert find("vote-twice", range(50)) is not None

Each module contains the bugs for one component of a peer. ``python -m support.planted BUG`` runs one of them.
"""

import importlib
import pkgutil

from support.planted.catalogue import (
    CATALOGUE,
    Bug,
    bug,
    find,
    planted,
    planted_in_children,
    replaces,
)

__all__ = ["CATALOGUE", "Bug", "bug", "find", "planted", "planted_in_children", "replaces"]

for _module in pkgutil.iter_modules(__path__):
    if _module.name != "__main__":
        importlib.import_module(f"{__name__}.{_module.name}")
