"""The tokens that ``Cluster.outcome`` accepts.

A token normally names a command by its session and sequence number. A caller that gives up on a stalled peer cannot
know those, because only the peer's thread assigns them. It gets a *local* token instead, which names the call. The call
continues when the thread resumes, and its result determines the outcome.
"""

import os
import secrets
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

import trio

from replikv.errors import ConfigurationError, OutcomeUnknownError, UnavailableError
from replikv.peer.peer import Peer
from replikv.peer.requests.outcomes import Outcome

__all__ = ["LateResult", "local_token", "resolve_token"]

type LateResult = Outcome | BaseException | None
"""How a call ended after its caller gave up: an outcome, an error that does not settle it, or None while it runs."""

LOCAL: Final = 1 << 62
"""The bit that marks the first half of a local token. Sessions are log positions, which never grow this large."""

LOCAL_TOKENS_MAX: Final = 2048
"""How many unresolved local tokens a process remembers. A session remembers as many unsettled commands."""

_local: Final[OrderedDict[tuple[int, int], Callable[[], LateResult]]] = OrderedDict()


def local_token(result: Callable[[], LateResult]) -> tuple[int, int]:
    """Return a token for a call whose caller has stopped waiting. Thread-safe."""
    token = LOCAL | os.getpid(), 1 + secrets.randbits(52)
    _local[token] = result
    if len(_local) > LOCAL_TOKENS_MAX:
        _local.popitem(last=False)
    return token


async def resolve_token(peer: Peer, token: object) -> Outcome:
    """Implement :meth:`Cluster.outcome`."""
    pair = _check_token(token)
    if not pair[0] & LOCAL:
        return await peer.outcome(pair)
    peer.check_thread()
    if pair[0] != LOCAL | os.getpid() or (poll := _local.get(pair)) is None:
        raise OutcomeUnknownError(
            "this token was issued while a peer was stalled, so only the process that made the call can resolve it, and"
            " only once; when that process has resumed or exited, read the keys that the call would have changed",
            pair,
        )
    with trio.move_on_after(peer.settings.request_budget_s):
        await trio.lowlevel.checkpoint()
        while (result := poll()) is None:  # noqa: ASYNC110  # the call may be running in another event loop
            await trio.sleep(peer.settings.heartbeat_interval_s / 4)
        if isinstance(result, OutcomeUnknownError) and all(result.token):
            result = await peer.outcome(result.token)
        _local.pop(pair, None)
        if isinstance(result, Outcome):
            return result
        raise OutcomeUnknownError(
            f"it is not known whether the call took effect, because it ended with {result!r}; read the keys that it"
            " would have changed",
            pair,
        )
    raise UnavailableError("the outcome is not known yet, as the cluster has not responded; it is safe to ask again")


def _check_token(token: object) -> tuple[int, int]:
    """Return a token as a tuple. Raise ConfigurationError if it is not a valid token."""
    if isinstance(token, tuple | list) and len(token) == 2:
        session, sequence = token
        if type(session) is int and type(sequence) is int and 0 < session < 1 << 63 and 0 < sequence < 1 << 62:
            return session, sequence
    raise ConfigurationError(
        f"{token!r} is not a command token; pass OutcomeUnknownError.token, which is a pair of integers. Membership"
        " changes have no token; check status().members instead"
    )
