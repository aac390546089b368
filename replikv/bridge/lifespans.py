"""Keeps gunicorn's ASGI worker from serving without the cluster that its lifespan was meant to start.

That worker cancels a lifespan after 30 seconds, concludes that the application has none, and starts to accept
connections in the same iteration of the event loop. It does the same if a lifespan raises without reporting a failure.

A signal or an exception would leave the loop running, and therefore serving, while the lifespan unwinds. The process
instead exits at the first step that the lifespan's task takes in replikv, and the master starts another worker.
"""

import asyncio
import contextlib
import weakref
from collections.abc import Iterator
from typing import Final, NoReturn

from replikv.errors import ReplikvError
from replikv.process.exits import exit_now
from replikv.process.logs import get_logger
from replikv.process.loop_thread import asyncio_task
from replikv.process.servers import gunicorn
from replikv.process.signals import polling_for_signals

__all__ = ["exit_if_lifespan_abandoned", "waiting_for_start"]

_lifespans: Final[weakref.WeakKeyDictionary[object, gunicorn.Lifespan]] = weakref.WeakKeyDictionary()
"""The tasks that have started a cluster while the worker was waiting for its lifespan."""


@contextlib.contextmanager
def waiting_for_start() -> Iterator[None]:
    """Surround an asyncio task's wait for a cluster to start, so that its server can still be stopped."""
    if (lifespan := gunicorn.starting_lifespan()) is None or (task := asyncio.current_task()) is None:
        with polling_for_signals():
            yield
        return

    failure = ""

    def poll() -> None:
        if lifespan.is_stopping:  # the worker does not check, and would take an error for a reason to stop its master
            exit_now(0)

    def check_result(_: object) -> None:
        if lifespan.is_abandoned and task.cancelled():
            _exit_after_timeout()
        if lifespan.is_abandoned and failure:
            _exit(failure, gunicorn.BOOT_ERROR)

    _lifespans[task] = lifespan
    task.add_done_callback(check_result)
    try:
        with polling_for_signals(poll):
            yield
    except asyncio.CancelledError:
        exit_if_lifespan_abandoned()
        raise
    except Exception as exc:
        # Only replikv's own errors are known not to quote a secret.
        failure = f"the cluster failed to start: {exc if isinstance(exc, ReplikvError) else type(exc).__name__}"
        raise


def exit_if_lifespan_abandoned() -> None:
    """Exit the process if gunicorn has given up on the lifespan in which this task started a cluster.

    Call this before the task next yields to the event loop. It does nothing if the application cancelled the task.
    """
    if (task := asyncio_task()) in _lifespans and _lifespans[task].is_abandoned:
        _exit_after_timeout()


def _exit_after_timeout() -> NoReturn:
    reason = (
        "gunicorn's ASGI worker stopped waiting for the lifespan, and would serve requests without the cluster, so it"
        " exits and its replacement tries again; if the startup always takes over 30 s, use uvicorn's worker instead"
    )
    _exit(reason, 1)


def _exit(reason: str, status: int) -> NoReturn:
    get_logger("cluster").error("worker startup abandoned", reason=reason)
    exit_now(status)
