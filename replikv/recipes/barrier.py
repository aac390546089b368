"""A distributed barrier, at which a fixed number of parties wait for each other."""

import contextlib
import dataclasses
from collections.abc import AsyncGenerator, Sequence
from types import TracebackType

from replikv import Claim, Compare, Entry, Put, Store
from replikv.recipes.acquiring import Holders
from replikv.recipes.arguments import check_count
from replikv.recipes.changes import wait_changed
from replikv.recipes.names import recipe_prefix
from replikv.store.lowlevel.leases import acquiring
from replikv.store.lowlevel.lines import counting, line_of

__all__ = ["Barrier", "Passage"]


@dataclasses.dataclass(frozen=True, slots=True)
class Passage:
    """The result that each party receives when the barrier opens."""

    generation: int
    """The revision at which the barrier opened. It is the same for all parties that pass together.

    It increases each time the barrier opens.
    """
    index: int
    """This party's arrival order, from 0 to ``parties - 1``. Use it to pick one party for work that must happen
    once.
    """


class Barrier:
    """A distributed barrier that blocks tasks in any process until ``parties`` of them have arrived.

    ::

        barrier = Barrier(store, "phase", 3)
        passage = await barrier.wait()

        async with barrier as passage:  # a double barrier
            ...

    Once enough parties have arrived, they are released together, and the barrier closes again so that it can be reused.
    If more parties arrive than are needed, the earliest ones pass first.

    Used as a context manager, this is a double barrier. The block is entered once all parties have arrived, and exiting
    it waits until every party has left its block or died. After the block, all other parties have therefore finished or
    abandoned their work. If the body raises an exception or is cancelled, the block exits without waiting.

    A party that dies while waiting stops counting after ``ttl_s``, and another must arrive in its place. A single
    transaction opens the barrier for all of its parties or for none, so a generation never passes with too few. A party
    that dies after that transaction counts as having passed. Even if one party gets an error while waiting, the barrier
    may have opened for the others.

    A cancelled call leaves nothing behind: the party has either not arrived, or has passed and left.

    Args:
        store: The map, or a scope of it. The barrier's keys are stored under ``barriers/NAME/``, one for each
            party. A key's value is None while the party waits, and its index once the barrier has opened.
        name: The name that identifies the barrier across processes. Must not contain a slash.
        parties: The number of parties, which must be the same in every process. Limited to a few hundred, because a
            single command opens the barrier for all of them.
        ttl_s: How many seconds a dead party continues to be counted as present.

    Raises:
        LeaseExpiredError: This process was partitioned from the cluster for too long, while waiting or inside the
            block.
        RuntimeError: This task is already inside one of the barrier's blocks.
    """

    def __init__(self, store: Store, name: str, parties: int, *, ttl_s: float = 10.0) -> None:
        check_count("parties", parties)
        # Each party has a key, which exists as long as the party is inside the barrier. The key's value is None while
        # the party waits, and is set to the party's index when the barrier opens. The revision of that write is the
        # generation.
        self._holders = Holders(store, recipe_prefix(store, "barriers", name), ttl_s)
        self._contenders = self._holders.contenders
        self._store = store
        self._parties = parties

    @property
    def parties(self) -> int:
        """The number of parties that pass together."""
        return self._parties

    def waiting(self) -> int:
        """Return the number of parties currently waiting, according to the local replica."""
        return sum(entry.value is None for entry in self._contenders.all())

    async def wait(self) -> Passage:
        """Wait until all parties, including this one, have arrived. A cancelled call leaves nothing behind."""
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
            contenders, counts = self._contenders, counting(self._contenders)

            def is_inside(key: str) -> bool:
                return counts(key) and _is_inside(self._store.entry(key), claim, passage)

            with line_of(contenders) as line:
                await line.wait(
                    claim.token,
                    None if claim.key in self._store else ("leaving", passage.generation),  # see _is_inside
                    lambda: line.nearest(passage.generation, 1, is_inside),
                    contenders.wait_gone,
                )

    async def _pass(self, claim: Claim) -> Passage:
        store, contenders, parties = self._store, self._contenders, self._parties
        counts = counting(contenders)

        def is_waiting(key: str) -> bool:
            return counts(key) and store.entry(key).value is None

        with acquiring(claim.lease), line_of(contenders) as line:
            # First let earlier generations pass. From then on, the number of parties ahead can only decrease.
            await line.wait(
                claim.token,
                ("arriving", parties),
                lambda: line.nearest(claim.token, parties, is_waiting),
                lambda _: wait_changed(store, contenders.prefix, since=store.revision),
            )
            while (own := contenders.entry_of(claim)).value is None:
                # Only the last party to arrive opens the barrier, so just one transaction is sent. If that party dies
                # before sending it, there are too few parties to open the barrier anyway.
                if waiting := line.nearest(claim.token + 1, parties, is_waiting):
                    await self._open([store.entry(key) for key in waiting])
                else:
                    await wait_changed(store, claim.key, since=store.revision)
        return Passage(own.mod_revision, own.value)

    async def _open(self, parties: Sequence[Entry]) -> None:
        """Open the barrier if all of these parties still exist. Either way, the replica is up to date on return."""
        compares = [Compare.mod_revision(entry.key, "==", entry.mod_revision) for entry in parties]
        puts = [Put(entry.key, index, lease=entry.lease) for index, entry in enumerate(parties)]
        await self._store.txn(compares, puts)


def _is_inside(entry: Entry, claim: Claim, passage: Passage) -> bool:
    """Return whether the entry belongs to another party that passed the barrier together with the caller.

    The caller's own key is excluded, because it may not have been deleted yet.
    """
    return entry.key != claim.key and entry.value is not None and entry.mod_revision == passage.generation
