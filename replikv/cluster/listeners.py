"""Tasks that follow the map on the application's behalf, and are started again each time the cluster starts."""

import contextlib
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Final

import trio

from replikv.errors import ClusterClosedError
from replikv.peer.replicator import Replicator
from replikv.process.logs import get_logger
from replikv.store.lowlevel.watches import hung_callbacks
from replikv.store.store import Store

__all__ = ["Listener", "Listeners"]

type Listener = Callable[[Store, trio.Event], Awaitable[None]]
"""An async function that runs until it is cancelled. It sets the event once it has handled the initial state."""

STARTUP_WAIT_S: Final = 1.0
"""How long startup waits for the listeners. The wait needs a limit, because a listener may be waiting for startup."""

NOTICES_MAX: Final = 10
"""A process may have thousands of subscriptions, which can all hang for the same reason."""


class Listeners:
    """The listeners of one Cluster.

    Unlike a background task, a listener can be cancelled, delays startup, and runs for as long as the map is readable.
    """

    def __init__(self, redact: Callable[[str], str]) -> None:
        self._redact = redact
        self._listeners: dict[Listener, str] = {}
        self._delays_startup = True
        # -- state of the current run --
        self._current: tuple[Replicator, Store] | None = None
        self._tasks: dict[Listener, tuple[trio.CancelScope, trio.Event]] = {}

    def add(self, listener: Listener, name: str = "") -> None:
        """Run a listener whenever the cluster is running. ``name`` is that of its callback, if any. Thread-safe."""
        self._listeners[listener] = name
        self.call_soon(self._update)

    def discard(self, listener: Listener) -> None:
        """Cancel a listener and forget it, without waiting for it to finish. Thread-safe."""
        self._listeners.pop(listener, None)
        self.call_soon(self._update)

    def call_soon(self, function: Callable[[], object]) -> None:
        """Call a function in the peer's thread, unless the cluster is not running in this process. Thread-safe."""
        if (current := self._current) is not None:
            with contextlib.suppress(ClusterClosedError):
                current[0].call_soon(function)

    @contextlib.contextmanager
    def not_awaited(self) -> Iterator[None]:
        """Start without waiting for the listeners, because the caller blocks the event loop that they need."""
        self._delays_startup = False
        try:
            yield
        finally:
            self._delays_startup = True

    async def start(self, replicator: Replicator, store: Store) -> None:
        """Start the listeners, and wait briefly for them to handle the initial state. This may not be a checkpoint."""
        self._tasks, self._current = {}, (replicator, store)
        self._update()
        deadline = trio.current_time() + (STARTUP_WAIT_S if self._delays_startup else 0)
        for listener, (_, is_ready) in list(self._tasks.items()):
            with trio.move_on_at(deadline):
                await is_ready.wait()
            if self._delays_startup and not is_ready.is_set() and (name := self._listeners.get(listener)):
                # This is not a warning, because many applications do not need the result in order to start.
                get_logger("cluster").info("starting before a callback has finished", callback=name)

    def notices(self) -> list[str]:
        """Return a message for each of the first few subscriptions whose callback has hung. Thread-safe."""
        return [] if (current := self._current) is None else hung_callbacks(current[1])[:NOTICES_MAX]

    def forget_run(self) -> None:
        """Release the peer, which has stopped and cancelled the listeners."""
        self._current, self._tasks = None, {}

    def _update(self) -> None:
        if self._current is None:
            return
        replicator, store = self._current
        listeners = self._listeners.copy()
        for listener in self._tasks.keys() - listeners.keys():
            self._tasks.pop(listener)[0].cancel()
        with contextlib.suppress(ClusterClosedError):
            for listener in listeners:
                if listener not in self._tasks:
                    scope, is_ready = trio.CancelScope(), trio.Event()
                    replicator.start_soon(partial(_run, listener, store, scope, is_ready, self._redact), "listener")
                    self._tasks[listener] = scope, is_ready


@trio.lowlevel.enable_ki_protection
async def _run(
    listener: Listener, store: Store, scope: trio.CancelScope, is_ready: trio.Event, redact: Callable[[str], str]
) -> None:
    try:
        with scope:
            await listener(store, is_ready)
    except ClusterClosedError:
        pass
    except Exception as exc:
        log = get_logger("cluster", redact=redact)
        log.exception("a task beside the cluster has failed", exc_info=exc, task="listener")
    finally:
        is_ready.set()
