"""The differences between the trio docstrings and those of the asyncio and threads APIs, as data.

Prefer wording a trio docstring so that it is true for every API. Add a replacement here only where the APIs behave
differently. api_docstrings.py matches the replacements against text in which each paragraph is a single line.
"""

import dataclasses
import re
from collections.abc import Mapping
from typing import Final


@dataclasses.dataclass(frozen=True)
class Wording:
    """The rules for adapting trio docstrings to one API."""

    name: str
    passages: Mapping[str, Mapping[str, str]]
    """Maps a class or member name to ``{old: new}`` replacements for its docstring. Each ``old`` must occur once."""
    phrases: Mapping[str, str]
    """Whole-word replacements, applied in order to the prose of every docstring. Each must match at least once."""
    syntax: Mapping[str, str]
    """Regular expression replacements for the lines of examples."""
    forbidden: str
    """A case-insensitive regular expression for words that must not appear in this API's docstrings."""

    def foreign_words(self, text: str) -> list[str]:
        """Return the words in a docstring that belong to another API."""
        return sorted({found[0] for found in re.finditer(self.forbidden, text, re.IGNORECASE)})


TIMEOUTS: Final = {
    "call": "The maximum number of seconds to wait before raising TimeoutError.",
    "block": (
        "The maximum number of seconds to wait when entering the ``with`` block before raising TimeoutError. It does"
        " not limit how long the body runs. With 0, entering waits only for the cluster to respond."
    ),
    "iterator": (
        "The maximum number of seconds to wait for each item before raising TimeoutError. You can keep iterating after"
        " a timeout. With 0, you get only the items that are already available."
    ),
}
"""The description of ``timeout_s`` in the threads API, for each kind of callable."""

TIMEOUT_SIDE_EFFECTS: Final = "If the call times out or is interrupted, it may still take effect."
"""A sentence appended to the description of ``timeout_s``.

It is omitted if the trio docstring already describes the effects of cancelling the call.
"""

_TRIO_WORDS: Final = r"\btrio\b|\bnurser(?:y|ies)\b|\bcancel scope\b"

# Async vocabulary that is forbidden in the threads API. ``cancel()`` is allowed because subscriptions have that method
# in every API, and "cannot be cancelled" is allowed so that a docstring can explain how threads differ.
_ASYNC_WORDS: Final = r"\bawait\w*|\basync\b|\btasks?\b|(?<!cannot be )\bcancel\w*\b(?!\(\))"

_PEER_THREAD: Final = (
    "The peer runs in a background thread, so it keeps its vote and its leases while your application is busy."
)

_BRIDGED_PASSAGES: Final = {
    "Store.transact": {
        "The function must be synchronous.": (
            "The function must be synchronous. It runs in the peer's thread, so it must be fast, and a call that would"
            " wait for the cluster raises WrongThreadError."
        ),
    },
    "Cluster.query": {
        "The function must be synchronous.": (
            "The function must be synchronous. It runs in the peer's thread, so it must be fast and must not call the"
            " cluster."
        ),
    },
    "ServiceRegistry.balancer": {
        "propagates to the caller.": (
            "propagates to the caller. These functions run in the peer's thread, so they must be fast and must not call"
            " the cluster."
        ),
    },
    "Balancer": {", as measured by trio's clock": ""},
}
"""Replacements that apply to both the asyncio and the threads API."""

_SHARED_PEER: Final = {"with the block that started it": "when the last block exits, unless you called :meth:`start`"}

_STATE_MACHINE: Final = {
    "replicated alongside the map.": (
        "replicated alongside the map. It runs in the peer's thread, so it must be fast and must not call the cluster."
    ),
}

