"""A fast path for simple ``put`` calls made from asyncio or from threads.

It avoids running the call in a trio task, which would cost as much as the put itself.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast

from replikv.machine.commands import encode_put
from replikv.peer.peer import Peer
from replikv.peer.requests.proposals import Proposal
from replikv.store.arguments import refusal
from replikv.store.lowlevel.runs import replicator_of
from replikv.store.lowlevel.writes import encoded_key, encoded_value
from replikv.store.store import MAP, Store

if TYPE_CHECKING:
    from replikv.bridge.loop import Call

__all__ = ["begin_put"]


class _Put(Proposal):
    """A put that is proposed directly, without a trio task.

    The ``task`` attribute holds the application's :class:`Call` in place of a task. This object acts as the cancel
    scope for that call.
    """

    __slots__ = ("end",)

    end: Callable[[Call, Any, BaseException | None], None]
    """The callback that completes a call with a value or an error. If both are None, the call was cancelled."""

    def answer(self, result: bytes) -> None:
        call: Any = self.task
        self.task, self.payload = None, b""
        if call is None:
            return
        if result[0]:
            self.end(call, None, refusal(result))
        else:
            self.end(call, int.from_bytes(result[1:9]), None)

    def fail(self, task: Any, error: Exception) -> None:
        self.end(task, None, error)

    def cancel(self) -> None:
        call: Any = self.task
        self.abandon(None)
        self.end(call, None, None)


def begin_put(call: Call, end: Callable[[Call, Any, BaseException | None], None]) -> bool:
    """Propose a ``Store.put(store, key, value)`` call directly. Return False if it has to run in a task instead."""
    store: Store
    store, key, value = call.args
    try:
        payload = encode_put(encoded_key(store, key), encoded_value(store, key, value), 0)
        put = cast("Peer", replicator_of(store)).propose_as(_Put, MAP, payload, call)
    except Exception:  # nothing was proposed, and the fallback task will raise the same error
        return False
    if put is not None:
        put.end, call.scope = end, put
    return put is not None
