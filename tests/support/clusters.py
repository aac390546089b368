"""Clusters whose peers share one process and a network in memory. They are fast with a mock clock, and faults can be
injected."""

import contextlib
import dataclasses
from collections.abc import AsyncIterator, Callable, Iterable
from pathlib import Path
from typing import Any

import pytest
import trio

from replikv import Cluster, InternalError, MemoryNetwork, MemoryTransport, RemovedError, Settings
from replikv.machine.envelope import CommandKind, Envelope, pack_commands
from replikv.peer.peer import Peer
from replikv.raft.membership import MemberRecord, Membership
from replikv.storage.disk import DiskStorage
from replikv.storage.filesystem import File, OsFile, OsFileSystem
from support.disks import using_disk

HEALED_S = 10.0
"""Within this time after the last fault every peer follows one leader, and has everything: ten election timeouts."""


def addresses(node_ids: Iterable[str]) -> dict[str, str]:
    return {node_id: f"memory-{node_id}" for node_id in node_ids}


class UnsyncedFile(OsFile):
    def fdatasync(self) -> None:
        pass

    def fsync(self) -> None:
        pass


class UnsyncedFileSystem(OsFileSystem):
    """The real file system without syncs, which take milliseconds and matter only after a power cut."""

    def open(self, path: Path, *, create: bool = False) -> File:
        file = super().open(path, create=create)
        assert isinstance(file, OsFile)
        return UnsyncedFile(path, file._descriptor)

    def sync_directory(self, path: Path) -> None:
        pass


class QuickDisk(DiskStorage):
    """A data directory whose calls run in the event loop, because a mock clock does not wait for threads."""

    blocking = False

    def __init__(self, directory: Path, *, segment_bytes: int, **options: Any) -> None:
        super().__init__(
            directory,
            segment_bytes=min(segment_bytes, 64 * 1024),
            filesystem=UnsyncedFileSystem(),
            prepare_ahead=False,
            **options,
        )


async def call_at_once(call: Callable[..., Any], *args: Any, **_: Any) -> Any:
    """Call the function here instead of in a thread."""
    await trio.lowlevel.checkpoint()
    return call(*args)


class Peers:
    """The clusters of all peers, by node id. With ``disks``, each has a data directory below it."""

    def __init__(
        self,
        node_ids: str,
        settings: Settings,
        network: MemoryNetwork,
        nursery: trio.Nursery,
        disks: Path | None,
        *,
        waits_for_all: bool = True,
    ) -> None:
        self._join = () if waits_for_all else False
        self.members = addresses(node_ids)
        self.settings = settings
        self.network = network
        self._nursery = nursery
        self._disks = disks
        self._clusters: dict[str, Cluster] = {}
        self.removed: dict[str, RemovedError] = {}
        self.may_diverge = False
        """Whether peers may end because their replica differs from the others'; those go to ``diverged``."""
        self.diverged: dict[str, InternalError] = {}

    def __getitem__(self, node_id: str) -> Cluster:
        return self._clusters[node_id]

    @property
    def all(self) -> list[Cluster]:
        return list(self._clusters.values())

    def make(self, node_id: str | None, settings: Settings | None = None, **arguments: Any) -> Cluster:
        """A cluster for a peer that is not running: one of the first members, unless the arguments change that."""
        if node_id is not None and arguments.setdefault("join", self._join) in ((), True, False):
            arguments.setdefault("members", self.members)
        if node_id is not None and self._disks is not None:
            arguments.setdefault("data_dir", self._disks / node_id)
        return Cluster(
            node_id,
            transport=MemoryTransport(self.network),
            settings=settings or self.settings,
            **arguments,
        )

    def make_joining(
        self, node_id: str, *, via: str = "a", settings: Settings | None = None, **arguments: Any
    ) -> Cluster:
        """A cluster for a peer that joins by the members in ``via``. It is not started."""
        arguments.setdefault("address", f"memory-{node_id}")
        return self.make(node_id, settings, join=[f"memory-{member}" for member in via], **arguments)

    async def join(
        self, node_id: str, *, via: str = "a", settings: Settings | None = None, **arguments: Any
    ) -> Cluster:
        """Start a peer that joins by the members in ``via``."""
        cluster = self.make_joining(node_id, via=via, settings=settings, **arguments)
        await self._run(node_id, cluster)
        return cluster

    async def roles(self, voters: str, learners: str = "", *, within_s: float = HEALED_S) -> None:
        """Wait until every running peer knows exactly these voters and learners."""
        wanted = dict.fromkeys(voters, "voter") | dict.fromkeys(learners, "learner")
        with trio.fail_after(within_s):
            while True:
                known = [{i: m.role for i, m in cluster.status().members.items()} for cluster in self.all]
                if all(wanted == members for members in known):
                    return
                await trio.sleep(0.05)

    async def start(self, node_id: str, settings: Settings | None = None, **arguments: Any) -> Cluster:
        cluster = self.make(node_id, settings, **arguments)
        await self._run(node_id, cluster)
        return cluster

    async def restart(self, node_id: str, **arguments: Any) -> Cluster:
        """Start a peer again with only its disk."""
        assert self._disks is not None
        cluster = self.make(None, data_dir=self._disks / node_id, **arguments)
        await self._run(node_id, cluster)
        return cluster

    async def _run(self, node_id: str, cluster: Cluster) -> None:
        async def run(task_status: trio.TaskStatus[None]) -> None:
            try:
                await cluster.run(task_status=task_status)
            except RemovedError as exc:
                self.removed[node_id] = exc
                self._clusters.pop(node_id, None)
            except InternalError as exc:
                if not self.may_diverge:
                    raise
                self.diverged[node_id] = exc
                self._clusters.pop(node_id, None)

        await self._nursery.start(run)
        self._clusters[node_id] = cluster

    async def shutdown(self, node_id: str) -> None:
        await self._clusters.pop(node_id).shutdown()

    async def kill(self, node_id: str) -> None:
        """End a peer as ``kill -9`` does: without a transfer of leadership, and without revoking leases."""
        peer_of(self._clusters[node_id]).supervisor.runtime.running = False
        self.network.isolate(node_id)
        await self.shutdown(node_id)
        self.network._isolated.discard(node_id)

    async def leader(self, *, among: Iterable[str] | None = None) -> Cluster:
        """Wait until a leader and a connected majority agree on it, and return it."""
        ids = list(self._clusters if among is None else among)
        with trio.fail_after(HEALED_S):
            while True:
                told = {self._clusters[node_id].status().leader for node_id in ids}
                leader = next(iter(told))
                if len(told) == 1 and leader in ids and self._clusters[leader].is_leader:
                    return self._clusters[leader]
                await trio.sleep(0.05)

    async def followers(self) -> list[Cluster]:
        return self.without(await self.leader())

    def without(self, one: Cluster) -> list[Cluster]:
        return [cluster for cluster in self.all if cluster is not one]

    async def converge(self) -> str:
        """Wait until all peers have applied the same commands, and return their common digest."""
        with trio.fail_after(HEALED_S):
            while len({peer_of(cluster).replica.position for cluster in self.all}) > 1:  # noqa: ASYNC110  # nothing to wait on
                await trio.sleep(0.05)
        digests = {cluster.digest() for cluster in self.all}
        assert len(digests) == 1, digests
        return digests.pop()[1]