ASYNCIO: Final = Wording(
    name="asyncio",
    passages={
        **_BRIDGED_PASSAGES,
        "Cluster": {
            "Use it as a context manager, or start :meth:`run` in your own nursery": (
                f"{_PEER_THREAD} Use the cluster as a context manager, or call :meth:`start` and :meth:`shutdown`"
            ),
            "await nursery.start(cluster.run)": "await cluster.start()",
            **_SHARED_PEER,
            **_STATE_MACHINE,
        },
        "Store.watch": {
            "The watch starts when the block is entered.": (
                "The watch starts when the block is entered. If you iterate without ``async with``, it starts when you"
                " request the first change, and closes when it is garbage collected."
            ),
        },
        "Store.subscribe": {"in the subscription's own task": "in your event loop"},
        "Cluster.leading": {
            "(see docs/locks.md).": (
                "(see docs/locks.md).\n\nasyncio code can lose a cancellation, for example when an error in a"
                " ``finally`` clause replaces it. If the body is still running ``settings.cleanup_timeout_s`` after the"
                " leadership was lost, it is therefore cancelled repeatedly until it exits, even after the cluster has"
                " shut down. The code after the block is unaffected. A permanent task is treated in the same way,"
                " whereas the holder of a lock and a periodic job are cancelled only once.\n\n``TaskGroup`` and"
                " ``gather`` may not pass the repeated cancellations on, so the tasks in them must check"
                " ``leadership.remaining_s``, or ``run.lost`` in a permanent task.\n\nCancellations from your own code"
                " or from ``stop_on_signal()`` are not repeated. If the body loses one of those, it remains the leader"
                " until the cluster shuts down."
            ),
        },
    },
    phrases={},
    syntax={r"\bwith trio\.fail_after\(": "async with asyncio.timeout("},
    forbidden=_TRIO_WORDS,
)

_RAISES_ON_EXIT: Final = "the block raises LeaseExpiredError on exit"
_NOT_INTERRUPTED: Final = "The body is not interrupted, so check ``lost`` regularly during long-running work."

_LIVE_VIEW: Final = {
    "The view shows the map as of this call, so later changes do not affect it. It is an iterator: a second loop"
    " continues where the first one stopped, and ``close()`` ends it. If you first call ``len``, ``list`` or"
    " ``sorted`` on it, each loop starts over instead, for as long as the history has the view's revision.": (
        "The view follows the map. Each iteration starts a new scan of a single revision, which later changes do not"
        " affect. An unavailable revision is reported when the view is used."
    ),
}

_LIKE_A_LOCK: Final = {"Leases, cancellation": "Leases, timeouts"}

