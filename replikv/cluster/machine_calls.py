"""Implements ``Cluster.propose`` and ``Cluster.query``, the calls to the application's StateMachine."""

from collections.abc import Callable, Coroutine, Iterator, MappingView
from typing import Any

import trio

from replikv.errors import ConfigurationError, EncodingError, ValueTooLargeError
from replikv.machine.base import StateMachine
from replikv.machine.custom import RETURNED_NONE, RaisedResult, was_applied
from replikv.machine.envelope import CommandKind, ResultStatus
from replikv.peer.peer import Peer
from replikv.process.logs import describe

__all__ = ["InvalidResultError", "propose_command", "query_machine"]


class InvalidResultError(EncodingError):
    """The command was applied, but ``apply`` returned something other than bytes or None."""


async def propose_command(peer: Peer, command: bytes) -> bytes:
    """Implement :meth:`Cluster.propose`."""
    _machine_of(peer)
    if not isinstance(command, bytes):
        raise EncodingError(f"a command must be bytes, not {type(command).__name__}")
    if len(command) > peer.settings.command_bytes_max:
        raise ValueTooLargeError(
            f"the command has {len(command)} bytes, but Settings.command_bytes_max is"
            f" {peer.settings.command_bytes_max}; split the command, or raise the limit on every peer"
        )
    if not peer.replica.cluster_settings.versions.machine:
        await peer.wait_machine()
    result = await peer.propose(CommandKind.CUSTOM, command)
    if result[0] == ResultStatus.OK:
        return result[1:]
    if result == RETURNED_NONE:
        return b""
    message = result[1:].decode(errors="replace")
    if was_applied(result):
        raise InvalidResultError(f"{message}; the command was applied, so do not send it again")
    error = EncodingError(message)
    if isinstance(result, RaisedResult):  # unless the result arrived in a snapshot
        error.__cause__ = result.cause
        error.add_note(f"{describe(result.cause):.1000}")  # programs may parse the message; pickling drops the cause
    raise error


async def query_machine[T](peer: Peer, function: Callable[[Any], T], *, local: bool) -> T:
    """Implement :meth:`Cluster.query`."""
    machine = _machine_of(peer)
    if not callable(function):
        raise ConfigurationError(f"query takes a function of the state machine, not {type(function).__name__}")
    if local:
        peer.check_thread()
        await trio.lowlevel.checkpoint()
        peer.check_open()
    else:
        await peer.barrier()
    result = function(machine)  # commands are applied in this event loop, so none is applied during the call
    if isinstance(result, Coroutine | Iterator | MappingView):
        if isinstance(result, Coroutine):
            result.close()
        raise ConfigurationError(
            f"the function passed to query returned a {type(result).__name__}, which would read the state machine while"
            " it changes; pass a plain function that returns a copy, such as a list"
        )
    return result


def _machine_of(peer: Peer) -> StateMachine:
    if peer.replica.custom is None:
        raise ConfigurationError("this cluster has no StateMachine; create it with Cluster(..., machine=...)")
    return peer.replica.custom
