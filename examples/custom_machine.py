"""A custom replicated state machine, and a rolling upgrade to its next version.

The state depends only on the commands that have been applied. If a new version adds commands, they become available
once every member runs that version. All replicas switch to the new version at the same log position. In this example,
all peers run in one process.
"""

import asyncio
import logging
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

from replikv.aio import Cluster, EncodingError, MemoryNetwork, MemoryTransport, Settings, StateMachine
from replikv.testing.machine_suite import MachineSuite

MEMBERS = {"a": "a", "b": "b", "c": "c"}  # on a MemoryNetwork, any string is a valid address
SETTINGS = Settings(heartbeat_interval_s=0.02, election_timeout_s=0.2)  # short timeouts keep the example quick


class Bank(StateMachine):
    """Accounts whose balances cannot go negative. The command ``b"ann +5"`` adds 5 to ann's balance."""

    version = 1

    def __init__(self) -> None:
        self.accounts: dict[str, int] = {}

    def apply(self, position: int, command: bytes) -> bytes:
        name, amount = command.decode().split()
        self.accounts[name] = self.new_balance(name, int(amount))  # the only mutation; nothing can raise after it
        return b"%d" % self.accounts[name]

    def new_balance(self, name: str, amount: int) -> int:
        """Return the new balance, or raise ValueError if it would be negative.

        Every replica raises the same error, and the caller receives it as the cause of an EncodingError.
        """
        balance = self.accounts.get(name, 0) + amount
        if balance < 0:
            raise ValueError(f"{name} has insufficient funds")
        return balance

    def snapshot(self) -> Iterator[bytes]:
        lines = [f"{name} {balance}\n".encode() for name, balance in sorted(self.accounts.items())]
        return iter(lines)  # return a copy, because the state keeps changing while the snapshot is being written

    def restore(self, chunks: Iterable[bytes]) -> None:
        lines = b"".join(chunks).decode().splitlines()  # chunk boundaries may differ from those in snapshot()
        self.accounts = {name: int(balance) for name, balance in (line.split() for line in lines)}


class NewBank(Bank):
    """The next version: ``b"ann > bob 5"`` transfers 5 from ann to bob."""

    version = 2

    def __init__(self) -> None:
        super().__init__()
        self.active = 1

    def activate(self, version: int) -> None:
        """Switch to a version once every member supports it. All replicas do so at the same log position."""
        self.active = version

    def apply(self, position: int, command: bytes) -> bytes:
        if self.active < 2 or b">" not in command:
            return super().apply(position, command)
        source, _, target, amount = command.decode().split()
        if source == target:
            raise ValueError("a transfer needs two different accounts")
        paid, got = self.new_balance(source, -int(amount)), self.new_balance(target, int(amount))
        self.accounts |= {source: paid, target: got}
        return b""


class TestNewBank(MachineSuite):
    """Tests for bugs that would make replicas diverge. To run them with pytest, put this class in a test module."""

    def make_machine(self) -> StateMachine:
        return NewBank()

    def make_former_machine(self) -> StateMachine:
        return Bank()

    def commands(self) -> list[bytes]:
        return [b"ann +5", b"bob +7", b"ann > bob 3", b"ann -9", b"bob > ann 99", b"nonsense", b"bob > cid 4"]


async def main(directory: Path) -> None:
    network = MemoryNetwork()
    clusters: dict[str, Cluster] = {}

    async def start(name: str, machine: StateMachine) -> None:
        clusters[name] = Cluster(
            name,
            members=MEMBERS,
            data_dir=directory / name,
            transport=MemoryTransport(network),
            machine=machine,
            settings=SETTINGS,
        )
        await clusters[name].start()

    try:
        await asyncio.gather(*(start(name, Bank()) for name in MEMBERS))
        a = clusters["a"]
        print("ann has", (await a.propose(b"ann +5")).decode())
        try:
            await a.propose(b"ann -9")
        except EncodingError as error:
            print(f"refused by every replica: {error}: {error.__cause__}")

        for name in MEMBERS:  # upgrade one peer at a time while the others keep running
            await clusters[name].shutdown()
            await start(name, NewBank())
            await clusters[name].wait_ready()
            print(f"{name} runs version 2.", *clusters[name].doctor()[-1:])

        a = clusters["a"]
        while a.machine_version < 2:  # noqa: ASYNC110  # until the leader sees that every member is upgraded
            await asyncio.sleep(SETTINGS.heartbeat_interval_s)
        await a.propose(b"ann > bob 2")
        print("version 2 is in use: ann has", await a.query(lambda bank: bank.accounts["ann"]))
        # A query runs between two commands, so it never sees half of a transfer.
        print("the total is still", await clusters["b"].query(lambda bank: sum(bank.accounts.values())))
    finally:
        await asyncio.gather(*(cluster.shutdown() for cluster in clusters.values()))


if __name__ == "__main__":
    # replikv logs through the standard library. Show only errors.
    logging.getLogger("replikv").setLevel(logging.ERROR)
    with tempfile.TemporaryDirectory() as temporary:
        asyncio.run(main(Path(temporary)))
