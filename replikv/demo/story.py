"""The steps of the demo. Each step is verified before it is reported, and a failed check aborts the demo."""

from pathlib import Path
from typing import Final

import trio

from replikv.demo.narrator import Narrator, duration
from replikv.demo.ports import HOST, free_ports
from replikv.demo.processes import DemoError, MemberProcess, Notifier, ObservedChange

__all__ = ["Story"]

NODE_IDS: Final = ("a", "b", "c")

PUT_PAUSE_S: Final = 0.02
"""The writer's pause between puts, which keeps the printed numbers small enough to read easily."""

PUTS_PER_STEP: Final = 20
"""The number of puts to wait for before reporting that writes are making progress."""

POLL_INTERVAL_S: Final = 0.05
"""How often to check whether the replicas have reached the same position."""


class Writer:
    """Writes keys sequentially through one process and records the acknowledged puts."""

    def __init__(self, process: MemberProcess, notifier: Notifier) -> None:
        self.acknowledged: list[ObservedChange] = []
        self.longest_s = 0.0
        self.node_id = process.node_id
        self._process = process
        self._notifier = notifier
        self._stopping = False
        self._stopped = trio.Event()

    async def run(self) -> None:
        """Write keys until stopped. Raise DemoError if a put fails."""
        number = 0
        while not self._stopping:
            number += 1
            key, began = f"demo/{number:03}", trio.current_time()
            revision = await self._process.call("put", key=key, value=number)
            self.longest_s = max(self.longest_s, trio.current_time() - began)
            self.acknowledged.append(ObservedChange(revision, key, number))
            self._notifier.notify()
            await trio.sleep(PUT_PAUSE_S)
        self._stopped.set()

    async def wait_more(self) -> None:
        """Wait until another ``PUTS_PER_STEP`` puts have been acknowledged."""
        wanted = len(self.acknowledged) + PUTS_PER_STEP
        await self._notifier.wait_until(lambda: len(self.acknowledged) >= wanted)

    async def stop(self) -> None:
        """Stop writing and wait for the last put to be acknowledged."""
        self._stopping = True
        await self._stopped.wait()


