"""Restarts clusters in forked child processes, so that each child becomes a worker."""

import os
import threading
import time
import weakref
from collections.abc import Callable
from typing import Final, Protocol

from replikv.errors import ReplikvError
from replikv.process.servers import stop_server, uwsgi

__all__ = ["inherited_clusters", "start_in_background"]

AFTER_FORK_S: Final = 0.2
"""How long a forked child waits before starting its cluster, in case it is about to call exec or close all files."""

RETRY_DELAYS_S: Final = (0.25, 0.5, 1.0, 2.0, 2.0)
"""The delays between attempts to start, after which the worker is stopped."""

RETRY_MAX_S: Final = 10.0
"""The delay between further attempts in a process that cannot be stopped gracefully."""


class Inherited(Protocol):
    """A cluster that forked children restart."""

    def _continue_in_child(self) -> None: ...


inherited_clusters: Final[weakref.WeakSet[Inherited]] = weakref.WeakSet()


def start_in_background(start: Callable[[], object], log_failure: Callable[[Exception], None]) -> None:
    """Call ``start`` in a new thread until it succeeds. If it keeps failing, stop the worker.

    A worker whose cluster is not running would serve the settings that it inherited forever. Each attempt moves to the
    next port if the current one is taken, and the first six take up to half a minute.
    """
    with uwsgi.stop_signals_blocked():
        threading.Thread(target=_keep_starting, args=(start, log_failure), name="replikv start", daemon=True).start()


def _keep_starting(start: Callable[[], object], log_failure: Callable[[Exception], None]) -> None:
    delays = iter(RETRY_DELAYS_S)
    delay_s: float | None = AFTER_FORK_S
    while True:
        time.sleep(delay_s or RETRY_MAX_S)
        try:
            start()
        except (ReplikvError, OSError) as exc:
            log_failure(exc)
        else:
            return
        if (delay_s := next(delays, None)) is None and stop_server():
            return


def _after_fork_in_child() -> None:
    for cluster in list(inherited_clusters):
        cluster._continue_in_child()


if hasattr(os, "register_at_fork"):
    # Registered after the hook in process/forks.py, so that new threads do not inherit blocked signals.
    os.register_at_fork(after_in_child=_after_fork_in_child)
