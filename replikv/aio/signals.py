"""A clean stop of an asyncio program on a signal."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator

from replikv.aio.calls import Cancellation
from replikv.process.signals import SignalHandlers

__all__ = ["stop_on_signal"]


@contextlib.contextmanager
def stop_on_signal(*signals: int) -> Iterator[Cancellation]:
    """Run a block until a signal ends the process: from systemd, Docker, Kubernetes, or Ctrl-C.

    ::

        async def main():
            with stop_on_signal():
                async with Cluster("a", members=members, data_dir="state/a") as cluster:
                    ...

        asyncio.run(main())

    The signal cancels the task of the block, which then ends without an error. So a ``Cluster`` inside stops in good
    order: its leases end at once, and leadership is handed over. Further signals have no effect. After the block,
    signals have their former handlers again.

    Not needed under a server that handles signals itself, such as uvicorn.

    Args:
        signals: the signals that end the block; by default SIGTERM and SIGINT.

    Yields an object whose ``cancelled_caught`` is true afterwards if a signal has ended the block.

    Raises:
        ConfigurationError: the caller is not in the main thread, which is the only one that gets signals.
    """
    cancellation = Cancellation()
    loop = asyncio.get_running_loop()
    with SignalHandlers(signals, lambda: loop.call_soon_threadsafe(cancellation.cancel)), cancellation:
        yield cancellation
