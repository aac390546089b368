"""Code shared by the TCP and in-memory transports.

A transport keeps one *link* (an outbound connection) per remote peer. The link keeps reconnecting for as long as that
peer has an address.
"""

import abc
import random
from collections.abc import Mapping
from typing import Final

import trio

from replikv.errors import InternalError
from replikv.process.logs import get_logger
from replikv.settings import Settings
from replikv.transport.base import Hello, Receiver, Transport
from replikv.transport.refusals import UNAUTHENTICATED, Refusal, Refused
from replikv.transport.wire import DeclinedError, PeerConnectionError, RefusedError, UnauthenticatedError

__all__ = ["NON_MEMBER_CALLS_MAX", "Backoff", "Link", "LinkedTransport", "admit_expected", "admit_non_member"]

NON_MEMBER_CALLS_MAX: Final = 16
"""The maximum number of concurrent calls from processes that are not necessarily members. These calls are join
requests. Membership changes are applied one at a time, so a higher limit would only leave more calls waiting.
Connections from members have separate limits."""

RARE_DIAL_DELAY_MAX_S: Final = 60.0
"""The maximum reconnect delay when long backoff is enabled for a peer (see :meth:`Transport.dial_rarely`). The delay is
half the time since the peer was last seen, capped at this value."""

JITTER: Final = 0.5
"""The maximum fraction by which each delay is randomly shortened, so that peers that were disconnected together do not
all redial at the same moment."""


class Backoff:
    """Capped exponential backoff with jitter, for the delays between dials."""

    def __init__(self, settings: Settings, rng: random.Random) -> None:
        self._first_s = min(settings.reconnect_delay_s, settings.reconnect_delay_max_s)
        self._max_s = settings.reconnect_delay_max_s
        self._next_s = self._first_s
        self._random = rng

    def next_delay_s(self) -> float:
        """Return the next delay, in seconds."""
        delay_s, self._next_s = self._next_s, min(2 * self._next_s, self._max_s)
        return self.jittered(delay_s)

    def longest_s(self) -> float:
        """Return the maximum delay, which is used after a refusal."""
        return self.jittered(self._max_s)

    def reset(self) -> None:
        """Reset the backoff to its initial delay."""
        self._next_s = self._first_s

    def jittered(self, delay_s: float) -> float:
        """Return the delay shortened by a random fraction."""
        return delay_s * (1 - JITTER * self._random.random())


def admit_expected(receiver: Receiver, node_id: str, address: str, hello: Hello) -> str | None:
    """Return a reason to reject a dialed peer, or None if it has the expected node id and the receiver admits it."""
    if hello.node_id != node_id:
        return Refusal(Refused.ADDRESS, f"{address} was dialed as {node_id} but is {hello.node_id}").to_wire()
    return receiver.admit(hello)


def admit_non_member(served: int) -> str | None:
    """Return a reason to reject a call from a non-member, or None to accept it.

    ``served`` is the number of such calls that are already in progress.
    """
    if served >= NON_MEMBER_CALLS_MAX:
        text = f"{served} non-members are already being served: try again later, or try another member"
        return Refusal(Refused.OTHER, text).to_wire()
    return None


