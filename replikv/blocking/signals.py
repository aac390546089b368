"""Graceful shutdown of a threaded program on a signal."""

import contextlib
import weakref
from collections.abc import Callable, Iterator

from replikv.process.signals import SignalHandlers

__all__ = ["stop_on_signal"]


class _Stopped(SystemExit):
    """Raised in the main thread to exit the block. As a SystemExit, it passes through ``except Exception`` handlers."""


@contextlib.contextmanager
def stop_on_signal(*signals: int) -> Iterator[None]:
    """Run a ``with`` block until a termination signal arrives from systemd, Docker, Kubernetes or Ctrl-C.

    ::

        with stop_on_signal(), Cluster.from_env() as cluster:
            ...

    The signal raises SystemExit in the main thread, and this context manager suppresses it. A ``Cluster`` inside the
    block therefore shuts down gracefully: its leases are revoked immediately and leadership is transferred. Further
    signals are ignored during the shutdown, but if your code catches the exception and continues, the next signal
    raises it again. Other threads are not interrupted, and Python waits for those that are not daemons. Stop them
    yourself, or let them exit on the ClusterClosedError that their calls raise once the cluster has closed.

    The previous signal handlers are restored when the block exits. A forked child starts with the previous handlers, so
    signalling the child does not stop the parent's block. This also works in a container, where the process is PID 1.

    You do not need this under a server that handles signals itself, such as gunicorn.

    Args:
        signals: the signals that stop the block. Defaults to SIGTERM and SIGINT, plus SIGBREAK on Windows.

    Raises:
        ConfigurationError: called outside the main thread, which is the only thread that receives signals.
    """
    raised: Callable[[], _Stopped | None] = lambda: None  # noqa: E731

    def stop() -> None:
        nonlocal raised
        if raised() is not None:  # the block is already exiting
            return
        stopped = _Stopped()
        raised = weakref.ref(stopped)
        try:
            raise stopped
        finally:
            del stopped  # otherwise its own traceback would keep the exception alive

    with contextlib.suppress(_Stopped), SignalHandlers(signals, stop):
        yield
