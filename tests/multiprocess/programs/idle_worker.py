"""A worker that opens ``Cluster.from_env()``, and shuts down at the end of its input.

With the argument ``loopback``, it cannot create private Unix sockets, so its control sockets use TCP.
"""

import json
import os
import stat
import sys

from reporting import tell

import replikv
from replikv.blocking import Cluster


def fchmod(descriptor, mode, real=os.fchmod):
    if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
        raise OSError("no permissions on sockets")
    real(descriptor, mode)


if json.loads(sys.argv[1]).get("loopback"):
    os.fchmod = fchmod

with Cluster.from_env() as cluster:
    cluster.wait_ready()
    tell(package=replikv.__file__)
    sys.stdin.read()
