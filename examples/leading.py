"""One worker leads at a time. If it is partitioned, another takes over, and the old leader's late writes are rejected.

Three peers run in this process on a MemoryNetwork, which can simulate a partition.
"""

import logging

import trio

from replikv import Cluster, LeaseExpiredError, MemoryNetwork, MemoryTransport, Settings

MEMBERS = {"a": "a", "b": "b", "c": "c"}  # on a MemoryNetwork, any string is a valid address
SETTINGS = Settings(heartbeat_interval_s=0.05, election_timeout_s=0.3)  # short timeouts keep the example quick


class Ledger:
    """An external system, such as a database, that the leader writes to."""

    def __init__(self) -> None:
        self.writer = ""
        self.token = 0

    def write(self, name: str, token: int) -> bool:
        """Accept a write unless a higher token has been seen, which means that another worker has become the leader."""
        if token < self.token:
            return False
        self.writer, self.token = name, token
        return True

    async def wait_writer(self, *names: str) -> None:
        while self.writer not in names:  # noqa: ASYNC110  # a database has to be polled
            await trio.sleep(0.05)


async def work(cluster: Cluster, name: str, ledger: Ledger) -> None:
    while True:
        try:
            async with cluster.leading("bookkeeper", ttl_s=1.5) as leadership:
                print(f"{name} leads, with token {leadership.token}")
                while True:
                    assert ledger.write(name, leadership.token)
                    await trio.sleep(0.05)
        except LeaseExpiredError as error:
            print(f"{name} is no longer the leader: {error}")


async def main() -> None:
    network, ledger = MemoryNetwork(), Ledger()

    def peer(name: str) -> Cluster:
        return Cluster(name, members=MEMBERS, transport=MemoryTransport(network), settings=SETTINGS)

    async with peer("a") as a, peer("b") as b, peer("c") as c, trio.open_nursery() as nursery:
        nursery.start_soon(work, a, "a", ledger)
        await ledger.wait_writer("a")
        nursery.start_soon(work, b, "b", ledger)
        nursery.start_soon(work, c, "c", ledger)
        token = ledger.token

        print("a is partitioned from the others")
        network.isolate("a")
        await ledger.wait_writer("b", "c")

        # A process that was paused while it was the leader may still try to write.
        assert not ledger.write("a", token)
        print("a late write with a's token is refused")
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    # replikv logs through the standard library. Silence it, because the failure is intentional.
    logging.getLogger("replikv").setLevel(logging.CRITICAL)
    trio.run(main)
