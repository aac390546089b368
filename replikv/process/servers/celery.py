"""Celery, whose worker runs tasks either itself or, with the prefork pool, in child processes."""

import os
import sys
from collections.abc import Callable
from typing import Final

from replikv.process.main_thread import MainStack
from replikv.process.servers.adapter import Adapter, Role

__all__ = ["ADAPTER", "call_at_child_exit", "is_pool_child"]

_connected_pids: Final[set[int]] = set()

_forked_in_task: Final[set[int]] = set()
"""The pids of the processes that have forked during a task. They run tasks themselves, even if they have children."""


def _role(stack: MainStack) -> Role | None:
    if stack.runs("billiard.process:_bootstrap"):
        return Role.WORKER
    if stack.runs("celery.worker.consumer.consumer:start"):  # the pool has started; only the prefork pool has children
        has_children = getattr(sys.modules.get("billiard.process"), "_children", None)
        return Role.MASTER if has_children and os.getpid() not in _forked_in_task else Role.WORKER
    if stack.runs("celery.apps.worker:__init__", "celery.worker.worker:__init__", "celery.worker.worker:start"):
        return Role.LOADING
    return None


def _is_in_task() -> bool:
    """Return whether the caller is in a task that a worker has received, rather than one that was simply called."""
    task = sys.modules["celery"].current_app.current_worker_task if "celery.apps.worker" in sys.modules else None
    return task is not None and not task.request.is_eager


def _is_pool_worker() -> bool:
    return "PoolWorker" in getattr(_process(), "name", "")


def _before_fork() -> Callable[[], bool]:
    """The main process looks like a worker while its prefork pool is empty. It never extends that pool from a task."""
    if is_in_task := _is_in_task():
        _forked_in_task.add(os.getpid())
    may_fork_worker, parent = not is_in_task and not _is_pool_worker(), _process()
    return lambda: may_fork_worker and is_pool_child() and _process() is not parent


ADAPTER: Final = Adapter(
    ("celery",),
    _role,
    launchers=("celery.bin",),
    is_worker=lambda: _is_pool_worker() or _is_in_task(),
    before_fork=_before_fork,
)


def _process() -> object:
    """Return this process's object in billiard, which implements the prefork pool. A plain fork inherits it."""
    current_process = getattr(sys.modules.get("billiard"), "current_process", None)  # it may be half imported
    return None if current_process is None else current_process()


def is_pool_child() -> bool:
    """Return whether billiard started this process, or one that forked it."""
    return getattr(_process(), "name", "MainProcess") != "MainProcess"


def call_at_child_exit(receiver: Callable[..., object]) -> None:
    """Call a function before a pool child exits, which it does with ``os._exit``. Does nothing without Celery."""
    # Connecting takes a lock, and a child that was forked meanwhile would inherit it in the locked state, so each
    # process connects only once.
    shutdown = getattr(sys.modules.get("celery.signals"), "worker_process_shutdown", None)
    if shutdown is not None and os.getpid() not in _connected_pids:
        _connected_pids.add(os.getpid())
        shutdown.disconnect(receiver)  # receivers run in order, and the application's own may still need the cluster
        shutdown.connect(receiver, weak=False)