class Link(abc.ABC):
    """The outbound connection to one peer. Frames from that peer arrive on a separate connection, which it opens.

    The link's task calls ``receiver.connected`` and ``receiver.disconnected`` in strict alternation.
    """

    def __init__(self, node_id: str, receiver: Receiver, settings: Settings, rng: random.Random) -> None:
        self.node_id = node_id
        self.connected = False
        self.sent_frames = 0
        self.dropped_frames = 0
        self.received_frames = 0
        self.rejection = ""
        """The reason we rejected the peer when we last dialed it. Empty if we admitted it or got no response."""
        self.rarely = False
        """Whether a long reconnect backoff is allowed. See :meth:`Transport.dial_rarely`."""
        self._seen_at = trio.current_time()
        """When the peer was last seen, meaning that we were connected to it, it dialed us, or its address was set."""
        self._last_error = ""
        """The reason why the last attempt failed, kept so that the same error is logged only once."""
        self._receiver = receiver
        self._settings = settings
        self._backoff = Backoff(settings, rng)
        self._address: str | None = None
        self._up_since: float | None = None
        """The time of the ``receiver.connected`` call, or None while disconnected."""
        self._attempt = trio.CancelScope()
        """The cancel scope around the current dial, connection and backoff. It is cancelled when the address changes.
        """
        self._delay_scope = trio.CancelScope()
        """The cancel scope around the current or most recent backoff delay."""
        self._log = get_logger("transport", node=receiver.hello().node_id)

    @property
    def address(self) -> str | None:
        """The address at which the peer is dialed, or None once the peer has been removed."""
        return self._address

    def redirect(self, address: str | None) -> None:
        """Drop the connection and the queue, and dial this address from now on. Passing None stops the link."""
        if address == self._address:
            return
        self._address = address
        self._seen_at = trio.current_time()
        self._backoff.reset()
        self._drop()
        self._attempt.cancel()

    def dial_now(self) -> None:
        """Skip the current reconnect delay and reset the backoff."""
        self._seen_at = trio.current_time()
        self._delay_scope.cancel()

    def send(self, frame: bytes) -> bool:
        """Queue a frame. Return False if it was dropped."""
        if len(frame) > self._settings.frame_bytes_max:
            raise InternalError(
                f"a frame of {len(frame)} bytes for {self.node_id} exceeds frame_bytes_max"
                f" ({self._settings.frame_bytes_max}): the sender must split it"
            )
        if self.connected and self._enqueue(frame):
            self.sent_frames += 1
            return True
        self.dropped_frames += 1
        return False

    async def run(self) -> None:
        """Maintain the connection, redialing whenever it is lost, until the address is set to None."""
        while (address := self._address) is not None:
            self._attempt = trio.CancelScope()
            with self._attempt:
                delay_s = await self._attempt_once(address)
                if self.rarely:
                    away_s = trio.current_time() - self._seen_at
                    delay_s = max(delay_s, self._backoff.jittered(min(away_s / 2, RARE_DIAL_DELAY_MAX_S)))
                self._delay_scope = trio.CancelScope()
                with self._delay_scope:
                    await trio.sleep(delay_s)
                if self._delay_scope.cancelled_caught:
                    self._backoff.reset()

    @property
    @abc.abstractmethod
    def queued_bytes(self) -> int:
        """The number of bytes queued for the peer."""

    @abc.abstractmethod
    def _enqueue(self, frame: bytes) -> bool:
        """Queue a frame on the connection. Return False if the queue is full."""

    @abc.abstractmethod
    def _discard(self) -> int:
        """Drop all queued frames and return how many were dropped."""

    @abc.abstractmethod
    async def _connect_and_hold(self, address: str) -> None:
        """Dial, call ``_up`` once admitted, and wait until the connection closes. Raises PeerConnectionError."""

    def _up(self) -> None:
        self.connected = True
        self.rejection = self._last_error = ""
        self._up_since = trio.current_time()
        self._log.debug("connected to peer", peer=self.node_id, address=self._address)
        self._receiver.connected(self.node_id)

    def _drop(self) -> None:
        self.connected = False
        self.dropped_frames += self._discard()

    async def _attempt_once(self, address: str) -> float:
        """Dial and hold the connection until it closes. Return the delay before the next dial, in seconds."""
        error, held_s = "the connection was closed", 0.0
        refused: str | None = None
        declined: str | None = None
        try:
            await self._connect_and_hold(address)
        except PeerConnectionError as exc:
            error = str(exc)
            if isinstance(exc, RefusedError):
                refused = exc.reason
            elif isinstance(exc, DeclinedError):
                declined = exc.reason
            elif isinstance(exc, UnauthenticatedError):  # receivers must not mistake this for an authenticated refusal
                refused = f"{UNAUTHENTICATED}: {Refusal(exc.code, error).to_wire()}"
        finally:
            was_up = self._up_since is not None
            held_s = self._down()
        self.rejection = declined or ""
        if refused is not None:
            self._receiver.refused(self.node_id, refused)  # the receiver logs the refusal
        elif error != self._last_error:
            self._log.info("not connected to peer", peer=self.node_id, address=address, reason=error)
        self._last_error = error
        if refused is not None or declined is not None:
            return self._backoff.longest_s()
        # Reset the backoff only after a long-lived connection. Otherwise, we would redial in a tight loop if a peer
        # accepted each connection and closed it immediately.
        if held_s > self._settings.reconnect_delay_max_s:
            self._backoff.reset()
        if held_s > self._settings.reconnect_delay_s:
            return 0.0  # redialing shows whether the process exited or only this connection was lost
        if not was_up:
            self._receiver.unreachable(self.node_id)
        return self._backoff.next_delay_s()

    def _down(self) -> float:
        """Clean up after an attempt, and return how long the link was connected, in seconds."""
        self._drop()
        if self._up_since is None:
            return 0.0
        self._seen_at = trio.current_time()
        held_s = self._seen_at - self._up_since
        self._up_since = None
        self._receiver.disconnected(self.node_id)
        return held_s