@contextlib.asynccontextmanager
async def running(
    node_ids: str = "abc",
    *,
    absent: str = "",
    join: bool = True,
    seed: int = 0,
    settings: Settings | None = None,
    disks: Path | None = None,
    **changes: float,
) -> AsyncIterator[Peers]:
    """Start peers with these names, except the absent ones, and stop them at the end. ``changes`` are settings. With
    ``disks``, they keep their state in directories below it. Then blocking calls run in the event loop, because a mock
    clock does not wait for threads. The peers get ``join=False`` if that is given, or if a majority has to bootstrap
    without the absent ones."""
    network = MemoryNetwork(seed)
    async with trio.open_nursery() as nursery, contextlib.AsyncExitStack() as stack:
        if disks is not None:
            patch = stack.enter_context(pytest.MonkeyPatch.context())
            stack.enter_context(using_disk(QuickDisk))
            patch.setattr(trio.to_thread, "run_sync", call_at_once)
        changed = dataclasses.replace(settings or Settings(), **changes)  # type: ignore[arg-type]  # by name
        peers = Peers(
            node_ids, changed, network, nursery, disks, waits_for_all=join and not 0 < len(absent) < len(node_ids) / 2
        )
        for node_id in node_ids:
            if node_id not in absent:
                await peers.start(node_id)
        yield peers
        for cluster in peers.all:
            await cluster.shutdown()


def peer_of(cluster: Cluster) -> Peer:
    """The internal peer of a cluster."""
    assert cluster._runner.peer is not None
    return cluster._runner.peer


def id_of(cluster: Cluster) -> str:
    return cluster.status().node_id


def membership_of(cluster: Cluster) -> Membership:
    """The membership that the peer has applied."""
    return peer_of(cluster).supervisor.runtime.admission.membership


def record_of(cluster: Cluster, node_id: str) -> MemberRecord:
    """The record of a member in the peer's membership."""
    return membership_of(cluster).members[node_id]


async def open_sessions(leader: Cluster, count: int) -> None:
    """Register so many sessions, as if other peers had started."""
    driver = peer_of(leader).supervisor.driver
    commands = [Envelope(CommandKind.REGISTER, 0, nonce, 0, b"other").encode() for nonce in range(1, count + 1)]
    index = driver.node.propose(pack_commands(commands))
    driver.wake()
    while driver.applier.index < index:  # noqa: ASYNC110  # nothing to wait on
        await trio.sleep(0.01)
