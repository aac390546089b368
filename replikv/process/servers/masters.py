"""Identifies the master process that replaces this worker when it exits.

A process's parent is not enough, because that may be a shell or a service manager, which outlives a restart.
"""

import contextlib
import os
import sys
from pathlib import Path
from typing import Final

from replikv.process.forks import multiprocessing_parent
from replikv.process.main_thread import MainStack
from replikv.process.servers import Role, celery, current_role, gunicorn, uwsgi

__all__ = ["master_id"]

MULTIPROCESSING_SERVERS: Final = ("uvicorn", "hypercorn", "granian")
"""The servers that start their workers with ``multiprocessing``."""

START_TIME_FIELD: Final = 19
"""The index of ``starttime`` among the fields that follow the command name in ``/proc/PID/stat``."""


def master_id() -> str | None:
    """Return an id that all workers of one run of a server share, or None if there is no known master. Blocks."""
    if not (pid := _master_pid()):
        return None
    with contextlib.suppress(OSError, IndexError):  # in a container, the master has the same pid after every restart
        boot = Path("/proc/sys/kernel/random/boot_id").read_text("ascii").strip()
        started = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[START_TIME_FIELD]
        return f"{pid}-{started.decode()}-{boot}"
    return str(pid)


def _master_pid() -> int | None:
    if uwsgi.is_loaded():
        return int(sys.modules["uwsgi"].masterpid())
    # An application may import gunicorn without running under it. Only a running master sets the variable.
    if gunicorn.is_loaded() and os.environ.get("SERVER_SOFTWARE", "").startswith("gunicorn"):
        role = current_role()
        is_supervised = role is Role.WORKER or (role is Role.WORKER_CHILD and gunicorn.is_dirty(MainStack()))
        return os.getppid() if is_supervised else os.getpid()
    if celery.is_pool_child():
        return os.getppid()
    return multiprocessing_parent() if any(name in sys.modules for name in MULTIPROCESSING_SERVERS) else None