class LinkedTransport(Transport):
    """A transport that keeps one link for each peer."""

    def __init__(self) -> None:
        self._addresses: dict[str, str] = {}
        """Maps each peer's node id to its address, whether or not ``run`` is active."""
        self._links: dict[str, Link] = {}
        """The active links. A link is added before its task starts, and removed when its task exits."""
        self._nursery: trio.Nursery | None = None
        """The nursery for all of the transport's tasks, or None before and after ``run``."""

    def set_peer(self, node_id: str, address: str | None) -> None:
        """Implement :meth:`Transport.set_peer`. This is idempotent, and may be called before ``run``."""
        if address is not None:
            self.check_address(address)
            self._addresses[node_id] = address
        else:
            self._addresses.pop(node_id, None)
            self._hang_up(node_id)
        link = self._links.get(node_id)
        if link is not None:
            link.redirect(address)
        elif address is not None and self._nursery is not None:
            self._start_link(node_id, address)

    def send(self, node_id: str, frame: bytes) -> bool:
        """Implement :meth:`Transport.send`."""
        link = self._links.get(node_id)
        return link is not None and link.send(frame)

    def dial_rarely(self, node_id: str, rarely: bool) -> None:
        """Implement :meth:`Transport.dial_rarely`."""
        link = self._links.get(node_id)
        if link is not None and link.rarely != rarely:
            link.rarely = rarely
            if not rarely:
                link.dial_now()

    def is_connected(self, node_id: str) -> bool:
        """Implement :meth:`Transport.is_connected`. This takes constant time."""
        link = self._links.get(node_id)
        return link is not None and link.connected

    def statistics(self) -> Mapping[str, Mapping[str, int]]:
        """Implement :meth:`Transport.statistics`."""
        return {
            node_id: {
                "connected": int(link.connected),
                "queued_bytes": link.queued_bytes,
                "sent_frames": link.sent_frames,
                "dropped_frames": link.dropped_frames,
                "received_frames": link.received_frames,
            }
            for node_id, link in self._links.items()
            if link.address is not None
        }

    def objections(self) -> Mapping[str, str]:
        """Implement :meth:`Transport.objections`."""
        return {node_id: link.rejection for node_id, link in self._links.items() if link.rejection and link.address}

    def _start_links(self) -> None:
        for node_id, address in self._addresses.items():
            self._start_link(node_id, address)

    def _start_link(self, node_id: str, address: str) -> None:
        assert self._nursery is not None
        link = self._links[node_id] = self._make_link(node_id)
        link.redirect(address)
        self._nursery.start_soon(self._run_link, link)

    @trio.lowlevel.enable_ki_protection
    async def _run_link(self, link: Link) -> None:
        try:
            await link.run()
        finally:
            del self._links[link.node_id]

    def _admitted(self, node_id: str) -> None:
        """Dial a peer as soon as it connects to us, so that a peer that has restarted gets our frames without delay."""
        link = self._links.get(node_id)
        if link is not None:
            link.dial_now()

    def _count_received(self, node_id: str, frames: int) -> None:
        link = self._links.get(node_id)
        if link is not None:
            link.received_frames += frames

    @abc.abstractmethod
    def _hang_up(self, node_id: str) -> None:
        """Close all inbound connections from the peer, except those opened with :meth:`Transport.call`.

        Those connections stay open because they do not depend on membership.
        """

    @abc.abstractmethod
    def _make_link(self, node_id: str) -> Link:
        """Create a link that does not have an address yet."""
