"""A barrier, at which a fixed number of parties wait for each other."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import AsyncGenerator, Sequence
from types import TracebackType

from replikv import Claim, CompactedError, Compare, Entry, LaggedError, Put, Store
from replikv.recipes.acquiring import Holders
from replikv.recipes.arguments import check_count
from replikv.recipes.names import recipe_prefix

__all__ = ["Barrier", "Passage"]


@dataclasses.dataclass(frozen=True, slots=True)
class Passage:
    """The result that a party gets when the barrier opens."""

    generation: int
    """The revision that opened the barrier: the same for all parties that pass together, and greater each time."""
    index: int
    """0 to parties - 1, in the order in which they came. So party 0, for example, can do what must happen once."""


class Barrier:
    """Tasks of all processes wait until ``parties`` of them have come. Then they continue together, and it closes.

    ::

        barrier = Barrier(store, "phase", 3)
        passage = await barrier.wait()

        async with barrier as passage:  # a double barrier
            ...

    The block is entered when all parties have come, and left when all of them have left their blocks or have died. So
    after the block, the work of all other parties is done or given up. A body that raises or is cancelled leaves at
    once. A barrier can be used again. If more parties come than it takes, the first ones pass first.

    A party that dies while it waits does not count any more after ``ttl_s``, and another one has to come. One
    transaction opens the barrier for all its parties or for none, so no generation passes with too few parties. A party
    that dies after that has passed.

    Raises LeaseExpiredError if this process was cut off for too long, while it waited or in the body of a block, and
    RuntimeError if this task is in a block of the barrier already. Cancelling leaves nothing behind: this party then
    has not come, or has passed and left.

    Args:
        store: the map; its keys are below ``barriers/NAME/`` in it.
        name: the name of the barrier, the same in every process. No slash.
        parties: the same number in every process; some hundreds at most, since one command opens the barrier for all.
        ttl_s: how long the cluster still counts a party that has died.
    """

    def __init__(self, store: Store, name: str, parties: int, *, ttl_s: float = 10.0) -> None:
        check_count("parties", parties)
        # The value of a contender's key is None while it waits, and its index after it has passed. Then the revision of
        # that change is the generation, and the key exists as long as the party is inside.
        self._holders = Holders(store, recipe_prefix(store, "barriers", name), ttl_s)
        self._contenders = self._holders.contenders
        self._store = store
        self._parties = parties

    @property
    def parties(self) -> int:
        """The number of parties that pass together."""
        return self._parties

    def waiting(self) -> int:
        """The number of waiting parties, as far as this process's replica knows."""
        return sum(entry.value is None for entry in self._contenders.all())

    async def wait(self) -> Passage:
        """Return when all parties have come, this one included."""
        with self._holders.non_reentrant():
            async with self._contenders.join() as claim:
                return await self._pass(claim)

    async def __aenter__(self) -> Passage:
        return await self._holders.enter(self._run_block())

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        return await self._holders.pop_block().__aexit__(kind, error, traceback)

    @contextlib.asynccontextmanager
    async def _run_block(self) -> AsyncGenerator[Passage]:
        with self._holders.non_reentrant():
            async with self._contenders.join() as claim:
                passage = await self._pass(claim)
                yield passage
            while inside := [entry.key for entry in self._contenders.all() if _is_inside(entry, claim, passage)]:
                await self._contenders.wait_gone(inside[-1:])

    async def _pass(self, claim: Claim) -> Passage:
        while True:
            with contextlib.suppress(LaggedError, CompactedError):  # then look again
                async with self._store.watch(self._contenders.prefix, previous=False) as changes:
                    while True:
                        own_entry = self._contenders.entry_of(claim)
                        if own_entry.value is not None:
                            return Passage(own_entry.mod_revision, own_entry.value)
                        waiting = [entry for entry in self._contenders.all() if entry.value is None]
                        # The last party opens the barrier, so that there is only one transaction. If that party dies
                        # before, the parties are not complete.
                        if waiting[self._parties - 1 : self._parties] == [own_entry]:
                            await self._open(waiting[: self._parties])
                        else:
                            await anext(changes)

    async def _open(self, parties: Sequence[Entry]) -> None:
        """Open the barrier for these parties, if all still exist. Else this replica knows it when this returns."""
        compares = [Compare.mod_revision(entry.key, "==", entry.mod_revision) for entry in parties]
        puts = [Put(entry.key, index, lease=entry.lease) for index, entry in enumerate(parties)]
        await self._store.txn(compares, puts)


def _is_inside(entry: Entry, claim: Claim, passage: Passage) -> bool:
    """Whether this is another party of the same generation. The own key does not count: it may not be deleted yet."""
    return entry.key != claim.key and entry.value is not None and entry.mod_revision == passage.generation
