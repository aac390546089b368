"""Base classes for recipes that a task acquires by ``async with`` and releases at the end of the block."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from contextvars import ContextVar
from types import FrameType, TracebackType
from typing import Any, Final, Protocol, TypeVar

import trio

from replikv import Claim, Contenders, Entry, Store
from replikv.recipes.arguments import check_seconds

__all__ = ["Acquirable", "Holders", "current_user"]

T = TypeVar("T")


class User(Protocol):
    """A block or a call on asyncio or threads, for which a task of trio uses a recipe."""

    kind: str
    """Either "thread" or "task"."""

    @property
    def enclosing(self) -> Sequence[object]:
        """The users whose bodies have called this one."""
        ...


current_user: Final[ContextVar[User | None]] = ContextVar("current_user", default=None)
"""None for tasks of trio themselves."""


class Holders:
    """The contenders of one recipe: a task holds it when its turn has come."""

    def __init__(self, store: Store, prefix: str, ttl_s: float) -> None:
        check_seconds("ttl_s", ttl_s)
        self.contenders = Contenders(store, prefix, ttl_s)
        self._store = store
        # Tasks that hold or wait through this object. A task that entered twice would wait for itself.
        self._tasks: set[object] = set()
        # Task -> its block, and the frame of its ``async with``. __aexit__ does not get the block that it ends.
        self._blocks: dict[trio.lowlevel.Task, tuple[AbstractAsyncContextManager[Any], FrameType | None]] = {}

    @contextlib.contextmanager
    def non_reentrant(self) -> Iterator[None]:
        """Run the block. Raises RuntimeError if this task is in such a block already."""
        self._store.check_thread()
        user = current_user.get()
        task = user or trio.lowlevel.current_task()
        if not self._tasks.isdisjoint([task] if user is None else user.enclosing):
            kind = "task" if user is None else user.kind
            raise RuntimeError(
                f"this {kind} holds {self.contenders.prefix.rstrip('/')} already, or waits for it, and would wait for"
                " itself: pass the result of the first block to the code that needs it"
            )
        self._tasks.add(task)
        try:
            yield
        finally:
            self._tasks.remove(task)

    async def enter(self, block: AbstractAsyncContextManager[T]) -> T:
        """Enter a block, in ``__aenter__`` of a recipe."""
        statement = sys._getframe(1).f_back
        value = await block.__aenter__()
        self._blocks[trio.lowlevel.current_task()] = block, statement
        return value

    def pop_block(self) -> AbstractAsyncContextManager[Any]:
        """Remove and return the block that ``__aexit__`` of a recipe ends. Raises RuntimeError if there is none.

        Another task closes a generator that was left early. Trio reports that as an error, but the lease must end.
        """
        task, statement = trio.lowlevel.current_task(), sys._getframe(1).f_back
        if task not in self._blocks:
            task = next((other for other, (_, by) in self._blocks.items() if by is statement), task)
        if task not in self._blocks:
            raise RuntimeError(
                f"this task does not hold {self.contenders.prefix.rstrip('/')}: only the task that has entered the"
                " 'async with' block may leave it"
            )
        return self._blocks.pop(task)[0]

    @contextlib.asynccontextmanager
    async def hold(
        self,
        rule: Callable[[Sequence[Entry]], Sequence[Entry]],
        value: Any = None,
        *,
        kind: str = "",
        nowait: bool = False,
    ) -> AsyncGenerator[Claim]:
        """Run the block when it is this task's turn by the rule (see :meth:`Contenders.wait_turn`).

        With ``nowait``: run it now, or raise trio.WouldBlock.
        """
        with self.non_reentrant():
            if nowait:
                await self._store.barrier()
                _check_free(rule(self.contenders.all()))  # usually this raises already, without the cost of a lease
            async with self.contenders.join(value, kind=kind) as claim:
                if nowait:
                    _check_free(rule(self.contenders.ahead_of(claim)))
                await self.contenders.wait_turn(claim, rule)
                yield claim


class Acquirable:
    """At most ``limit`` holders at a time: the first contenders in line."""

    def __init__(self, store: Store, prefix: str, limit: int, ttl_s: float, owner: Any) -> None:
        self._holders = Holders(store, prefix, ttl_s)
        self._store = store
        self._limit = limit
        self._owner = owner

    async def __aenter__(self) -> Claim:
        return await self._holders.enter(self._holders.hold(self._blockers, self._owner))

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        return await self._holders.pop_block().__aexit__(kind, error, traceback)

    def acquire_nowait(self) -> AbstractAsyncContextManager[Claim]:
        """As the block itself, but raise trio.WouldBlock instead of waiting.

        ::

            try:
                async with lock.acquire_nowait() as held:
                    ...
            except trio.WouldBlock:
                ...

        It does not wait for other contenders, but it does wait for answers of the cluster. A failed attempt is a
        contender for a moment, and may make another attempt fail.
        """
        return self._holders.hold(self._blockers, self._owner, nowait=True)

    def owners(self) -> list[Any]:
        """The ``owner`` of each holder, as far as this process's replica knows, in the order in which they came."""
        return [entry.value for entry in self._holders.contenders.all()[: self._limit]]

    def _blockers(self, ahead: Sequence[Entry]) -> Sequence[Entry]:
        # There is no room while ``limit`` contenders are ahead. Wait for the last ones: they release it last.
        return ahead[-self._limit :] if len(ahead) >= self._limit else ()


def _check_free(entries: Sequence[Entry]) -> None:
    if entries:
        raise trio.WouldBlock(f"another contender was first: {entries[-1].key}")
