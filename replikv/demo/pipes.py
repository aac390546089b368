"""The protocol between the demo and its child processes: one JSON object per line, over stdin and stdout.

The demo sends requests such as ``{"id": 7, "do": "put", ...}``. A child sends responses (``{"id": 7, "result": ...}``
or ``{"id": 7, "error": "..."}``) and notifications (``{"news": "change", ...}``).
"""

import json
import os
import sys
from collections.abc import AsyncGenerator, AsyncIterable
from typing import Any, Final

import trio

__all__ = ["Line", "encode_line", "read_lines", "read_standard_input"]

type Line = dict[str, Any]

_READ_BYTES: Final = 64 * 1024


def encode_line(line: Line) -> bytes:
    """Encode a message as one line of JSON."""
    return json.dumps(line, separators=(",", ":")).encode() + b"\n"


async def read_lines(stream: AsyncIterable[bytes | bytearray]) -> AsyncGenerator[Line]:
    """Yield decoded lines until the pipe is closed. A partial last line left by a killed process is dropped."""
    partial = b""
    async for data in stream:
        *lines, partial = (partial + data).split(b"\n")
        for line in lines:
            yield json.loads(line)


async def read_standard_input() -> AsyncGenerator[bytes]:
    """Yield data from stdin until it is closed.

    Reads run in a thread, because on Windows trio can only wait on pipes that it created.
    """
    descriptor = sys.stdin.fileno()
    while data := await trio.to_thread.run_sync(os.read, descriptor, _READ_BYTES, abandon_on_cancel=True):
        yield data
