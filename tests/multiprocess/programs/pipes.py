"""Reads the pipes between a test and its child processes."""

import contextlib
import os
from collections.abc import Callable
from functools import partial

import trio

CHUNK_BYTES = 64 * 1024


async def read_lines(descriptor: int, handle: Callable[[bytes], object]) -> None:
    """Call ``handle`` with each complete line, until the other side closes the pipe."""
    async with contextlib.AsyncExitStack() as stack:
        if hasattr(trio.lowlevel, "FdStream"):
            receive = (await stack.enter_async_context(trio.lowlevel.FdStream(os.dup(descriptor)))).receive_some
        else:  # Windows cannot poll an anonymous pipe
            receive = partial(trio.to_thread.run_sync, os.read, descriptor, CHUNK_BYTES, abandon_on_cancel=True)
        buffer = b""
        while data := await receive():
            *lines, buffer = (buffer + data).split(b"\n")
            for line in lines:
                handle(line)
