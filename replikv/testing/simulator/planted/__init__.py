"""Planted bugs: the simulator must detect them, or its clean runs would prove nothing.

Each bug is a function with the decorator :func:`bug`. It changes the real code by a
:class:`~replikv.testing.simulator.patching.Patch`, and its docstring says what is wrong. The decorator states within
how many seeds the simulator detects the bug, and with which options. :func:`planted` puts a bug into the code for a
block::

    with planted("vote-twice"):
        assert find("vote-twice", range(50)) is not None

Each module has the bugs of one part of a peer.
"""

from __future__ import annotations

from replikv.testing.simulator.planted import (
    elections,
    failover,
    founding,
    joining,
    leases,
    machine,
    membership,
    reads,
    replication,
    storage,
    transfers,
)
from replikv.testing.simulator.planted.catalogue import CATALOGUE, Bug, bug, find, planted

__all__ = [
    "CATALOGUE",
    "Bug",
    "bug",
    "elections",
    "failover",
    "find",
    "founding",
    "joining",
    "leases",
    "machine",
    "membership",
    "planted",
    "reads",
    "replication",
    "storage",
    "transfers",
]
