"""Graceful shutdown in response to a signal."""

import asyncio
import contextlib
import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import trio

from replikv.errors import ConfigurationError
from replikv.process.forks import register_at_fork
from replikv.process.loop_thread import check_trio

__all__ = [
    "SignalHandlers",
    "has_stop_signal",
    "interrupt_count",
    "note_interrupt",
    "polling_for_signals",
    "stop_on_signal",
]

STOP_SIGNALS: Final = tuple(
    getattr(signal, name) for name in ("SIGTERM", "SIGINT", "SIGBREAK") if hasattr(signal, name)
)
"""Only Windows has SIGBREAK (Ctrl-Break). It is the only signal there that a parent can send to one child."""

WAKE_INTERVAL_S: Final = 0.5

_interrupts = 0

_signalled: Final[set[SignalHandlers]] = set()
"""The open ``stop_on_signal`` blocks that have received a signal."""


def note_interrupt() -> None:
    """Record that somebody is waiting for this process to stop, after pressing Ctrl-C or editing its code."""
    global _interrupts  # noqa: PLW0603
    _interrupts += 1


def interrupt_count() -> int:
    """Return how often :func:`note_interrupt` has been called."""
    return _interrupts


def has_stop_signal() -> bool:
    """Return whether a request to exit is stopping a ``stop_on_signal`` block."""
    return bool(_signalled)


@contextlib.contextmanager
def stop_on_signal(*signals: int) -> Iterator[trio.CancelScope]:
    """Run a ``with`` block until a stop signal arrives, such as from systemd, Docker, Kubernetes or Ctrl-C.

    ::

        async def main():
            with stop_on_signal():
                async with Cluster.from_env() as cluster:
                    ...

        trio.run(main)

    The signal cancels the block, which then exits without an error. A ``Cluster`` inside the block shuts down
    gracefully: its leases are revoked immediately, and leadership is transferred. Further signals have no effect. The
    previous signal handlers are restored when the block exits. This also works in a container, where the process has
    PID 1.

    A forked child starts with the previous handlers, so a signal sent to the child does not cancel the parent's block.

    Prefer this to calling ``sys.exit()`` in your own handler, whose exception can surface inside the event loop.

    Args:
        signals: the signals that cancel the block. The default is SIGTERM and SIGINT, plus SIGBREAK on Windows.

    Yields the block's cancel scope. Afterwards, ``scope.cancelled_caught`` is true if a signal cancelled the block.

    Raises:
        ConfigurationError: the caller is not in the main thread, which is the only thread that receives signals.
    """
    check_trio()
    token = trio.lowlevel.current_trio_token()
    scope = trio.CancelScope()
    with SignalHandlers(signals, lambda: token.run_sync_soon(scope.cancel, idempotent=True)), scope:
        yield scope


@contextlib.contextmanager
def polling_for_signals(poll: Callable[[], object] = lambda: None) -> Iterator[None]:
    """Wake the running asyncio loop periodically, so that Python can run any pending signal handlers.

    A signal that arrives just before the loop goes to sleep, or in another thread, does not wake the loop.
    ``poll`` is called each time.
    """
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def wake() -> None:
        nonlocal timer
        timer = loop.call_later(WAKE_INTERVAL_S, wake)
        poll()

    timer = loop.call_later(WAKE_INTERVAL_S, wake)
    try:
        yield
    finally:
        timer.cancel()


class SignalHandlers:
    """A context manager for the main thread that runs a callback on the given signals (default: ``STOP_SIGNALS``)."""

    def __init__(self, signals: Sequence[int], handle: Callable[[], object]) -> None:
        if threading.current_thread() is not threading.main_thread():
            raise ConfigurationError(
                "stop_on_signal() must be called from the main thread, because no other thread receives signals"
            )
        self._signals = signals or STOP_SIGNALS
        self._handle = handle
        self._previous: dict[int, Callable[..., object] | int | None] = {}
        register_at_fork(self)

    def __enter__(self) -> None:
        for number in self._signals:
            self._previous.setdefault(number, signal.signal(number, self._on_signal))

    def _on_signal(self, number: int, _: object) -> None:
        if number in (signal.SIGTERM, getattr(signal, "SIGBREAK", None)):  # others may only ask for a reload
            _signalled.add(self)
        elif number == signal.SIGINT:
            note_interrupt()
        self._handle()

    def __exit__(self, *_: object) -> None:
        _signalled.discard(self)
        for number, previous in self._previous.items():
            # None means that the previous handler was not installed from Python and cannot be restored.
            signal.signal(number, signal.SIG_DFL if previous is None else previous)

    def _after_fork_in_child(self) -> None:
        """Restore the previous handlers in a forked child, so that its signals do not affect the parent."""
        self.__exit__()
