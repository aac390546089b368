"""A clean stop of the process on a signal."""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Callable, Iterator, Sequence

import trio

from replikv.errors import ConfigurationError
from replikv.process.forks import register_at_fork
from replikv.process.loop_thread import check_trio

__all__ = ["SignalHandlers", "stop_on_signal"]


@contextlib.contextmanager
def stop_on_signal(*signals: int) -> Iterator[trio.CancelScope]:
    """Run a block until a signal ends the process: from systemd, Docker, Kubernetes, or Ctrl-C.

    ::

        async def main():
            with stop_on_signal():
                async with Cluster("a", members=members, data_dir="state/a") as cluster:
                    ...

        trio.run(main)

    The signal cancels the block, which then ends without an error. So a ``Cluster`` inside stops in good order: its
    leases end at once, and leadership is handed over. Further signals have no effect. After the block, signals have
    their former handlers again. This also works in a container, where the process has the id 1.

    A forked child has the former handlers from its start: a signal to the child does not end the parent's block.

    Args:
        signals: the signals that end the block; by default SIGTERM and SIGINT.

    Yields the block's cancel scope: ``scope.cancelled_caught`` is true afterwards if a signal has ended the block.

    Raises:
        ConfigurationError: the caller is not in the main thread, which is the only one that gets signals.
    """
    check_trio()
    token = trio.lowlevel.current_trio_token()
    scope = trio.CancelScope()
    with SignalHandlers(signals, lambda: token.run_sync_soon(scope.cancel, idempotent=True)), scope:
        yield scope


class SignalHandlers:
    """Calls a function on signals, by default SIGTERM and SIGINT, for the time of a block in the main thread."""

    def __init__(self, signals: Sequence[int], handle: Callable[[], object]) -> None:
        if threading.current_thread() is not threading.main_thread():
            raise ConfigurationError(
                "stop_on_signal() works in the main thread only, since no other thread gets signals: call it there"
            )
        self._signals = signals or (signal.SIGTERM, signal.SIGINT)
        self._handle = handle
        self._previous: dict[int, Callable[..., object] | int | None] = {}
        register_at_fork(self)

    def __enter__(self) -> None:
        for number in self._signals:
            self._previous.setdefault(number, signal.signal(number, lambda _number, _frame: self._handle()))

    def __exit__(self, *_: object) -> None:
        for number, previous in self._previous.items():
            # None: the former handler was not installed by Python, and cannot be restored.
            signal.signal(number, signal.SIG_DFL if previous is None else previous)

    def _after_fork_in_child(self) -> None:
        """This process is a forked child: its signals must not end the parent's block."""
        self.__exit__()
