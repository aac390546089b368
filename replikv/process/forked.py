"""Ends a forked child process that returns to the event loop of its parent.

Parent and child would wait on the same poll object, and take each other's events. So a child that was forked in a task
must not run the event loop, not even to leave it: the child process ends before its first turn of the loop.
"""

from __future__ import annotations

import contextlib
import os
import sys
import traceback
from typing import NoReturn

import trio

from replikv.errors import ClusterClosedError

__all__ = ["exit_after_current_step", "exit_child", "forked_error", "unstarted_error"]


def forked_error() -> ClusterClosedError:
    """The error that every use of the cluster raises in a forked child."""
    return ClusterClosedError(
        "this process was forked from the one that runs the cluster, and cannot use the cluster of its parent: start a"
        " cluster in each worker, after the fork (in gunicorn's post_worker_init, for example, or Celery's"
        " worker_process_init); with workers=True, all workers of a machine may have the same arguments"
    )


def unstarted_error() -> ClusterClosedError:
    """The error of a cluster that is used before its start."""
    return ClusterClosedError(
        "the cluster is not open yet: it was never started in this process, or its start has not ended; use it inside"
        " its block, or after cluster.start(). If a hook of a server should start it, check that the hook runs: Celery"
        " with --pool threads sends worker_init, and not worker_process_init (docs/workers.md)"
    )


def exit_after_current_step() -> None:
    """End this child after its current step in the parent's event loop. Does nothing if no loop runs in this thread."""
    with contextlib.suppress(RuntimeError):  # forked in another thread
        trio.lowlevel.add_instrument(_ExitAfterStep())


def exit_child(error: BaseException | None) -> NoReturn:
    """End this process with the exit code and the output that this exception causes, without the event loop."""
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
        with contextlib.suppress(AttributeError, OSError, ValueError):  # there may be none, or a closed one
            stream.flush()
    os._exit(code & 0xFF)


class _ExitAfterStep(trio.abc.Instrument):
    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        exit_child(
            SystemExit(
                f"the task {task.name!r} has forked, and the child process returned to the event loop of its parent:"
                " end the child with os._exit(), or start it with multiprocessing or subprocess"
            )
        )
