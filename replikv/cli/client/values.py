"""Values on the command line.

A word that is JSON is stored as JSON, and any other one as text. A number that an export would write in another way,
such as 1.10, 1e3 or one of more than 64 bits, is text, so that ``get`` prints what was put.
"""

from __future__ import annotations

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
"""Stands for standard input."""


def read_value(raw: str, *, text: bool, binary: bool) -> tuple[Any, str]:
    """A value in the form of the control socket, and the text that was given. Raises click.UsageError."""
    if text and binary:
        raise click.UsageError("a value is either --text or --bytes")
    if raw == STDIN:
        data = sys.stdin.buffer.read(LINE_BYTES_MAX + 1)
        if len(data) > LINE_BYTES_MAX:
            raise click.UsageError(f"standard input has more than {LINE_BYTES_MAX} bytes")
    elif binary:
        data = os.fsencode(raw)
    else:
        return (raw if text else _parse(raw)), raw
    if binary:
        return {"$bytes": base64.b64encode(data).decode()}, raw
    try:
        raw = data.decode()
    except UnicodeDecodeError as exc:
        raise click.UsageError(f"byte {exc.start + 1} of standard input is not UTF-8: add --bytes") from exc
    return (raw if text else _parse(raw)), raw


def _parse(raw: str) -> Any:
    try:
        value = json.loads(raw, parse_constant=_refuse)
        same = not isinstance(value, int | float) or json.dumps(to_json(value)) == raw.strip()
    except (ValueError, RecursionError):  # the map stores nothing that is so deep
        return raw
    return value if same else raw


def _refuse(constant: str) -> NoReturn:
    raise ValueError(f"{constant} is no JSON")
