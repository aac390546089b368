"""A simulated application, which uses several features in one process.

Other actors move to another process after each step. They seldom reveal a bug in state that a process shares between
features, such as its sequence of lease IDs.
"""

import itertools
from collections.abc import Awaitable, Callable

import trio

from replikv.testing.simulator.actors import Actor
from replikv.testing.simulator.expiry_invariants import KEY_PREFIX
from replikv.testing.simulator.holders import expected_errors
from replikv.testing.simulator.host import Site
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.recipes import QueueLedger, RecipeUser
from replikv.testing.simulator.ttl_writers import LONG_TTL_S, MEDIUM_TTL_S, TtlWriter, write_with_ttl

__all__ = ["Application"]


class Application(Actor):
    """A client that uses locks, a queue and keys with a TTL concurrently, until its process exits."""

    stops_with_faults = True

    def __init__(self, site: Site, name: str, ledger: QueueLedger) -> None:
        super().__init__(site, name)
        self._keys = (f"{KEY_PREFIX}{name}/{number}" for number in itertools.count())
        self._steps = (
            RecipeUser(site, f"{name}u", ledger, guest=True).work,
            TtlWriter(site, f"{name}t", guest=True).work,
            self._write_new_key,
        )

    async def work(self, process: Process) -> None:
        """See :meth:`Actor.work`."""
        async with trio.open_nursery() as nursery:
            for step in self._steps:
                nursery.start_soon(self._repeat, step, process)

    async def _repeat(self, step: Callable[[Process], Awaitable[None]], process: Process) -> None:
        while not self.world.faults_ended:
            await step(process)
            await trio.sleep(self.random.random())

    async def _write_new_key(self, process: Process) -> None:
        """Write a key that nobody overwrites, so that it has to last for its whole TTL."""
        ttl_s = MEDIUM_TTL_S if self.world.options.own_limits else LONG_TTL_S
        with expected_errors(self.world), trio.move_on_after(MEDIUM_TTL_S):
            await write_with_ttl(self.oracle, self.random, process.cluster.store, next(self._keys), ttl_s)
