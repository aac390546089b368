"""An application for the tests of containers. It evaluates each line of its input, and prints the result."""

import contextlib
import dataclasses
import errno
import os
import socket
import sys
import time

from replikv.blocking import Cluster, stop_on_signal
from replikv.blocking.recipes import Schedule
from replikv.control.local import LocalClient  # noqa: F401


@dataclasses.dataclass
class Shop:
    discount: int = 0


def refuse_unix_sockets(event, arguments):
    if event in sys.argv and arguments[0].family == socket.AF_UNIX:
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))


def delay_opening(event, arguments):
    if event == "open" and "slow-disk" in sys.argv and str(arguments[0]).endswith("/meta"):
        sys.argv.remove("slow-disk")
        os.write(1, b"opening\n")
        time.sleep(8)


sys.addaudithook(refuse_unix_sockets)
cluster = Cluster.from_env()
settings = None if "unbound" in sys.argv else cluster.bind("settings/", Shop())
if "job" in sys.argv:

    @Schedule(cluster).every(seconds=1)
    def sign():
        cluster.store["signed"] = socket.gethostname()


if user := int(os.environ.get("RUN_AS", "0")):
    with Cluster("warm-up", address="127.0.0.1:7000"):  # this user may be unable to import anything
        os.setgid(user)
        os.setuid(user)

with stop_on_signal(), cluster.connect() if "connect" in sys.argv else cluster, contextlib.ExitStack() as held:
    sys.addaudithook(delay_opening)
    print("started", flush=True)  # noqa: T201
    for line in sys.stdin:
        print(f"answer {eval(line)!r}", flush=True)  # noqa: T201
