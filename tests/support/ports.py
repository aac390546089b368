"""Ports for hosts with workers, which listen just above their host's port."""

from replikv.demo.ports import free_ports


def ports_in_a_row(count: int) -> int:
    """Return the first of ``count`` consecutive free ports."""
    while (ports := free_ports(count))[-1] - ports[0] != count - 1:
        pass
    return ports[0]
