"""Tells apart functions that have the same name, such as the ``cleanup`` functions of two services."""

import functools
import inspect
import sys
import types
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

__all__ = ["Origin", "checksum", "differences", "origin_of"]


class Origin(NamedTuple):
    """The traits of a job's declaration. Only a different function name proves that two declarations are unrelated."""

    function: str
    """The module and qualified name."""
    code: int
    """A checksum of the names and strings in the function's body, which rarely depend on the Python version."""
    when: str
    """The description of the trigger."""
    file: int
    """A checksum of the path of the function's source file."""


def origin_of(function: object, when: str) -> Origin:
    """Return the origin of any callable."""
    function = inspect.unwrap(function)  # type: ignore[arg-type]
    while isinstance(function, functools.partial):
        function = function.func
    module = str(getattr(function, "__module__", ""))
    if module in ("__main__", "__mp_main__"):
        module = Path(getattr(sys.modules.get(module), "__file__", None) or "__main__").stem
    name = getattr(function, "__qualname__", type(function).__qualname__)
    code = getattr(function, "__code__", None)
    words = sorted(set(_words(code)) - {getattr(function, "__doc__", None)})
    name = f"{module}.{name}"[-200:].encode(errors="replace").decode()
    return Origin(name, checksum(words), when, checksum(getattr(code, "co_filename", "")))


def checksum(value: object) -> int:
    """Return a checksum of plain data, which is the same in every process."""
    return zlib.crc32(ascii(value).encode())


def _words(constant: object) -> Iterator[str]:
    if isinstance(constant, types.CodeType):
        yield from constant.co_names
        for inner in constant.co_consts:
            yield from _words(inner)
    elif isinstance(constant, str):
        yield constant


def differences(first: Origin, second: Origin) -> int:
    """Return 0 if two declarations match, 1 if a deploy would explain the difference, and more if that is unlikely."""
    # A script does not know the name of its package.
    if not (
        f".{first.function}".endswith(f".{second.function}") or f".{second.function}".endswith(f".{first.function}")
    ):
        return 2
    count = (first.code != second.code) + (first.when != second.when)
    return count + (first.file != second.file) if count else 0  # hosts may install the same code in different places
