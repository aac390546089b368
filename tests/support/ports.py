"""Ports for hosts with workers, which listen above their host's port."""

from replikv.cluster.workers.slots import SPARE_PORTS
from replikv.demo.ports import free_ports

TEST_PORTS = range(20_000, 32_000)
"""The ports that test processes divide among themselves: above those of local clusters, below the ephemeral ones."""

HEADROOM = 5 * SPARE_PORTS + 100
"""How far above its highest port a cluster of five hosts may listen, if the hosts have adjacent ports."""


def port_block(index: int, count: int) -> range | None:
    """Return the ports that one of ``count`` test processes may choose, or None if there are too many processes.

    A free port can still belong to another test, whose peer is starting or restarting, or has a worker on its way.
    """
    size = len(TEST_PORTS) // count
    return TEST_PORTS[index * size : (index + 1) * size - HEADROOM] if size >= 2 * HEADROOM else None


def ports_in_a_row(count: int) -> int:
    """Return the first of ``count`` consecutive free ports."""
    while (ports := free_ports(count))[-1] - ports[0] != count - 1:
        pass
    return ports[0]
