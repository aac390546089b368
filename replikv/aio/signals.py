"""Graceful shutdown of an asyncio program on a signal."""

import asyncio
import contextlib
from collections.abc import Iterator

from replikv.aio.calls import Cancellation
from replikv.process.signals import SignalHandlers, polling_for_signals

__all__ = ["stop_on_signal"]


@contextlib.contextmanager
def stop_on_signal(*signals: int) -> Iterator[Cancellation]:
    """Run a ``with`` block until a termination signal arrives from systemd, Docker, Kubernetes or Ctrl-C.

    ::

        async def main():
            with stop_on_signal():
                async with Cluster.from_env() as cluster:
                    ...

        asyncio.run(main())

    The signal cancels the task that runs the block, and the block exits without an error. A ``Cluster`` inside it
    therefore shuts down gracefully: its leases are revoked immediately and leadership is transferred. Further signals
    are ignored until the block exits and the previous handlers are restored. This also works in a container, where the
    process is PID 1.

    A forked child starts with the previous handlers, so signalling the child does not stop the parent's block.

    Prefer this to calling ``sys.exit()`` in your own handler, whose exception can surface inside the event loop.

    You do not need this under a server that handles signals itself, such as uvicorn.

    Prefer this to calling ``sys.exit()`` in your own handler, whose exception can surface inside the event loop.

    Args:
        signals: the signals that stop the block. Defaults to SIGTERM and SIGINT, plus SIGBREAK on Windows.

    Yields an object whose ``cancelled_caught`` attribute is true afterwards if a signal stopped the block.

    Raises:
        ConfigurationError: called outside the main thread, which is the only thread that receives signals.
        WrongThreadError: no asyncio loop is running.
    """
    cancellation = Cancellation()
    loop = asyncio.get_running_loop()
    handlers = SignalHandlers(signals, lambda: loop.call_soon_threadsafe(cancellation.cancel))
    with handlers, cancellation, polling_for_signals():
        yield cancellation
