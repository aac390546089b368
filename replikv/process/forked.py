"""Terminates a forked child process that returns to its parent's event loop.

Parent and child would wait on the same poll object and steal each other's events. A child forked inside a task must
therefore never run the event loop, not even to shut it down, so the child exits before its first loop iteration.
"""

import contextlib
import os
import sys
import traceback
from typing import NoReturn

import trio

from replikv.errors import ClusterClosedError

__all__ = ["exit_after_current_step", "exit_child", "forked_error"]


def forked_error() -> ClusterClosedError:
    """Build the error raised by any use of the cluster in a forked child."""
    return ClusterClosedError(
        "this process was forked from the one that runs the cluster, and cannot use its parent's cluster: start a"
        " cluster in each worker after the fork (for example, in gunicorn's post_worker_init or Celery's"
        " worker_process_init); with workers=True, all workers on a host can use the same arguments"
    )


def exit_after_current_step() -> None:
    """Make this forked child exit once the current task yields. Does nothing if this thread runs no event loop."""
    with contextlib.suppress(RuntimeError):  # the fork happened in another thread
        trio.lowlevel.add_instrument(_ExitAfterStep())


def exit_child(error: BaseException | None) -> NoReturn:
    """Exit with the status and output that this exception would normally cause, bypassing the event loop."""
    code: object = 0
    if isinstance(error, SystemExit):
        code = error.code or 0
    elif error is not None:
        traceback.print_exception(error)
        code = 1
    if not isinstance(code, int):
        print(code, file=sys.stderr)  # noqa: T201  # as sys.exit does
        code = 1
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(AttributeError, OSError, ValueError):  # the stream may be None or closed
            stream.flush()
    os._exit(code & 0xFF)


class _ExitAfterStep(trio.abc.Instrument):
    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        exit_child(
            SystemExit(
                f"the task {task.name!r} forked, and the child process returned to its parent's event loop: exit the"
                " child with os._exit(), or start it with multiprocessing or subprocess"
            )
        )
