"""Base classes for recipes that are acquired with ``async with`` and released when the block exits."""

import contextlib
import sys
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from types import FrameType, TracebackType
from typing import Any

import trio

from replikv import Claim, Contenders, Store
from replikv.process.callers import check_may_wait, current_user, holder_and_enclosing, may_wait
from replikv.process.stopping import waiting_for_lock
from replikv.process.unentered import must_enter_untested
from replikv.recipes.arguments import check_seconds
from replikv.store.lowlevel.leases import holding
from replikv.store.lowlevel.lines import any_contenders, counting, line_of, wait_behind
from replikv.store.lowlevel.records import scope_of

__all__ = ["Acquirable", "Holders"]


class Holders:
    """Tracks which tasks hold or are waiting for one recipe object, such as a ``Lock``.

    The order in which they acquire it is determined by a :class:`Contenders` queue. With ``is_permanent``, a holder is
    expected to run until it is stopped, as a leader is.
    """

    def __init__(self, store: Store, prefix: str, ttl_s: float, *, is_permanent: bool = False) -> None:
        check_seconds("ttl_s", ttl_s)
        self.contenders = Contenders(store, prefix, ttl_s, joined_only=True)
        self._store = store
        self._is_permanent = is_permanent
        # The tasks that have acquired this object or are waiting to. They are tracked because a task that acquired it
        # twice would deadlock.
        self._tasks: set[object] = set()
        # Maps each task to its context manager and the frame of its ``async with`` statement, because __aexit__ is not
        # told which block is exiting.
        self._blocks: dict[trio.lowlevel.Task, tuple[AbstractAsyncContextManager[Any], FrameType | None]] = {}

    @contextlib.contextmanager
    def non_reentrant(self) -> Iterator[None]:
        """Guard against reentry: raise RuntimeError if the current task already holds or is waiting for the recipe."""
        self._store.check_thread()
        task, enclosing = holder_and_enclosing()
        if not self._tasks.isdisjoint(enclosing):
            kind = user.kind if (user := current_user.get()) else "task"
            raise RuntimeError(
                f"this {kind} already holds or is waiting for {self.contenders.prefix.rstrip('/')}, so acquiring it"
                " again would deadlock; pass the result of the outer block to the code that needs it"
            )
        self._tasks.add(task)
        try:
            yield
        finally:
            self._tasks.remove(task)

    async def enter[T](self, block: AbstractAsyncContextManager[T]) -> T:
        """Enter a context manager and record it for the current task. Called from a recipe's ``__aenter__``."""
        statement = sys._getframe(1).f_back
        value = await block.__aenter__()
        self._blocks[trio.lowlevel.current_task()] = block, statement
        return value

    def pop_block(self) -> AbstractAsyncContextManager[Any]:
        """Remove and return the context manager that a recipe's ``__aexit__`` must exit, or raise RuntimeError.

        An abandoned async generator is closed by a different task from the one that entered the block. Trio reports
        that as an error, but the lease must still be released.
        """
        task, statement = trio.lowlevel.current_task(), sys._getframe(1).f_back
        if task not in self._blocks:
            task = next((other for other, (_, by) in self._blocks.items() if by is statement), task)
        if task not in self._blocks:
            raise RuntimeError(
                f"this task does not hold {self.contenders.prefix.rstrip('/')}; only the task that entered the 'async"
                " with' block can exit it"
            )
        return self._blocks.pop(task)[0]

    @contextlib.asynccontextmanager
    async def hold(
        self, value: Any, *, limit: int = 1, kind: str = "", behind: str = "", nowait: bool = False
    ) -> AsyncGenerator[Claim]:
        """Join the queue, wait until fewer than ``limit`` contenders are ahead, and then enter the block.

        With ``behind``, count only contenders of that kind. With ``nowait``, raise WouldBlock instead of waiting.
        """
        contenders = self.contenders
        with self.non_reentrant():
            if nowait:
                await self._store.barrier()
                _check_free(any_contenders(contenders, limit, behind))  # failing early avoids the cost of a lease
            elif not may_wait():
                await self._store.barrier()
                if any_contenders(contenders, limit, behind):
                    check_may_wait()
            async with contenders.join(value, kind=kind) as claim:
                if nowait:
                    with line_of(contenders, behind) as line:
                        _check_free(line.nearest(claim.token, limit, counting(contenders)))
                with contextlib.nullcontext() if self._is_permanent else waiting_for_lock():
                    await wait_behind(contenders, claim, limit, behind)
                name = f"the holder of {scope_of(self._store) + contenders.prefix.rstrip('/')!r}"
                with holding(claim.lease, name, claim.key, is_permanent=self._is_permanent):
                    yield claim


class Acquirable:
    """Base class for locks and semaphores, which admit the first ``limit`` contenders in the queue."""

    def __init__(self, store: Store, prefix: str, limit: int, ttl_s: float, owner: Any) -> None:
        self._holders = Holders(store, prefix, ttl_s)
        self._store = store
        self._limit = limit
        self._owner = owner

    async def __aenter__(self) -> Claim:
        return await self._holders.enter(self._holders.hold(self._owner, limit=self._limit))

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        return await self._holders.pop_block().__aexit__(kind, error, traceback)

    @must_enter_untested
    def acquire_nowait(self) -> AbstractAsyncContextManager[Claim]:
        """Return a context manager that acquires the lock or semaphore, or raises WouldBlock if it is taken.

        ::

            try:
                async with lock.acquire_nowait() as held:
                    ...
            except WouldBlock:
                ...

        This does not wait for other holders, but it does wait for the cluster to respond. A failed attempt may briefly
        join the queue, which can cause a concurrent attempt to fail too.

        The result is not a boolean. It raises TypeError in an ``if``, and emits a RuntimeWarning if you never enter it.
        """
        return self._holders.hold(self._owner, limit=self._limit, nowait=True)

    def owners(self) -> list[Any]:
        """Return the ``owner`` value of each current holder in order of arrival, according to the local replica."""
        return [entry.value for entry in self._holders.contenders.all()[: self._limit]]


def _check_free(ahead: Sequence[str]) -> None:
    if ahead:
        raise trio.WouldBlock(f"another contender is ahead in the queue: {ahead[-1]}")
