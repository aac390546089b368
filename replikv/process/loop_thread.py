"""The thread whose event loop runs a peer, and the errors that callers in other threads get."""

from __future__ import annotations

import asyncio
import contextlib
import queue
import signal
import threading
from _thread import get_ident
from asyncio import _get_running_loop
from collections.abc import Callable
from typing import NoReturn, TypeVar

import trio

from replikv.errors import ClusterClosedError, UnavailableError, WrongThreadError
from replikv.process.forked import exit_after_current_step, forked_error
from replikv.process.forks import register_at_fork
from replikv.process.results import Result, capture
from replikv.process.stalls import current_stall_detector

__all__ = ["LoopThread", "asyncio_task", "check_trio", "in_trio"]

T = TypeVar("T")


def in_trio() -> bool:
    """Whether trio runs in this thread."""
    return trio.lowlevel.in_trio_run()


def check_trio() -> None:
    """Raise WrongThreadError unless the caller runs in trio."""
    if not in_trio():
        if _get_running_loop() is not None:
            hint = "in a program on asyncio, import everything from replikv.aio"
        else:
            hint = "start your program with trio.run(main), or import everything from replikv.blocking"
        raise WrongThreadError(f"a Cluster of replikv runs in trio's event loop, and the caller does not: {hint}")


class LoopThread:
    """The thread and the event loop in which this object was made.

    Tasks of another event loop must not wait for this peer: this loop would reschedule them, which breaks both loops.
    """

    def __init__(self) -> None:
        self._ident = get_ident()
        self._token = trio.lowlevel.current_trio_token()
        self._is_main_thread = threading.current_thread() is threading.main_thread()
        # Trio may run inside an asyncio task (as its guest).
        self._asyncio_task = asyncio_task()
        self.forked = False
        """Whether this is a copy in a forked child: the loop runs in the parent."""
        self.stall_detector = current_stall_detector()
        register_at_fork(self)

    def _after_fork_in_child(self) -> None:
        """This process is a forked child."""
        self.forked = True
        self._ident = 0  # no thread has this number, so every check fails
        if self._is_main_thread:
            with contextlib.suppress(ValueError):
                signal.set_wakeup_fd(-1)  # else signals to the child would wake the parent's loop
        # Else trio.from_thread.run would wait for ever in the child. Trio has no public way to mark a loop as ended.
        if hasattr(self._token, "_reentry_queue"):
            self._token._reentry_queue = _LoopOfParent()  # type: ignore[assignment]
        exit_after_current_step()

    @property
    def is_current(self) -> bool:
        """Whether the caller runs in this thread."""
        return get_ident() == self._ident

    def check(self) -> None:
        """Raise WrongThreadError unless the caller runs in this event loop."""
        if get_ident() != self._ident or (_get_running_loop() is not None and asyncio_task() is not self._asyncio_task):
            raise self._wrong_thread_error()

    def check_process(self) -> None:
        """Raise ClusterClosedError in a forked child."""
        if self.forked:
            raise forked_error()

    def _wrong_thread_error(self) -> Exception:
        if self.forked:
            return forked_error()
        return WrongThreadError(
            "this cluster runs in another event loop than the caller: from a worker thread, call"
            " trio.from_thread.run(store.put, key, value), with trio_token= if trio did not start the thread;"
            " store[key], store.items() and other plain reads work in any thread"
        )

    def call_soon(self, function: Callable[[], object]) -> None:
        """Call a function in this thread: at once if the caller runs in it, else soon. The function must not raise.

        A signal handler or finalizer may have interrupted a step of replikv or of trio. The function runs after that.
        """
        if self.is_current and not trio.lowlevel.currently_ki_protected():
            function()
            return
        self.check_process()
        with contextlib.suppress(trio.RunFinishedError):  # then nothing of the peer is left
            self._token.run_sync_soon(function)

    def is_responsive(self, within_s: float) -> bool:
        """Whether the event loop is late by no more than this. From any thread; does not wait."""
        return self.is_current or self.stall_detector.late_s <= within_s

    def call(self, function: Callable[[], T], within_s: float) -> T:
        """Call a function in this thread, and return what it returns.

        Raises UnavailableError when the loop does not call it in time: the loop may be waiting for the caller.
        """
        if self.is_current:
            return function()
        self.check_process()
        results: queue.SimpleQueue[Result[T]] = queue.SimpleQueue()
        try:
            self._token.run_sync_soon(lambda: results.put(capture(function)))
            return results.get(timeout=within_s).unwrap()
        except trio.RunFinishedError:
            raise ClusterClosedError("the cluster is not open: its event loop has ended") from None
        except queue.Empty:
            silence = (
                f"the event loop of this peer has not answered for {within_s:g} s: something blocks it, perhaps by"
                " waiting for this thread"
            )
            raise UnavailableError("; ".join(filter(None, (silence, self.stall_detector.stall(within_s))))) from None


class _RunOfParentError(ClusterClosedError, trio.RunFinishedError):
    """Also a RunFinishedError: trio's worker threads expect that one when their loop has ended."""


class _LoopOfParent:
    """In a forked child: refuses calls into the event loop, which runs in the parent."""

    def run_sync_soon(self, *_args: object, **_more: object) -> NoReturn:
        raise _RunOfParentError(str(forked_error()))


def asyncio_task() -> object:
    """The asyncio task in which the caller runs, if any."""
    return None if _get_running_loop() is None else asyncio.current_task()
