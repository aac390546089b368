"""Passes a watch's changes from the peer loop to the application in batches."""

import contextlib
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Final

import trio

from replikv.errors import SchemaError
from replikv.process.callers import check_may_wait
from replikv.process.stopping import stoppable
from replikv.store.change import Change
from replikv.store.lowlevel.watches import narrowed
from replikv.store.typed.typed import TypedWatch
from replikv.store.watches.watch import Watch

__all__ = ["BATCH_S", "Inbox", "next_changes", "next_item", "take_change"]

BATCH_S: Final = 0.001
"""The maximum time that the peer loop spends converting changes without yielding."""


class Inbox:
    """A buffer for the items that a trio iterator yields, so that none is lost when a caller stops waiting."""

    def __init__(self) -> None:
        self.items: deque[Any] = deque()
        self._filling = trio.Lock()

    @property
    def is_filling(self) -> bool:
        """Whether a caller is waiting for items."""
        return self._filling.locked()

    async def fill(self, next_items: Callable[[Any], Awaitable[list[Any]]], source: Any) -> None:
        """Wait until the inbox contains at least one item. Runs in the peer loop."""
        try:
            self._filling.acquire_nowait()  # avoids a checkpoint
        except trio.WouldBlock:
            check_may_wait()
            with stoppable():
                await self._filling.acquire()
        try:
            if not self.items:
                self.items.extend(await next_items(source))
        finally:
            self._filling.release()


async def next_item(step: Callable[[], Awaitable[Any]]) -> list[Any]:
    """Advance an iterator by one step, and return the item as a batch of one."""
    return [await step()]


async def next_changes(watch: Watch[Any]) -> list[Any]:
    """Wait for the next change, and return it along with the changes buffered behind it.

    A change that a typed watch cannot convert stays untyped, because the validators may need the reader's context.
    """
    batch = [_try_narrow(watch, await Watch.__anext__(watch))]
    until = trio.current_time() + BATCH_S
    with contextlib.suppress(trio.WouldBlock):
        while trio.current_time() < until:
            batch.append(take_change(watch))
    return batch


def take_change(watch: Watch[Any]) -> Change:
    """Return the next buffered change in the same form as :func:`next_changes`, or raise WouldBlock."""
    return _try_narrow(watch, Watch.take_nowait(watch))


def _try_narrow(watch: Watch[Any], change: Change) -> Change:
    if isinstance(watch, TypedWatch):
        with contextlib.suppress(SchemaError):
            typed = narrowed(watch, change)
            if typed.previous is not None or change.previous is None:
                return typed
    return change
