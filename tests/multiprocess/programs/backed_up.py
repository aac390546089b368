"""A program that uses ``Cluster.from_env()`` and never closes it. It exits at the end of its input.

It answers once the cluster has started, and then once for each request, whose ``command`` lists the name of a function
and its arguments. The program's argument is a JSON object of settings.
"""

import hashlib
import json
import os
import random
import sys
import warnings

from reporting import tell

import replikv
from replikv import Settings
from replikv.blocking import Cluster

cluster = Cluster.from_env(settings=Settings(**json.loads(sys.argv[1])))


def put(key: str, value: str) -> None:
    cluster.store[key] = value


def fill(count: int, size: int) -> None:
    for number in range(count):
        cluster.store[f"blob/{number}"] = random.randbytes(size)


def read() -> dict[str, str]:
    """The whole map, with a digest in place of each blob."""
    return {
        key: hashlib.sha256(value).hexdigest() if isinstance(value, bytes) else value
        for key, value in cluster.store.items()
    }


def health() -> tuple[int, list[str]]:
    return cluster.metrics().failing_backups, [finding for finding in cluster.doctor() if "backup" in finding]


def daemonize() -> None:
    """Continue in a forked child. The parent exits at once, so only the child can write a backup."""
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # about forking with threads
        if os.fork():
            os._exit(0)


COMMANDS = {command.__name__: command for command in (put, fill, read, health, daemonize)}

cluster.start()
tell(package=replikv.__file__, result=read())
for line in sys.stdin:
    name, *arguments = json.loads(line)["command"]
    tell(result=COMMANDS[name](*arguments))
