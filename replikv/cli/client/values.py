"""Parsing of values given on the command line.

An argument that is valid JSON is parsed, and any other argument is stored as text. Some numbers, such as 1.10, 1e3 or
an integer wider than 64 bits, would look different in an export if they were parsed. These are also stored as text, so
that ``get`` prints exactly what was passed to ``put``.
"""

import base64
import json
import os
import sys
from typing import Any, Final, NoReturn

import click

from replikv.control.protocol import LINE_BYTES_MAX
from replikv.machine.json_values import to_json

__all__ = ["STDIN", "read_value"]

STDIN: Final = "-"
"""The argument that stands for standard input."""


def read_value(raw: str, *, text: bool, binary: bool) -> tuple[Any, str]:
    """Return a pair: the value encoded for the control socket, and the original text.

    Raise click.UsageError if the value is invalid.
    """
    if text and binary:
        raise click.UsageError("--text and --bytes cannot be used together")
    if raw == STDIN:
        data = sys.stdin.buffer.read(LINE_BYTES_MAX + 1)
        if len(data) > LINE_BYTES_MAX:
            raise click.UsageError(f"standard input is larger than {LINE_BYTES_MAX} bytes")
    elif binary:
        data = os.fsencode(raw)
    else:
        return (raw if text else _parse(raw)), raw
    if binary:
        return {"$bytes": base64.b64encode(data).decode()}, raw
    try:
        raw = data.decode()
    except UnicodeDecodeError as exc:
        raise click.UsageError(f"byte {exc.start + 1} of standard input is not valid UTF-8; add --bytes") from exc
    return (raw if text else _parse(raw)), raw


def _parse(raw: str) -> Any:
    try:
        value = json.loads(raw, parse_constant=_refuse)
        same = not isinstance(value, int | float) or json.dumps(to_json(value)) == raw.strip()
    except ValueError, RecursionError:  # the map cannot store values nested this deeply
        return raw
    return value if same else raw


def _refuse(constant: str) -> NoReturn:
    raise ValueError(f"{constant} is not valid JSON")
