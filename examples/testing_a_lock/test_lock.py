"""One test for two lock implementations. Run it with ``pytest examples/testing_a_lock``; one of the locks fails.

Three processes repeatedly write a report, and only one may do so at a time. The test partitions whichever process is
writing. The replikv_cluster fixture ships with replikv and requires pytest-trio.
"""

import pytest
import trio
from simple_lock import SimpleLock

from replikv import Cluster, LeaseExpiredError, OutcomeUnknownError, UnavailableError
from replikv.recipes import Lock


class Report:
    """A report that records which processes write to it concurrently."""

    def __init__(self) -> None:
        self.writers: list[str] = []
        self.conflicts: list[str] = []

    async def write(self, cluster: Cluster) -> None:
        self.writers.append(cluster.status().node_id)
        if len(self.writers) > 1:
            self.conflicts.append(" and ".join(self.writers))
        try:
            for line in range(3):
                await cluster.store.get(f"lines/{line}")
                await trio.sleep(1)
        finally:
            self.writers.remove(cluster.status().node_id)


async def write_reports(cluster: Cluster, lock_type: type[SimpleLock | Lock], report: Report) -> None:
    """Write reports in a loop. This is the application code that each process runs."""
    while True:
        try:
            async with lock_type(cluster.store, "report", ttl_s=5):
                await report.write(cluster)
        except LeaseExpiredError, OutcomeUnknownError, UnavailableError:
            await trio.sleep(1)  # the lock was lost or the cluster is unreachable, so retry


@pytest.mark.trio
@pytest.mark.parametrize("lock_type", [SimpleLock, Lock])
async def test_one_process_writes_at_a_time(lock_type, replikv_cluster, autojump_clock):
    peers, report = replikv_cluster, Report()
    for name in peers:
        peers.start_soon(name, write_reports, lock_type, report)
    for _ in range(3):
        await trio.sleep(peers.random.uniform(1, 5))
        with peers.partition(*report.writers):
            await trio.sleep(peers.random.uniform(5, 10))
    await trio.sleep(5)
    assert report.conflicts == []
