"""Detects two processes that run on clones of one data directory. They share an identity, so they could vote twice.

Two processes cannot bind the same address, so the clone's address differs from the original's. A peer whose address
differs from the one recorded in the membership therefore probes the recorded address, starting before it takes part in
consensus. If the peer has simply moved, nothing answers there, or an unrelated peer does. If the original answers, the
probing peer is the clone, and it stops.
"""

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
from replikv.transport.refusals import Refusal, Refused

__all__ = ["check_for_original", "deny_copy", "is_copy", "watch_for_original"]


def recorded_address(identity: Identity, admission: Admission) -> str:
    """Return this peer's address in the applied membership, or an empty string if it is not a member."""
    record = admission.membership.members.get(identity.node_id)
    return "" if record is None else record.address


def is_copy(hello: Hello, identity: Identity, admission: Admission) -> bool:
    """Return whether the connecting peer runs on a clone of this peer's data directory and must stop."""
    return (
        (hello.node_id, hello.incarnation) == (identity.node_id, identity.incarnation)
        and hello.address != identity.address
        and recorded_address(identity, admission) == identity.address
    )


async def deny_copy(hello: Hello, identity: Identity, channel: Channel) -> None:
    """Refuse a connecting peer that runs on a cloned directory. May raise trio's resource errors."""
    await channel.receive()
    refusal = Refusal(
        Refused.NODE_ID,
        f"the process at {hello.address} runs on a copy of the data_dir of {identity.node_id!r},"
        f" which runs at {identity.address}: two processes that vote as one member could lose committed entries; start"
        " the copy with a different node id, an empty data_dir and join=",
    )
    get_logger("peer", node=identity.node_id).warning("copy refused", reason=str(refusal))
    await channel.send(encode_answer(Denied.of(Denial.IDENTITY, refusal)))


async def check_for_original(
    transport: Transport, settings: Settings, identity: Identity, admission: Admission
) -> None:
    """Check whether this peer is a clone, if its address differs from the one recorded in the membership.

    Probe the recorded address, and raise WrongClusterError if the original peer answers there.
    """
    address = recorded_address(identity, admission)
    if address in ("", identity.address):
        return
    with contextlib.suppress(OSError, ConfigurationError):
        answer = await _send_compare_request(transport, settings, admission.hello(), address)
        if isinstance(answer, Denied) and answer.code is Refused.NODE_ID:
            raise WrongClusterError(answer.reason)


@trio.lowlevel.enable_ki_protection
async def watch_for_original(
    transport: Transport,
    settings: Settings,
    identity: Identity,
    admission: Admission,
    changed: Callable[[], trio.Event],
) -> None:
    """Repeat the clone check for as long as the membership records a different address for this peer.

    One check is not enough if the original and the clone start simultaneously. ``changed`` returns an event that is set
    on the next membership change.
    """
    while True:
        if recorded_address(identity, admission) in ("", identity.address):
            await changed().wait()
        await trio.sleep(settings.election_timeout_s)
        await check_for_original(transport, settings, identity, admission)


async def _send_compare_request(transport: Transport, settings: Settings, hello: Hello, address: str) -> object:
    """Return the response of the peer at ``address``, or None. May raise OSError or ConfigurationError."""
    channel = await transport.call(address, hello, settings)
    try:
        await channel.send(encode_request(CompareRequest(hello.cluster_id)))
        with trio.move_on_after(settings.connect_timeout_s):
            return decode_answer(await channel.receive())
    except trio.BrokenResourceError, trio.EndOfChannel, MalformedFrameError:
        pass
    finally:
        await channel.aclose()
    return None
