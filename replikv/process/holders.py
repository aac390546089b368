"""Deals with code that keeps running after it has lost its lock, its leadership or its job's run.

Nothing can force such a holder to stop. A thread has to check ``lost``, and asyncio delivers a cancellation only once,
so an error in a ``finally`` clause can lose it. Meanwhile, a replacement starts in another process.

Every holder therefore gets ``Settings.cleanup_timeout_s`` to finish, counted from when it is told to stop. After that,
it is reported until it ends. If it would never end on its own and runs on asyncio, it is also cancelled repeatedly.
Until a holder is told to stop, it has no task and no timer.
"""

import asyncio
import contextlib
import math
import os
import threading
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import trio

from replikv.process.logs import get_logger

__all__ = ["Holder", "HolderWatchdog"]

CANCEL_INTERVAL_S: Final = 0.05
"""The interval between repeated cancellations. Code that has lost one may well lose several more."""

FINDINGS_MAX: Final = 10
"""The maximum number of holders that ``doctor()`` lists individually."""


class HolderWatchdog:
    """The holders of one cluster that did not stop in time. They can outlast the run of the cluster that they used."""

    def __init__(self, timeout_s: float = math.inf) -> None:
        self.timeout_s = timeout_s
        self.node_id = ""
        self.overdue: dict[Holder, str] = {}
        """Maps each of those holders to its finding."""

    def report_as(self, node_id: str) -> None:
        """Name this peer in findings from now on. A worker's node id can differ from one run to the next."""
        self.node_id = node_id

    def problems(self) -> list[str]:
        """Return the findings for ``doctor()``. Thread-safe."""
        found = list(dict.fromkeys(text for holder, text in self.overdue.copy().items() if holder.is_running))
        if len(found) > FINDINGS_MAX:
            found[FINDINGS_MAX:] = [f"more holders in process {os.getpid()} did not stop; see its log"]
        return found


class Holder:
    """One use of a lock, a leadership or a job's run. ``name`` is a noun phrase, and ``key`` is the key that it holds.

    A permanent holder is one that is expected to run until it is stopped.
    """

    __slots__ = (
        "_cancel_timer",
        "_cancellations",
        "_has_ended",
        "_is_permanent",
        "_name",
        "_pid",
        "_task",
        "_watchdog",
        "key",
    )

    def __init__(self, watchdog: HolderWatchdog, name: str, key: str, *, is_permanent: bool) -> None:
        self._watchdog = watchdog
        self._name = name
        self.key = key
        self._is_permanent = is_permanent
        self._pid = os.getpid()
        self._has_ended = False
        # Set once the holder has been told to stop. Can be called from any thread.
        self._cancel_timer: Callable[[], object] | None = None
        # The asyncio task to cancel again, and how often that has been done.
        self._task: asyncio.Task[Any] | None = None
        self._cancellations = 0

    @property
    def is_running(self) -> bool:
        """Whether the holder's code may still be running. A forked child does not inherit it."""
        return not self._has_ended and self._pid == os.getpid()

    def start_timeout(self) -> None:
        """Record that the holder has been told to stop. Call this in the peer's event loop. Idempotent."""
        if self._cancel_timer is None and self.is_running:
            with contextlib.suppress(RuntimeError):  # the event loop is exiting
                scope = trio.CancelScope()
                self._cancel_timer = partial(trio.lowlevel.current_trio_token().run_sync_soon, scope.cancel)
                # A system task, because the holder may outlast the peer and its nurseries. ``end`` cancels it.
                trio.lowlevel.spawn_system_task(self._report_later, scope, name=f"cleanup of {self._name}")

    def keep_cancelling(self, task: asyncio.Task[Any]) -> None:
        """Record that the holder's asyncio task has just been cancelled. Call this in the task's loop. Idempotent.

        The timeout starts now, because a blocked loop may have delivered the cancellation long after the loss. The
        timer belongs to that loop, so it does not depend on the peer.
        """
        if self._is_permanent and self._task is None and self.is_running:
            self._task = task
            task.get_loop().call_later(self._watchdog.timeout_s, self._cancel_again)

    def end(self) -> None:
        """Record that the holder's code has finished. Thread-safe and idempotent.

        Invariant: no cancellation reaches the code after the holder's block, and ``Task.cancelling()`` does not count
        the repeated ones. For that, a block on asyncio must call this before its task awaits anything else.
        """
        if not self.is_running:
            return
        self._has_ended = True
        self._watchdog.overdue.pop(self, None)
        if (task := self._task) is not None:
            self._task = None
            for _ in range(self._cancellations):
                task.uncancel()
        if self._cancel_timer is not None:
            with contextlib.suppress(trio.RunFinishedError):
                self._cancel_timer()

    async def _report_later(self, scope: trio.CancelScope) -> None:
        deadline = trio.current_time() + self._watchdog.timeout_s
        try:
            with scope:
                if self.is_running:  # another thread may have called ``end`` before there was a timer to cancel
                    await trio.sleep_until(deadline)
                    self._report()
        except trio.Cancelled:  # the event loop is exiting, which does not stop a job's thread
            self._report_from_thread(deadline - trio.current_time())
            raise

    def _report_from_thread(self, delay_s: float) -> None:
        timer = threading.Timer(min(delay_s, threading.TIMEOUT_MAX), self._report)
        timer.name, timer.daemon, self._cancel_timer = "replikv cleanup", True, timer.cancel
        if self.is_running:
            with contextlib.suppress(RuntimeError):  # Python is exiting
                timer.start()

    def _cancel_again(self) -> None:
        if (task := self._task) is not None and self.is_running and not task.done():
            self._report()
            self._cancellations += 1
            task.cancel()
            task.get_loop().call_later(CANCEL_INTERVAL_S, self._cancel_again)

    def _report(self) -> None:
        """Log the problem and add the finding, unless that has been done before. Thread-safe."""
        watchdog = self._watchdog
        finding = (
            f"{self._name} is still running on {watchdog.node_id} (pid {self._pid}) more than {watchdog.timeout_s:g} s"
            " after it was told to stop, so it may overlap with its replacement; restart that process, and make the"
            " code return when it is cancelled or its `lost` event is set. If its cleanup needs this long, raise"
            " Settings.cleanup_timeout_s"
        )
        if watchdog.overdue.setdefault(self, finding) is not finding:
            return
        if not self.is_running:
            watchdog.overdue.pop(self, None)
            return
        with contextlib.suppress(Exception):  # an error in the application's log processors must not crash trio
            get_logger("cluster", node=watchdog.node_id).error("holder did not stop", key=self.key, reason=finding)
