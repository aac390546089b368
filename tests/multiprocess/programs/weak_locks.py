"""An application whose file locks do not exclude other processes. It evaluates each line of its input.

``WEAK`` is a regular expression for the paths of those locks. With ``NO_SOCKETS``, ``chmod`` fails on socket files.
Together they imitate a folder that Docker Desktop shares with the host.
"""

import contextlib
import errno
import fcntl
import os
import re
import sys
from pathlib import Path

from replikv import ReplikvError, Settings  # noqa: F401
from replikv.blocking import Cluster  # noqa: F401


def flock(descriptor, operation, real=fcntl.flock):
    if not re.search(os.environ["WEAK"], os.readlink(f"/proc/self/fd/{descriptor}")):
        real(descriptor, operation)


def refuse_sockets(event, arguments):
    if event == "os.chmod" and not isinstance(arguments[0], int) and Path(arguments[0]).is_socket():
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))


def enter(manager):
    global cluster  # noqa: PLW0603
    cluster = held.enter_context(manager)
    return cluster.store.increment("n")


def run_until_failure(manager):
    with manager as opened:
        opened.lost.wait(60)


def fork():
    """Start a child that lives until the input is closed."""
    if os.fork() == 0:
        os.read(0, 1)
        os._exit(0)


fcntl.flock = flock
if os.environ["NO_SOCKETS"]:
    sys.addaudithook(refuse_sockets)
with contextlib.ExitStack() as held:
    for line in sys.stdin:
        try:
            answer = eval(line)
        except ReplikvError as exc:
            answer = f"{type(exc).__name__}: {exc}"
        print(answer, flush=True)  # noqa: T201
