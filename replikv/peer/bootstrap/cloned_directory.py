"""Detects two processes that run on copies of one data directory: both have the same identity, and would vote twice.

The copy has another address than the original, as two processes cannot bind the same one. So a peer whose address
differs from its address in the membership calls the recorded address, for the first time before it takes part. If the
peer has moved, nobody answers there, or another peer does. If the original answers, the calling peer is the copy, and
ends.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable

import trio

from replikv.errors import ConfigurationError, WrongClusterError
from replikv.peer.membership.admission import Admission
from replikv.peer.membership.messages import (
    CompareRequest,
    Denial,
    Denied,
    decode_answer,
    encode_answer,
    encode_request,
)
from replikv.peer.network.protocol import MalformedFrameError
from replikv.process.logs import get_logger
from replikv.settings import Settings
from replikv.storage.base import Identity
from replikv.transport.base import Channel, Hello, Transport
from replikv.transport.refusals import Refused

__all__ = ["check_for_original", "deny_copy", "is_copy", "watch_for_original"]


def recorded_address(identity: Identity, admission: Admission) -> str:
    """The address of this peer in the membership that it has applied; empty when it is not a member."""
    record = admission.membership.members.get(identity.node_id)
    return "" if record is None else record.address


def is_copy(hello: Hello, identity: Identity, admission: Admission) -> bool:
    """Whether the caller runs on a copy of this peer's data directory, and has to end."""
    return (
        (hello.node_id, hello.incarnation) == (identity.node_id, identity.incarnation)
        and hello.address != identity.address
        and recorded_address(identity, admission) == identity.address
    )


async def deny_copy(hello: Hello, identity: Identity, channel: Channel) -> None:
    """Tell the caller that it is a copy. Raises trio's resource errors."""
    await channel.receive()
    reason = (
        f"{Refused.NODE_ID}: the process at {hello.address} runs on a copy of the data_dir of {identity.node_id!r},"
        f" which runs at {identity.address}: two processes that vote as one member could lose committed entries; start"
        " the copy with another node id, an empty data_dir and join="
    )
    get_logger("peer", node=identity.node_id).warning("copy refused", reason=reason)
    await channel.send(encode_answer(Denied(Denial.IDENTITY, reason)))


async def check_for_original(
    transport: Transport, settings: Settings, identity: Identity, admission: Admission
) -> None:
    """Call the recorded address, if this peer has another one. Raises WrongClusterError when this peer is the copy."""
    address = recorded_address(identity, admission)
    if address in ("", identity.address):
        return
    with contextlib.suppress(OSError, ConfigurationError):
        answer = await _send_compare_request(transport, settings, admission.hello(), address)
        if isinstance(answer, Denied) and answer.reason.startswith(Refused.NODE_ID):
            raise WrongClusterError(answer.reason)


@trio.lowlevel.enable_ki_protection
async def watch_for_original(
    transport: Transport,
    settings: Settings,
    identity: Identity,
    admission: Admission,
    changed: Callable[[], trio.Event],
) -> None:
    """Repeat the call as long as another address is recorded: both processes may have started at the same time.

    ``changed`` returns the event of the next change of the membership.
    """
    while True:
        if recorded_address(identity, admission) in ("", identity.address):
            await changed().wait()
        await trio.sleep(settings.election_timeout_s)
        await check_for_original(transport, settings, identity, admission)


async def _send_compare_request(transport: Transport, settings: Settings, hello: Hello, address: str) -> object:
    """The answer of the peer at the address; None without an answer. Raises OSError, ConfigurationError."""
    channel = await transport.call(address, hello, settings)
    try:
        await channel.send(encode_request(CompareRequest(hello.cluster_id)))
        with trio.move_on_after(settings.connect_timeout_s):
            return decode_answer(await channel.receive())
    except (trio.BrokenResourceError, trio.EndOfChannel, MalformedFrameError):
        pass
    finally:
        await channel.aclose()
    return None
