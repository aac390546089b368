"""Celery, whose worker runs tasks either itself or, with the prefork pool, in child processes."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Final

from replikv.process.main_thread import MainStack
from replikv.process.servers.adapter import Adapter, Role

__all__ = ["ADAPTER", "call_at_child_exit"]

_connected_pids: Final[set[int]] = set()


def _role(stack: MainStack) -> Role | None:
    if stack.runs("billiard.process:_bootstrap"):
        return Role.WORKER
    if stack.runs("celery.worker.consumer.consumer:start"):  # the pool has started; only the prefork pool has children
        return Role.MASTER if getattr(sys.modules.get("billiard.process"), "_children", None) else Role.WORKER
    if stack.runs("celery.apps.worker:__init__", "celery.worker.worker:__init__", "celery.worker.worker:start"):
        return Role.LOADING
    return None


ADAPTER: Final = Adapter(("celery",), _role, launchers=("celery.bin",))


def call_at_child_exit(receiver: Callable[..., object]) -> None:
    """Call a function before a pool child exits, which it does with ``os._exit``. Does nothing without Celery."""
    # Connecting takes a lock, and a child that was forked meanwhile would inherit it in the locked state, so each
    # process connects only once.
    shutdown = getattr(sys.modules.get("celery.signals"), "worker_process_shutdown", None)
    if shutdown is not None and os.getpid() not in _connected_pids:
        _connected_pids.add(os.getpid())
        shutdown.disconnect(receiver)  # receivers run in order, and the application's own may still need the cluster
        shutdown.connect(receiver, weak=False)
