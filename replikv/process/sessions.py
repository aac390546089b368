"""Recognizes a process that systemd or Kubernetes started, along with its workers.

Both start a main process in a session of its own, which wrappers (``sh -c``, tini, ``uv run``) and workers inherit.
Their environment variables alone prove nothing, because those also reach terminals, notebook kernels and
``kubectl exec``, each of which starts a new session. The functions block, and return False when in doubt.
"""

import contextlib
import os
import sys
from pathlib import Path

__all__ = ["is_pod_process", "is_systemd_service"]


def is_systemd_service() -> bool:
    """Return whether this is the main process of a systemd service, or one of its workers."""
    if os.environ.get("XDG_CURRENT_DESKTOP"):  # a desktop runs as services too, and an IDE's programs share its session
        return False
    return (session := _unattended_session()) is not None and os.environ.get("SYSTEMD_EXEC_PID") == str(session)


def is_pod_process() -> bool:
    """Return whether this is the main process of a Kubernetes container, or one of its workers."""
    if not os.environ.get("KUBERNETES_SERVICE_HOST") or (session := _unattended_session()) is None:
        return False
    with contextlib.suppress(OSError):
        # Unlike tini, dumb-init gives its child a new session. So does a notebook server, hence the name.
        if Path("/proc/1/comm").read_bytes() == b"dumb-init\n" and session != 1:
            return Path(f"/proc/{session}/stat").read_bytes().rpartition(b")")[2].split()[1] == b"1"
    return session == 1


def _unattended_session() -> int | None:
    """Return the pid of the session's leader, unless this process has a terminal or belongs to a CI job.

    The shell of ``kubectl run -it`` is a main process too, and CI runners keep their jobs in their own session.
    """
    if sys.platform == "win32" or os.environ.get("CI", "").lower() not in ("", "0", "false"):
        return None
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK))
    except OSError:
        return os.getsid(0)
    return None
