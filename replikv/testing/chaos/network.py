"""The network of a chaos run, which routes all traffic between nodes through proxies.

Each combination of source node, destination node and destination address has its own proxy.
"""

from collections.abc import Iterable, Iterator
from typing import Final

import trio

from replikv.testing.proxy import Faults, TcpProxy, Welcome

__all__ = ["Network"]

ADDRESSES_PER_NODE: Final = 2
"""The number of addresses per node. A node listens on only one of them at a time."""


class Network:
    """The proxies between all nodes.

    Messages from node A to node B can take two paths: connections that A dialed, and the return direction of
    connections that B dialed. Faults apply to both.

    Args:
        listening: maps each node id to the ``host:port`` that the node listens on.
    """

    def __init__(self, listening: dict[str, str]) -> None:
        self._address_indexes = dict.fromkeys(listening, 0)
        self._proxies = {
            (one, other): [TcpProxy(address) for _ in range(ADDRESSES_PER_NODE)]
            for one in listening
            for other, address in listening.items()
            if one != other
        }

    def routes(self, node_id: str) -> dict[str, str]:
        """Return the routes for ``node_id``, which map the other nodes' addresses to proxy addresses."""
        return {
            _address(other, index): proxy.address
            for (one, other), proxies in self._proxies.items()
            if one == node_id
            for index, proxy in enumerate(proxies)
        }

    def address(self, node_id: str) -> str:
        """Return the current address of a node."""
        return _address(node_id, self._address_indexes[node_id])

    def move(self, node_id: str) -> None:
        """Move a node to its other address. Connections to the old address are refused from now on."""
        self._address_indexes[node_id] = (self._address_indexes[node_id] + 1) % ADDRESSES_PER_NODE
        for (_, other), proxies in self._proxies.items():
            if other == node_id:
                for proxy in proxies:
                    proxy.reset()
        self._serve_current_addresses()

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Run the proxies until cancelled."""
        async with trio.open_nursery() as nursery:
            for proxy in self._all():
                await nursery.start(proxy.run)
            self._serve_current_addresses()
            task_status.started()

    def _all(self) -> Iterator[TcpProxy]:
        return (proxy for proxies in self._proxies.values() for proxy in proxies)

    def _current_proxy(self, pair: tuple[str, str]) -> TcpProxy:
        return self._proxies[pair][self._address_indexes[pair[1]]]

    def _serve_current_addresses(self) -> None:
        """Accept connections to each node's current address, and refuse connections to its unused address."""
        for pair, proxies in self._proxies.items():
            for proxy in proxies:
                proxy.welcome = "serve" if proxy is self._current_proxy(pair) else "refuse"

    # -- faults --------------------------------------------------------------------------------------------------------

    def inject(self, pairs: Iterable[tuple[str, str]], faults: Faults) -> None:
        """For each (sender, receiver) pair, apply faults to the messages sent in that direction."""
        for one, other in pairs:
            for proxy in self._proxies[one, other]:
                proxy.forward = faults
            for proxy in self._proxies[other, one]:
                proxy.backward = faults

    def partition(self, one: Iterable[str], other: Iterable[str]) -> None:
        """Drop all messages between these groups."""
        others = list(other)
        self.inject([pair for a in one for b in others for pair in ((a, b), (b, a)) if a != b], Faults(drop=True))

    def welcome(self, pairs: Iterable[tuple[str, str]], welcome: Welcome) -> None:
        """For each (client, server) pair of nodes, reset the existing connections and set how new ones are handled.

        ``welcome`` determines whether new connections are served, held without a response, or refused.
        """
        for pair in pairs:
            self._current_proxy(pair).welcome = welcome
            self._current_proxy(pair).reset()

    def reset(self, pairs: Iterable[tuple[str, str]]) -> int:
        """Reset the connections for these pairs and return how many were reset."""
        return sum(self._current_proxy(pair).reset() for pair in pairs)

    def heal(self) -> None:
        """Remove all faults."""
        for proxy in self._all():
            proxy.forward = proxy.backward = Faults()
        self._serve_current_addresses()

    # -- statistics ----------------------------------------------------------------------------------------------------

    def statistics(self) -> dict[str, int]:
        """Return the proxy counters, summed over all proxies."""
        totals: dict[str, int] = {}
        for proxy in self._all():
            for name, count in proxy.statistics().items():
                totals[name] = totals.get(name, 0) + count
        return totals


def _address(node_id: str, index: int) -> str:
    """Return a node's advertised address. It cannot be dialed directly, which forces connections through a proxy."""
    return f"{node_id}.place{index}.invalid:1"