class Story:
    """Runs the demo's steps on three processes. ``step`` describes the current step, for use in error messages."""

    def __init__(self, root: Path, narrator: Narrator) -> None:
        self.step = "the demo was starting"
        self._root = root
        self._narrator = narrator
        self._notifier = Notifier()
        self._members = dict(zip(NODE_IDS, (f"{HOST}:{port}" for port in free_ports(len(NODE_IDS))), strict=True))
        self._processes: dict[str, MemberProcess] = {}
        """The running processes, by node id."""
        self._nursery: trio.Nursery

    async def run(self) -> None:
        """Run all steps. Raise an exception group containing DemoError if a check fails."""
        self._narrator.title("replikv demo: three processes share a map, and the leader is killed")
        async with trio.open_nursery() as self._nursery:
            await self._start()
            leader = await self._elect()
            greeting = await self._put_and_watch(leader)
            writer = await self._keep_putting(leader)
            victim = await self._kill(writer)
            await self._restart(victim, writer)
            await self._compare([greeting, *writer.acknowledged])
            self.step = "the processes were shutting down"
            self._nursery.cancel_scope.cancel()

    # -- steps ---------------------------------------------------------------------------------------------------------

    async def _start(self) -> None:
        self.step = "three processes were starting"
        for node_id in self._members:
            self._processes[node_id] = await self._start_process(node_id, self._members, [])
        await self._notifier.wait_until(lambda: all(process.is_open for process in self._running()))
        self._narrator.report(
            "three processes are up, each with an embedded peer and its own data directory",
            *(
                f"{process.node_id}   pid {process.pid}, {self._members[process.node_id]}"
                for process in self._running()
            ),
        )

    async def _elect(self) -> str:
        self.step = "the first leader was being elected"
        leader, term, elapsed_s = await self._wait_leader(above_term=0)
        self._narrator.report(f"{leader} was elected leader of term {term}, {duration(elapsed_s)} later")
        return leader

    async def _put_and_watch(self, leader: str) -> ObservedChange:
        follower = self._follower(leader)
        self.step = f"the watches were waiting for the put on {follower.node_id}"
        key, value, began = "demo/greeting", "hello", trio.current_time()
        change = ObservedChange(await follower.call("put", key=key, value=value), key, value)
        elapsed_s = trio.current_time() - began
        await self._notifier.wait_until(lambda: all(process.seen for process in self._running()))
        for process in self._running():
            expect([change] == process.seen, f"the watch on {process.node_id} received {process.seen}, not {change}")
        self._narrator.report(
            f'put {key} = "{value}" on {follower.node_id}, a follower: durable on a majority'
            f" after {duration(elapsed_s)}",
            "watches received it:   "
            + ",   ".join(
                f"{process.node_id} after {duration(process.seen_at - began)}" for process in self._running()
            ),
        )
        return change

    async def _keep_putting(self, leader: str) -> Writer:
        follower = self._follower(leader)
        self.step = f"{follower.node_id} was writing keys"
        writer = Writer(follower, self._notifier)
        self._nursery.start_soon(writer.run)
        await writer.wait_more()
        self._narrator.report(f"{follower.node_id} keeps writing, one key at a time: {PUTS_PER_STEP} puts so far")
        return writer

    async def _kill(self, writer: Writer) -> MemberProcess:
        """Kill the leader and return its process."""
        leader, term, _ = await self._wait_leader(above_term=0)
        self.step = f"a new leader was being elected after {leader} was killed"
        expect(leader != writer.node_id, f"{leader} was elected although no peer had failed; this host is too busy")
        victim, acknowledged = self._processes.pop(leader), len(writer.acknowledged)
        await victim.kill()
        self._narrator.report(f"kill -9 {victim.pid}: {leader}, the leader, is dead")
        successor, term, elapsed_s = await self._wait_leader(above_term=term)
        self._narrator.report(f"{successor} was elected leader of term {term}, {duration(elapsed_s)} after the kill")
        self.step = f"puts were continuing under leader {successor}"
        await writer.wait_more()
        self._narrator.report(
            f"puts continued: {len(writer.acknowledged) - acknowledged} acknowledged since the kill, none failed;"
            f" the slowest took {duration(writer.longest_s)}"
        )
        return victim

    async def _restart(self, victim: MemberProcess, writer: Writer) -> None:
        node_id = victim.node_id
        self.step = f"{node_id} was restarting"
        process = await self._start_process(node_id, None, victim.seen)
        await self._notifier.wait_until(lambda: process.is_open)
        self._processes[node_id] = process
        began, known, newest = trio.current_time(), len(process.seen), writer.acknowledged[-1]
        self._narrator.report(f"{node_id} is back as pid {process.pid}, using its existing data; puts continue")
        self.step = f"{node_id} was catching up"
        await self._notifier.wait_until(lambda: process.position >= newest.revision)
        elapsed_s = trio.current_time() - began
        value = await process.call("get", key=newest.key)
        expect(newest.value == value, f"{node_id} read {newest.key} = {value!r}, expected {newest.value!r}")
        self._narrator.report(
            f"{node_id} caught up in {duration(elapsed_s)}: its watch received"
            f" {len(process.seen) - known} changes that it had missed"
        )
        await writer.stop()

    async def _compare(self, acknowledged: list[ObservedChange]) -> None:
        """Check that every watch received exactly the acknowledged puts, in order, and that every replica has them."""
        self.step = "the replicas were being compared"
        newest = acknowledged[-1].revision
        await self._notifier.wait_until(lambda: all(process.position >= newest for process in self._running()))
        expected = {key: value for _, key, value in acknowledged}
        for process in self._running():
            expect(acknowledged == process.seen, f"the watch on {process.node_id} has missing or incorrect changes")
            expect(expected == await process.call("items"), f"the map on {process.node_id} does not match the puts")
        digests = await self._digests()
        while len({position for position, _ in digests.values()}) > 1:
            await trio.sleep(POLL_INTERVAL_S)
            digests = await self._digests()
        expect(len({digest for _, digest in digests.values()}) == 1, f"the replicas differ: {digests}")
        self._narrator.report(
            f"all three replicas are identical; all {len(acknowledged)} puts were applied exactly once, in order",
            *(
                f"{node_id}   {position} commands, sha256 {digest}"
                for node_id, (position, digest) in sorted(digests.items())
            ),
        )

    # -- processes -----------------------------------------------------------------------------------------------------

    async def _start_process(
        self, node_id: str, members: dict[str, str] | None, history: list[ObservedChange]
    ) -> MemberProcess:
        process = MemberProcess(self._root, node_id, members, history, self._notifier)
        await self._nursery.start(process.run)
        return process

    def _running(self) -> list[MemberProcess]:
        """Return the running processes, ordered by node id."""
        return [self._processes[node_id] for node_id in NODE_IDS if node_id in self._processes]

    def _follower(self, leader: str) -> MemberProcess:
        """Return a follower. The result stays the same as long as that follower and the leader are both running."""
        return next(process for process in self._running() if process.node_id != leader)

    async def _wait_leader(self, above_term: int) -> tuple[str, int, float]:
        """Wait until all running processes agree on a leader. Return the leader, its term and the seconds waited."""
        began = trio.current_time()

        def agreed() -> bool:
            views = {(process.leader, process.term) for process in self._running()}
            return len(views) == 1 and all(leader in self._processes and term > above_term for leader, term in views)

        await self._notifier.wait_until(agreed)
        process = self._running()[0]
        assert process.leader is not None
        return process.leader, process.term, trio.current_time() - began

    async def _digests(self) -> dict[str, tuple[int, str]]:
        return {process.node_id: tuple(await process.call("digest")) for process in self._running()}


def expect(holds: bool, otherwise: str) -> None:
    """Raise DemoError with the message ``otherwise`` if the condition is false."""
    if not holds:
        raise DemoError(otherwise)
