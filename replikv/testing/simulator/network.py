"""Connections between simulated hosts, with fault injection.

Connections are ordered and reliable, like TCP. During a partition their frames are held back, and after a period of
silence the connection breaks. When a process is killed, its OS immediately closes its connections and refuses new ones.
A host without power does not respond at all.

Links between peers are deliberately less reliable than TCP: their frames can be lost, duplicated or reordered while the
connection stays open.
"""

import collections
import functools
from collections.abc import Callable, Collection, Iterable
from typing import Final

import trio

from replikv.testing.simulator.base_process import BaseProcess
from replikv.testing.simulator.world import BaseHost, World
from replikv.transport.base import Channel
from replikv.transport.wire import PeerConnectionError

__all__ = ["Endpoint", "Network", "between"]

_RESEND_S: Final = 0.25
_WINDOW_FRAMES: Final = 16


def between(some: Iterable[BaseHost], others: Collection[BaseHost]) -> list[tuple[str, str]]:
    """Return the links between two groups of hosts. Each link is listed twice in a row, once per direction."""
    pairs = [(one.name, other.name) for one in some for other in others if one is not other]
    return [link for one, other in pairs for link in ((one, other), (other, one))]


class Network:
    """The network that connects the simulated hosts. Addresses have the form ``host:port``."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.hosts: dict[str, BaseHost] = {}
        """Maps each hostname to the host that currently owns it."""
        self.names: dict[str, Callable[[], list[str]]] = {}
        """The simulated DNS, which maps a service address to a function that returns the addresses behind it."""
        self.dns_down_until = 0.0
        """The time until which DNS lookups return no results."""
        self.listeners: dict[str, tuple[BaseProcess, Callable[[Endpoint], None]]] = {}
        self.cut: collections.Counter[tuple[str, str]] = collections.Counter()
        """Maps (sending host, receiving host) to the number of active partitions that block this link."""
        self._cuts: dict[object, Collection[tuple[str, str]]] = {}
        self._rejected_until: dict[tuple[str, str], float] = {}
        self.endpoints: dict[Endpoint, None] = {}
        """The open connection endpoints, oldest first."""
        self.random_of = functools.cache(world.random)
        world.after(_RESEND_S, self._resend)

    def partition(self, links: Collection[tuple[str, str]], seconds: float, label: str) -> Callable[[], None]:
        """Block ``links`` for ``seconds``, and return a function that heals this partition early."""
        key = object()
        self._cuts[key] = links
        self.cut.update(links)
        self.world.log(f"network {label}: cut {' '.join('>'.join(link) for link in sorted(links))} for {seconds:.3f} s")
        self.world.after(seconds, self._end_partition, key)
        return functools.partial(self._end_partition, key)

    def reject(self, links: Collection[tuple[str, str]], seconds: float) -> None:
        """Reset connections on ``links`` and refuse new ones, like a firewall, so each side seems dead to the other."""
        self.world.log(f"network rejects {' '.join('>'.join(link) for link in sorted(links))} for {seconds:.3f} s")
        for link in links:
            self._rejected_until[link] = max(self._rejected_until.get(link, 0.0), self.world.now + seconds)
        for end in [end for end in self.endpoints if end._route in links]:
            end.reset()

    def heal(self) -> None:
        """Heal all partitions, and stop rejecting connections."""
        self.cut.clear()
        self._cuts.clear()
        self._rejected_until.clear()

    def _end_partition(self, key: object) -> None:
        self.cut -= collections.Counter(self._cuts.pop(key, ()))

    def is_reachable(self, one: BaseHost, other: BaseHost) -> bool:
        """Return whether packets can pass between two hosts in both directions."""
        return one.on and other.on and (one.name, other.name) not in self.cut and (other.name, one.name) not in self.cut

    def close_all(self, process: BaseProcess) -> None:
        """Close all connections of a process that has exited."""
        for end in [end for end in self.endpoints if end.process is process]:
            end.close()

    async def connect(self, process: BaseProcess, address: str) -> Endpoint:
        """Connect to a listener, waiting while its host is unreachable. Raises PeerConnectionError if refused."""
        while True:
            await trio.sleep(2 * self.world.options.delay_s)
            host = self.hosts.get(address.partition(":")[0])
            if host is not None and self.is_reachable(process.host, host) and not process.exited:
                break
            await trio.sleep(2 * _RESEND_S)
        rejected = self.world.now < self._rejected_until.get((process.host.name, host.name), 0.0)
        if rejected or address not in self.listeners or self.listeners[address][0].exited:
            raise PeerConnectionError(f"{address} refuses the connection")
        target, accept = self.listeners[address]
        near, far = Endpoint(self, process, target), Endpoint(self, target, process)
        near.other, far.other = far, near
        near.post(accept, far)
        return near

    def _resend(self) -> None:
        for end in list(self.endpoints):
            end.probe()
        self.world.after(_RESEND_S, self._resend)


class Endpoint(Channel):
    """One end of a connection."""

    other: Endpoint

    def __init__(self, network: Network, process: BaseProcess, far: BaseProcess) -> None:
        self.process = process
        self.open = True
        self._network = network
        self._world = process.world
        self._route = process.host.name, far.host.name
        self._random = random = network.random_of(f"from {process.name} to {far.name}")
        self._late = min(process.world.options.late * random.choice((0.0, 0.0, 1.0, 3.0)), 0.9)
        self._keepalive_timeout_s = random.choice((1.0, 5.0, 5.0))
        self._last_contact_at = self._last_arrival = process.world.now
        # Callbacks in transit to the remote process, with their arrival times.
        self._sent: collections.deque[tuple[float, Callable[..., object], tuple[object, ...]]] = collections.deque()
        self._inbox: collections.deque[bytes] = collections.deque()
        self._unread = 0
        self._close_error: type[Exception] | None = None
        self._waiting = trio.lowlevel.ParkingLot()
        self.on_frame: Callable[[bytes], None] = lambda _: None
        """The callback for frames that were sent with ``send_unreliable``."""
        network.endpoints[self] = None

    async def send(self, frame: bytes) -> None:
        """See :meth:`Channel.send`."""
        await trio.lowlevel.checkpoint()
        while self._unread >= _WINDOW_FRAMES and self._close_error is None:
            await self._waiting.park()
        if self._close_error is not None:
            raise trio.BrokenResourceError if self._close_error is trio.EndOfChannel else self._close_error
        if not self._world.faults_ended and self._random.random() < self._world.options.loss / 2:
            if self._random.random() < 0.5:  # the frames sent earlier still arrive
                self.post(self.other._end, trio.BrokenResourceError)
            else:
                self._world.after(self._random.random() * 2 * self._world.options.delay_s, self.reset)
        self._unread += 1
        self.post(self.other._arrive, frame)

    async def receive(self) -> bytes:
        """See :meth:`Channel.receive`."""
        if self._inbox or self._close_error:
            await trio.lowlevel.checkpoint()
        while not self._inbox:
            if self._close_error is not None:
                raise self._close_error
            await self._waiting.park()
        if self.other._unread >= _WINDOW_FRAMES:
            self.post(self.other._waiting.unpark_all)
        self.other._unread -= 1
        return self._inbox.popleft()

    async def aclose(self) -> None:
        """See :meth:`Channel.aclose`."""
        self.close()

    def close(self, error: type[Exception] = trio.ClosedResourceError) -> None:
        """Close this endpoint from its own process. The remote side sees EOF after the frames already sent."""
        if self.open and self.process.host.on:
            self._post(self.other._end, (trio.EndOfChannel,))
        self._inbox.clear()
        self._close_error = None
        self._end(error)

    def reset(self) -> None:
        """Break the connection at both ends, as a network failure would."""
        for end in (self, self.other):
            end._break()

    def post(self, step: Callable[..., object], *arguments: object) -> None:
        """Deliver a callback to the remote process, reliably and in order."""
        if self.open and not self.process.exited:
            self._post(step, arguments)

    def send_unreliable(self, frame: bytes) -> bool:
        """Send a link frame, and return whether it was accepted. An accepted frame may still be lost."""
        world, random = self._world, self._random.random
        options, counts, faulty = world.options, world.counts, not world.faults_ended
        if self.process.exited or not self.open:
            return True
        counts["frames"] += 1
        if self._route in self._network.cut:
            counts["frames cut off"] += 1
            return True
        if faulty and random() < options.loss:
            accepted = random() < 0.8  # otherwise, simulate a full outbox
            counts["frames lost" if accepted else "frames not taken"] += 1
            return accepted
        at = world.now + options.delay_s + options.jitter_s * random()
        if faulty and random() < self._late:
            at += 2 * random()
            counts["frames late"] += 1
        elif not (faulty and options.reorder):
            at = self._last_arrival = max(at, self._last_arrival)
        world.at(at, self.other.process.do, self.other.on_frame, frame)
        if faulty and random() < options.duplication:
            counts["frames repeated"] += 1
            world.at(
                at + random() * self._random.choice((0.01, 1.0)), self.other.process.do, self.other.on_frame, frame
            )
        return True

    def probe(self) -> None:
        """Deliver any frames that a partition held back, and detect a dead connection."""
        if self._network.is_reachable(self.process.host, self.other.process.host):
            self._last_contact_at = self._world.now
            self.other._deliver()
            if not self.other.open and not self.other._sent:
                self._break()
        elif self._world.now > self._last_contact_at + self._keepalive_timeout_s or self.other.process.host.superseded:
            self._break()

    def _post(self, step: Callable[..., object], arguments: tuple[object, ...]) -> None:
        world = self._world
        at = world.now + world.options.delay_s + world.options.jitter_s * self._random.random()
        self._last_arrival = max(at, self._last_arrival)
        self._sent.append((self._last_arrival, step, arguments))
        world.at(self._last_arrival, self._deliver)

    def _deliver(self) -> None:
        if self._route in self._network.cut:
            if not self.process.host.on:
                self._sent.clear()
            return
        while self._sent and self._sent[0][0] <= self._world.now:
            _, step, arguments = self._sent.popleft()
            self.other.process.do(step, *arguments)

    def _arrive(self, frame: bytes) -> None:
        if self._close_error is None:
            self._inbox.append(frame)
            self._waiting.unpark_all()

    def _break(self) -> None:
        self._sent.clear()
        self.open = False
        self._network.endpoints.pop(self, None)
        self.process.do(self._end, trio.BrokenResourceError)

    def _end(self, error: type[Exception]) -> None:
        self.open = False
        self._network.endpoints.pop(self, None)
        self._close_error = self._close_error or error
        self._waiting.unpark_all()
