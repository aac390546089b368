"""Lets a worker start and serve reads while the cluster has no quorum.

A worker's peer has no disk, so it joins the cluster on every start, which requires a quorum. Without one, it copies the
replica of the host's peer over the control socket, and the application reads from that copy. All other operations wait
until the worker has joined. Reads never go back in time: the copy contains only committed commands, and the worker
only accepts a snapshot that it requested after making the copy, which covers everything that was committed by then.
"""

from __future__ import annotations

import base64
import dataclasses
import inspect
import math
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, cast

import trio

from replikv.control.async_client import CallError, open_client
from replikv.errors import UnavailableError
from replikv.machine.opaque import OpaqueMachine
from replikv.machine.replica import Replica
from replikv.peer.monitoring.status import Member, Status
from replikv.peer.peer import Peer
from replikv.peer.snapshots.channel import TransferError
from replikv.peer.snapshots.references import ReferenceLoader
from replikv.process.callers import check_may_wait
from replikv.storage.base import Identity

__all__ = ["start_worker"]


class WaitingPeer:
    """A proxy for a worker's peer that serves reads from a copy of the state until the peer has joined the cluster.

    Once the peer has joined, all calls are delegated to it.
    """

    def __init__(self, peer: Peer, nursery: trio.Nursery) -> None:
        self._peer = peer
        self._nursery = nursery
        self.copying = trio.CancelScope()
        self.copied: Status | None = None
        """The status of the host's peer at the time its replica was copied."""
        # Set once the peer has joined or stopped.
        self._settled = trio.Event()

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Run the peer."""
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(self._peer.supervisor.run)
                self._settled.set()
                self.copying.cancel()
        finally:
            self._settled.set()
            self._peer.replica.keyspace.value_cache.clear()  # required by the contract of Replicator.check_open

    @property
    def _waits(self) -> bool:
        return not self._settled.is_set() and not self._peer.access.forked

    def __getattr__(self, name: str) -> Any:
        member = getattr(self._peer, name)
        if self._waits and inspect.iscoroutinefunction(member):
            unlimited = name in ("wait_leader", "wait_ready")
            return partial(self._after_join, math.inf if unlimited else self._peer.settings.request_budget_s, member)
        return member

    @property
    def identity(self) -> Identity:
        """Implement :attr:`Peer.identity`. Until the peer has joined, it has no incarnation or addresses."""
        if self._waits and self.copied is not None:
            return Identity(self.copied.cluster_id, self._peer.node_id, incarnation="", address="", listen="")
        return self._peer.identity

    def check_open(self) -> None:
        """Implement :meth:`Replicator.check_open`."""
        if not self._waits:
            self._peer.check_open()

    def propose(self, kind: int, payload: bytes, deadline: float | None = None) -> Awaitable[bytes]:
        """Implement :meth:`Replicator.propose`."""
        if not self._waits:
            return self._peer.propose(kind, payload, deadline)
        self._peer.check_thread()
        deadline = min(deadline or math.inf, trio.current_time() + self._peer.settings.request_budget_s)
        return self._after_join(deadline - trio.current_time(), self._peer.propose, kind, payload, deadline)

    def start_soon(self, task: Callable[[], Awaitable[None]], name: str) -> None:
        """Implement :meth:`Replicator.start_soon`."""
        if self._waits:
            self._peer.check_same_thread()
            self._nursery.start_soon(task, name=name)
        else:
            self._peer.start_soon(task, name)

    def status(self) -> Status:
        """Implement :meth:`Cluster.status`."""
        return self.copied if self._waits and self.copied is not None else self._peer.status()

    async def _after_join(self, wait_s: float, function: Callable[..., Awaitable[Any]], *args: Any, **more: Any) -> Any:
        self._peer.check_thread()
        if wait_s == math.inf:
            check_may_wait()
        with trio.move_on_after(max(0.0, wait_s)):
            await self._settled.wait()
        if self._waits:
            raise UnavailableError(
                "; ".join([f"{self._peer.node_id} has had no majority since it started", *self._peer.monitor.doctor()])
                + "; nothing was changed, so it is safe to try again"
            )
        return await function(*args, **more)


ASK_S: Final = 0.25
"""How often to poll the host's peer to find out whether the quorum is lost."""


async def start_worker(nursery: trio.Nursery, peer: Peer, socket: Path) -> Peer:
    """Start a worker's peer, and wait until it can serve reads.

    It can do so once it has either joined the cluster or copied the state from the host's peer via ``socket``.
    """
    waiting = WaitingPeer(peer, nursery)
    nursery.start_soon(waiting.run)
    with waiting.copying:
        await trio.sleep(peer.settings.election_timeout_s)  # give hosts that start together time to connect
        loader = peer.supervisor.loader
        while waiting.copied is None:
            await trio.sleep(ASK_S)
            try:
                waiting.copied = await _copy(peer, socket, loader)
            except OSError:
                pass  # the host's peer is starting or moving to another process
            except TransferError:
                loader = None  # the host's peer runs an earlier release, or its snapshot is unavailable
        return cast("Peer", waiting)
    return peer


async def _copy(peer: Peer, path: Path, loader: ReferenceLoader | None) -> Status | None:
    """Copy the state from the host's peer into ``peer``, and return the status that the host's peer reported.

    Return None if the host's peer has no data, or if it has a quorum, in which case no copy is needed. With a loader,
    the state is copied by reference. Raises TransferError if that is not possible.
    """
    if loader is None:
        state = Replica(OpaqueMachine())
        restorer = state.restorer()
        if not (status := await _ask(path, {}, restorer.feed)):
            return None
        restorer.finish()
    else:
        reference: list[bytes] = []
        if not (status := await _ask(path, {"by_reference": True}, reference.append)):
            return None
        state = await loader.load(iter(reference))
    if peer.supervisor.storage.identity is not None:  # the peer has joined in the meantime
        return None
    peer.replica.adopt(state)
    return _status(peer.node_id, status)


async def _ask(path: Path, arguments: dict[str, bool], on_chunk: Callable[[bytes], None]) -> dict[str, Any] | None:
    """Call ``stranded_state`` on the control socket, and return its result. Raises TransferError if the call fails."""
    async with open_client(path) as client:
        try:
            status = await client.call("stranded_state", arguments, lambda item: on_chunk(base64.b64decode(item)))
        except CallError as exc:
            raise TransferError(exc.kind) from exc
    return cast("dict[str, Any] | None", status)


def _status(node_id: str, fields: dict[str, Any]) -> Status:
    members = {name: Member(**member) for name, member in fields["members"].items()}
    # The host's peer may run a release that reports fewer or more fields.
    status = Status(**{field.name: fields[field.name] for field in dataclasses.fields(Status) if field.name in fields})
    return dataclasses.replace(status, node_id=node_id, role="follower", members=members, progress={})
