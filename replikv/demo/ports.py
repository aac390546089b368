"""Finds free ports for peers that are killed and restarted on the same port."""

import contextlib
import itertools
import os
import socket
from collections.abc import Iterator
from typing import Final

__all__ = ["HOST", "free_ports"]

HOST: Final = "127.0.0.1"

CANDIDATES: Final = range(20_000, 32_000)
"""A range below the ephemeral ports (32768 and up on Linux). This way no outgoing connection can take the port of a
peer that is down, and a peer dialing that port cannot connect to itself."""

STRIDE: Final = 7417
"""The multiplier that turns a PID into the first port to try.

It is the size of the port range divided by the golden ratio, so processes with similar PIDs start far apart.
"""

_tried = itertools.count()


def free_ports(count: int) -> list[int]:
    """Return ``count`` ports that are currently free. Bind them soon, before another process does.

    Later calls return different ports, as do calls in other processes that started at about the same time.
    """
    ports: list[int] = []
    with contextlib.ExitStack() as held:
        for port in _candidates():
            if len(ports) == count:
                return ports
            probe = held.enter_context(socket.socket())
            with contextlib.suppress(OSError):
                probe.bind((HOST, port))
                ports.append(port)
    raise OSError(f"could not find {count} free ports between {CANDIDATES.start} and {CANDIDATES.stop - 1} on {HOST}")


def _candidates() -> Iterator[int]:
    """Yield each candidate port once, starting at an offset that depends on the PID and on earlier calls."""
    for _ in CANDIDATES:
        yield CANDIDATES[(os.getpid() * STRIDE + next(_tried)) % len(CANDIDATES)]
