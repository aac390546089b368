"""The worker process for ``secret.py``. It uses only the public API, so that it also runs with an earlier release."""

import contextlib
import os
import time
from typing import Final

from benchmarks.children import Commands
from benchmarks.deployment_child import Worker
from replikv.aio import Cluster, ConfigurationError

__all__ = ["SecretWorker"]

FILL_VALUE_BYTES: Final = 50_000


class SecretWorker(Worker):
    """A worker that can also fill the map, and start a new member."""

    def commands(self) -> Commands:
        """Return the commands by name."""
        return {**super().commands(), "fill": self.fill, "join": self.join}

    async def fill(self, megabytes: int) -> None:
        """Add this much incompressible data to the map."""
        for number in range(megabytes * 1_000_000 // FILL_VALUE_BYTES):
            await self.cluster.store.put(f"fill/{number}", os.urandom(FILL_VALUE_BYTES))

    async def join(self, address: str) -> float:
        """Return the seconds that an in-memory learner takes to receive the map from the leader, and to be ready."""
        status = self.cluster.status()
        leader = status.members[status.leader].address
        began = time.monotonic()
        async with Cluster("newcomer", address=address, join=[leader], learner=True) as newcomer:
            await newcomer.wait_ready()
            taken_s = time.monotonic() - began
        if "newcomer" in self.cluster.status().members:
            with contextlib.suppress(ConfigurationError):  # it has just removed itself
                await self.cluster.remove_member("newcomer")
        return taken_s
