"""Divides the work of encoding and loading snapshots into slices, so that other tasks keep running."""

from collections.abc import Callable, Iterator
from typing import Final

import trio

__all__ = ["SLICE_S", "WRITE_BYTES", "Slices", "chunks_in_slices", "read_chunks"]

SLICE_S = 0.001
"""How long to encode chunks without a break. The task then sleeps for equally long so that other tasks can run. Merely
yielding is not enough, because a put takes about ten event loop iterations and would be delayed in every one."""

LOAD_SLICE_S: Final = 0.005
"""How long loading a replica may run before yielding to other tasks."""

WRITE_BYTES = 1024 * 1024
"""The number of bytes passed to the worker thread per write call."""


async def chunks_in_slices(chunks: Iterator[bytes], is_urgent: Callable[[], bool] = lambda: False) -> list[bytes]:
    """Encode about ``WRITE_BYTES`` of chunks without blocking the event loop. Return an empty list when none remain.

    While ``is_urgent`` returns true, the task yields between slices instead of sleeping.
    """
    taken: list[bytes] = []
    size = 0
    slice_end = trio.current_time() + SLICE_S
    for chunk in chunks:
        if chunk:  # an empty chunk only gives other tasks a chance to run
            taken.append(chunk)
            size += len(chunk)
            if size >= WRITE_BYTES:
                break
        if trio.current_time() >= slice_end:
            await trio.sleep(0 if is_urgent() else SLICE_S)
            slice_end = trio.current_time() + SLICE_S
    return taken


def read_chunks(chunks: Iterator[bytes], size: int) -> list[bytes]:
    """Read chunks until they add up to at least ``size`` bytes. Return an empty list when none remain."""
    batch: list[bytes] = []
    while size > 0 and (chunk := next(chunks, None)) is not None:
        batch.append(chunk)
        size -= len(chunk)
    return batch


class Slices:
    """Divides the work of loading a replica into time slices."""

    def __init__(self, slice_s: float = LOAD_SLICE_S) -> None:
        self._slice_s = slice_s
        self._end = trio.current_time() + slice_s

    async def pause_if_due(self) -> None:
        """Let other tasks run if the current slice is used up."""
        if trio.current_time() >= self._end:
            await trio.lowlevel.checkpoint()
            self._end = trio.current_time() + self._slice_s