THREADS: Final = Wording(
    name="threads",
    passages={
        **_BRIDGED_PASSAGES,
        "Store.keys": _LIVE_VIEW,
        "TypedStore.keys": _LIVE_VIEW,
        "Cluster": {
            "Use it as a context manager, or start :meth:`run` in your own nursery": (
                f"{_PEER_THREAD} Any number of threads can share one cluster. Use it as a context manager, or call"
                " :meth:`start` and :meth:`close`"
            ),
            "await nursery.start(cluster.run)": "cluster.start()",
            "await cluster.shutdown()": "cluster.close()",
            "the body is cancelled and the block raises the peer's error.": (
                ":attr:`lost` is set, further calls raise ClusterClosedError, and the block raises the peer's error on"
                " exit."
            ),
            **_SHARED_PEER,
            **_STATE_MACHINE,
        },
        "Cluster.from_env": {
            "``lazy`` concerns clusters that start on first use: those of the threads API, and those in an isolated"
            " test. With ``lazy=True``, obtaining the store or a lock does not start such a cluster.": (
                "Unless you start it explicitly, the cluster starts on the first use of the map, a lock or a"
                " leadership. It restarts automatically in a forked child process: on first use, or after 0.2 seconds"
                " if it has bound settings or ``on_change`` callbacks. In a server's worker, jobs or a state machine"
                " trigger that early start too.\n\nBy default, even accessing"
                " ``cluster.store`` or calling ``cluster.lock()`` counts as a use. Pass ``lazy=True`` if you keep such"
                " objects in module globals, so that importing the module starts nothing."
            ),
        },
        "Cluster.on_change": {
            "It runs in your event loop.": (
                "It runs in a worker thread, where each call of a coroutine function gets its own asyncio loop."
            ),
        },
        "Cluster.leading": {
            "the body is cancelled before another process can take over, and the block raises LeaseExpiredError.": (
                f"``leadership.lost`` is set before another process can take over, and {_RAISES_ON_EXIT}."
                f" {_NOT_INTERRUPTED}"
            ),
        },
        "Store": {
            "Local reads, such as": (
                "The store is a ``MutableMapping``, so ``store[key] = value`` and ``del store[key]`` work as for a"
                " dict. Local reads, such as"
            ),
            "If a write is cancelled,": (
                "Methods that wait for the cluster accept ``timeout_s``, and raise TimeoutError when it elapses. If a"
                " write times out or is interrupted (by KeyboardInterrupt, for example),"
            ),
        },
        "Store.watch": {
            "The watch starts when the block is entered.": (
                "The watch starts when the block is entered. If you iterate without ``with``, it starts when you"
                " request the first change, and closes when it is garbage collected."
            ),
        },
        "Store.subscribe": {
            "may be regular or async functions. They run in the subscription's own task": (
                "must be regular functions. They run in a separate thread"
            ),
        },
        "Store.lease": {
            "the body is cancelled *before* the cluster deletes the keys, and the block raises LeaseExpiredError.": (
                f"``lease.lost`` is set *before* the cluster deletes the keys, and {_RAISES_ON_EXIT}."
                f" {_NOT_INTERRUPTED}"
            ),
            "the body is cancelled, the lease is revoked": "``lease.lost`` is set, the lease is revoked",
        },
        "Lease.revoke": {"the body has been cancelled and": "``lost`` stays set and"},
        "Contenders.join": {
            "the body is cancelled *before*": "the claim's ``lost`` event is set *before*",
            "the body is cancelled as soon as": "the event is set as soon as",
            "the block raises LeaseExpiredError.": f"{_RAISES_ON_EXIT}. {_NOT_INTERRUPTED}",
        },
        "Contenders.guard": {
            "the body is cancelled and the block raises LeaseExpiredError": (
                f"the body keeps running, and {_RAISES_ON_EXIT}"
            ),
        },
        "Lock": {
            "the body is cancelled before anyone else can acquire the lock, and the block raises LeaseExpiredError.": (
                f"``held.lost`` is set before anyone else can acquire the lock, and {_RAISES_ON_EXIT}."
                f" {_NOT_INTERRUPTED}"
            ),
            "This guarantee depends on": "Stopping in time also depends on",
        },
        "Semaphore": _LIKE_A_LOCK,
        "ReadWriteLock": _LIKE_A_LOCK,
        "Barrier": {
            "raises an exception or is cancelled": "raises an exception or is interrupted",
            "while waiting or inside the block.": (
                "while waiting or inside the block. The body is not interrupted; the error is raised on exit."
            ),
        },
        "Election": {
            "the body is cancelled and the block raises LeaseExpiredError.": (
                f"``elected.lost`` is set, and {_RAISES_ON_EXIT}. {_NOT_INTERRUPTED}"
            ),
        },
        "Elected.resign": {
            "The body of the ``campaign`` block is cancelled, and the block exits without an error.": (
                "This sets ``lost`` to tell the body of the ``campaign`` block to finish. The leadership is released"
                " when the block exits, which it does without an error."
            ),
            "therefore does not return": "returns immediately",
        },
        "Queue.take": {
            "If the body is cancelled, the item": (
                "If the body is interrupted (by KeyboardInterrupt or SystemExit, for example), the item"
            ),
            "the body is cancelled before another consumer can receive the item, and the block raises"
            " LeaseExpiredError.": (
                f"the item may go to another consumer while the body is still running, and {_RAISES_ON_EXIT}."
            ),
            "if the claim's key is deleted.": (
                "if the claim's key is deleted. To notice the loss in time, use :meth:`receive` and check the"
                " delivery's ``lost`` event, which is set before another consumer can receive the item."
            ),
        },
        "Balancer.endpoint": {
            "For a timeout to count, set it inside the block": "That includes a timeout that your own call raises",
            "        with trio.fail_after(1.0):\n            await call(endpoint.address)": (
                "        call(endpoint.address, timeout=1.0)"
            ),
            "Cancellation from outside the block does not count": "KeyboardInterrupt and SystemExit do not count",
        },
        "Schedule": {
            "Async functions run in the application's event loop, and regular functions run in a separate thread.": (
                "Each run takes place in a separate thread, where a coroutine function gets its own asyncio event loop."
            ),
        },
    },
    phrases={
        "If the call is cancelled": "If the call times out or is interrupted",
        "A cancelled call": "A call that times out or is interrupted",
        "even on cancellation": "even if the body is interrupted",
        "``async with``": "``with``",
        "async iterator": "iterator",
        "task": "thread",
        "tasks": "threads",
        "Tasks": "Threads",
    },
    syntax={r"\bawait ": "", r"\basync (?=with |for |def )": ""},
    forbidden=f"{_TRIO_WORDS}|{_ASYNC_WORDS}",
)
