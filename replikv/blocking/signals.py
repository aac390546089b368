"""A clean stop of a program on threads on a signal."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable, Iterator

from replikv.process.signals import SignalHandlers

__all__ = ["stop_on_signal"]


class _Stopped(SystemExit):
    """Ends the main thread's block. Loops that catch everything else let a SystemExit through."""


@contextlib.contextmanager
def stop_on_signal(*signals: int) -> Iterator[None]:
    """Run a block until a signal ends the process: from systemd, Docker, Kubernetes, or Ctrl-C.

    ::

        with stop_on_signal(), Cluster("a", members=members, data_dir="state/a") as cluster:
            ...

    The signal ends the block by a SystemExit in the main thread, which does not leave the block. So a ``Cluster``
    inside stops in good order: its leases end at once, and leadership is handed over. Further signals have no effect
    meanwhile. If the body catches the exception and goes on, the next signal raises it again. After the block, signals
    have their former handlers again. Other threads have to end by themselves.

    Not needed under a server that handles signals itself, such as gunicorn.

    Args:
        signals: the signals that end the block; by default SIGTERM and SIGINT.

    Raises:
        ConfigurationError: the caller is not in the main thread, which is the only one that gets signals.
    """
    raised: Callable[[], _Stopped | None] = lambda: None  # noqa: E731

    def stop() -> None:
        nonlocal raised
        if raised() is not None:  # the block is being left
            return
        stopped = _Stopped()
        raised = weakref.ref(stopped)
        try:
            raise stopped
        finally:
            del stopped  # else its traceback would keep it

    with contextlib.suppress(_Stopped), SignalHandlers(signals, stop):
        yield
