"""Lets a worker start and serve reads while the cluster has no quorum.

A worker's peer has no disk, so it joins the cluster on every start, which requires a quorum. Without one, it copies the
replica of the host's peer over the control socket, and enters ``PeerState.WAITING``. The application reads from that
copy, and all other operations wait until the worker has joined. Reads never go back in time: the copy contains only
committed commands, and the worker only accepts a snapshot that it requested after making the copy, which covers
everything that was committed by then.

An expired certificate has the same effect, even though the host's peer may keep its quorum over older connections.
"""

import base64
import dataclasses
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, cast

import trio

from replikv.control.async_client import CallError, open_client
from replikv.machine.opaque import OpaqueMachine
from replikv.machine.replica import Replica
from replikv.peer.monitoring.status import Member, Status
from replikv.peer.peer import Peer
from replikv.peer.snapshots.channel import TransferError
from replikv.peer.snapshots.references import ReferenceLoader

__all__ = ["start_worker"]

ASK_S: Final = 0.25
"""How often to poll the host's peer to find out whether the quorum is lost."""


async def start_worker(nursery: trio.Nursery, peer: Peer, socket: Path) -> None:
    """Start a worker's peer, and wait until it can serve reads.

    It can do so once it has either joined the cluster or copied the state from the host's peer via ``socket``.
    """
    with trio.CancelScope() as copying:
        nursery.start_soon(_run, peer, copying)
        await trio.sleep(peer.settings.election_timeout_s)  # give hosts that start together time to connect
        loader, status = peer.supervisor.loader, None
        while status is None:
            await trio.sleep(ASK_S)
            try:
                status = await _copy(peer, socket, loader, {})
                if status is None and (joiner := peer.supervisor.joiner) is not None and joiner.awaits_renewal:
                    status = await _copy(peer, socket, loader, {"despite_quorum": True})
            except OSError, CallError:
                pass  # the host's peer is starting, moving to another process, or too old
            except TransferError:
                loader = None  # the snapshot of the host's peer is unavailable
        peer.monitor.start_waiting(status)


@trio.lowlevel.enable_ki_protection
async def _run(peer: Peer, copying: trio.CancelScope) -> None:
    async with trio.open_nursery() as nursery:
        await nursery.start(partial(peer.supervisor.run, early_tasks=True))
        copying.cancel()


async def _copy(peer: Peer, path: Path, loader: ReferenceLoader | None, arguments: dict[str, bool]) -> Status | None:
    """Copy the state from the host's peer into ``peer``, and return the status that the host's peer reported.

    Return None if the host's peer declines, as ``stranded_state`` describes for these ``arguments``. With a loader,
    the state is copied by reference. Raises TransferError if that is not possible.
    """
    if loader is None:
        state = Replica(OpaqueMachine())
        restorer = state.restorer()
        if not (status := await _ask(path, arguments, restorer.feed)):
            return None
        restorer.finish()
    else:
        reference: list[bytes] = []
        if not (status := await _ask(path, {**arguments, "by_reference": True}, reference.append)):
            return None
        state = await loader.load(iter(reference))
    if peer.supervisor.storage.identity is not None:  # the peer has joined in the meantime
        return None
    peer.replica.adopt(state, is_provisional=True)
    return _status(peer, status)


async def _ask(path: Path, arguments: dict[str, bool], on_chunk: Callable[[bytes], None]) -> dict[str, Any] | None:
    """Call ``stranded_state`` on the control socket, and return its result. Raises TransferError if the call fails."""
    async with open_client(path) as client:
        try:
            status = await client.call("stranded_state", arguments, lambda item: on_chunk(base64.b64decode(item)))
        except CallError as exc:
            raise TransferError(exc.kind) from exc
    return cast("dict[str, Any] | None", status)


def _status(peer: Peer, fields: dict[str, Any]) -> Status:
    """Convert the status of the host's peer to that of the worker, which is in contact with no leader."""
    members = {name: Member(**member) for name, member in fields["members"].items()}
    assert peer.supervisor.config.joining is not None
    members[peer.node_id] = Member(peer.supervisor.config.joining.address, "learner", peer.settings.zone)
    # During a rolling upgrade, the host's peer may report fewer or more fields.
    status = Status(**{field.name: fields[field.name] for field in dataclasses.fields(Status) if field.name in fields})
    if status.leader is not None:
        status = dataclasses.replace(status, leader=None, leader_for_s=0.0)
    return dataclasses.replace(status, node_id=peer.node_id, role="follower", members=members, progress={})
