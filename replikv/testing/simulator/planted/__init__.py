"""Planted bugs: the simulator must detect them, or its clean runs would prove nothing.

Each bug is a function with the decorator :func:`bug`, which states within how many seeds the simulator detects it, and
with which options if it needs any. Its docstring says what is wrong. It :func:`replaces` one function of the real code,
or changes more by a :class:`~replikv.testing.simulator.patching.Patch`. :func:`planted` puts a bug into the code for a
block::

    with planted("vote-twice"):
        assert find("vote-twice", range(50)) is not None

Each module has the bugs of one part of a peer.
"""

from __future__ import annotations

import importlib
import pkgutil

from replikv.testing.simulator.planted.catalogue import CATALOGUE, Bug, bug, find, planted, replaces

__all__ = ["CATALOGUE", "Bug", "bug", "find", "planted", "replaces"]

for _module in pkgutil.iter_modules(__path__):
    importlib.import_module(f"{__name__}.{_module.name}")
