"""Tells apart functions that have the same name, such as the ``cleanup`` functions of two services."""

from __future__ import annotations

import functools
import inspect
import sys
import types
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

__all__ = ["Origin", "is_same_function", "origin_of"]


class Origin(NamedTuple):
    """Where a function is defined, and what it does."""

    function: str
    """The module and qualified name."""
    code: int
    """A checksum of the names and strings in the function's body, which rarely depend on the Python version."""


def origin_of(function: object) -> Origin:
    """Return the origin of any callable."""
    function = inspect.unwrap(function)  # type: ignore[arg-type]
    while isinstance(function, functools.partial):
        function = function.func
    module = str(getattr(function, "__module__", ""))
    if module in ("__main__", "__mp_main__"):
        module = Path(getattr(sys.modules.get(module), "__file__", None) or "__main__").stem
    name = getattr(function, "__qualname__", type(function).__qualname__)
    words = sorted(set(_words(getattr(function, "__code__", None))) - {getattr(function, "__doc__", None)})
    return Origin(f"{module}.{name}"[-200:].encode(errors="replace").decode(), zlib.crc32(ascii(words).encode()))


def _words(constant: object) -> Iterator[str]:
    if isinstance(constant, types.CodeType):
        yield from constant.co_names
        for inner in constant.co_consts:
            yield from _words(inner)
    elif isinstance(constant, str):
        yield constant


def is_same_function(first: str, second: str) -> bool:
    """Return whether two qualified names can mean one function. A script does not know the name of its package."""
    return f".{first}".endswith(f".{second}") or f".{second}".endswith(f".{first}")
