"""Hands the changes of a watch over in batches."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Final, Protocol

import trio

from replikv.errors import SchemaError

__all__ = ["BATCH_S", "Changes", "Inbox", "next_changes", "next_item"]

BATCH_S: Final = 0.001
"""How long the peers' loop converts changes without a pause."""


class Changes(Protocol):
    """A watch of trio."""

    async def __anext__(self) -> Any:
        """The next change."""
        ...

    def take_nowait(self) -> Any:
        """A waiting change, or trio.WouldBlock."""
        ...


class Inbox:
    """What an iterator of trio has yielded, until a caller takes it. So a caller that stops waiting loses nothing."""

    def __init__(self) -> None:
        self.items: deque[Any] = deque()
        self._filling = trio.Lock()

    async def fill(self, next_items: Callable[[Any], Awaitable[list[Any]]], source: Any) -> None:
        """Return when there are items. In the peers' loop."""
        try:
            self._filling.acquire_nowait()  # saves a turn of the loop
        except trio.WouldBlock:
            await self._filling.acquire()
        try:
            if not self.items:
                self.items.extend(await next_items(source))
        finally:
            self._filling.release()


async def next_item(step: Callable[[], Awaitable[Any]]) -> list[Any]:
    """One step of an iterator."""
    return [await step()]


async def next_changes(watch: Changes) -> list[Any]:
    """Wait for the next change, and return it with those that wait behind it.

    A change whose value does not fit its class is represented by the SchemaError.
    """
    batch: list[Any] = []
    try:
        batch.append(await watch.__anext__())
    except SchemaError as exc:
        batch.append(exc)
    until = trio.current_time() + BATCH_S
    with contextlib.suppress(trio.WouldBlock):
        while trio.current_time() < until:
            try:
                batch.append(watch.take_nowait())
            except SchemaError as exc:
                batch.append(exc)
    return batch
