"""The common part of both transports: one link for each peer. It is dialed again as long as the peer has an address."""

from __future__ import annotations

import abc
import random
from collections.abc import Mapping
from typing import Final

import trio

from replikv.errors import InternalError
from replikv.process.logs import get_logger
from replikv.settings import Settings
from replikv.transport.base import Hello, Receiver, Transport
from replikv.transport.refusals import DIALED_AS
from replikv.transport.wire import DeclinedError, PeerConnectionError, RefusedError, UnauthenticatedError

__all__ = ["NON_MEMBER_CALLS_MAX", "Backoff", "Link", "LinkedTransport", "admit_expected", "admit_non_member"]

NON_MEMBER_CALLS_MAX: Final = 16
"""How many strangers, that is processes that may not be members, are served at the same time. They ask to join, and
changes of the membership run one by one, so more would only wait. Connections of members have separate limits.
"""

RARE_DIAL_DELAY_MAX_S: Final = 60.0
"""The longest pause for a peer that is dialed rarely. Below that, it is half of the time since the peer was lost."""

JITTER: Final = 0.5
"""Each pause is shortened by a random part of up to this share. So peers that lost their connections at the same time
do not dial at the same time."""


class Backoff:
    """The pauses between dials. They double up to a limit, and have jitter."""

    def __init__(self, settings: Settings, rng: random.Random) -> None:
        self._first_s = min(settings.reconnect_delay_s, settings.reconnect_delay_max_s)
        self._max_s = settings.reconnect_delay_max_s
        self._next_s = self._first_s
        self._random = rng

    def next_delay_s(self) -> float:
        """The next pause, in seconds."""
        delay_s, self._next_s = self._next_s, min(2 * self._next_s, self._max_s)
        return self.jittered(delay_s)

    def longest_s(self) -> float:
        """The longest pause, used after a refusal."""
        return self.jittered(self._max_s)

    def reset(self) -> None:
        """Start again with the shortest pause."""
        self._next_s = self._first_s

    def jittered(self, delay_s: float) -> float:
        """The pause, shortened by a random part."""
        return delay_s * (1 - JITTER * self._random.random())


def admit_expected(receiver: Receiver, node_id: str, address: str, hello: Hello) -> str | None:
    """The decision of a dialer: the other side must have the expected node id, and the receiver must admit it."""
    if hello.node_id != node_id:
        return f"{address} {DIALED_AS} {node_id} and is {hello.node_id}"
    return receiver.admit(hello)


def admit_non_member(served: int) -> str | None:
    """The decision on another stranger while ``served`` are being served."""
    if served >= NON_MEMBER_CALLS_MAX:
        return f"{served} strangers are being served already: try again later, or try another member"
    return None


class Link(abc.ABC):
    """The connection that carries our frames to one peer. The frames of that peer come over its own link to us.

    The task of the link calls ``receiver.connected`` and ``receiver.disconnected``, in turns.
    """

    def __init__(self, node_id: str, receiver: Receiver, settings: Settings, rng: random.Random) -> None:
        self.node_id = node_id
        self.connected = False
        self.sent_frames = 0
        self.dropped_frames = 0
        self.received_frames = 0
        self.rejection = ""
        """Why we rejected the peer that answered last. Empty if we admitted it, or if none answered."""
        self.rarely = False
        """As set by :meth:`Transport.dial_rarely`."""
        self._seen_at = trio.current_time()
        """When the peer was last connected, has dialed us, or has got its address."""
        self._last_error = ""
        """Why the last attempt has failed. Each cause is logged once."""
        self._receiver = receiver
        self._settings = settings
        self._backoff = Backoff(settings, rng)
        self._address: str | None = None
        self._up_since: float | None = None
        """When ``receiver.connected`` was called. None again after ``receiver.disconnected``."""
        self._attempt = trio.CancelScope()
        """Contains the current dial, connection and pause. Cancelled when the address changes."""
        self._delay_scope = trio.CancelScope()
        """Contains the current pause, or the last one."""
        self._log = get_logger("transport", node=receiver.hello().node_id)

    @property
    def address(self) -> str | None:
        """The address where the peer is dialed. None once it is no longer a peer."""
        return self._address

    def redirect(self, address: str | None) -> None:
        """Drop the connection and the queue, and dial this address from now on. None ends the link."""
        if address == self._address:
            return
        self._address = address
        self._seen_at = trio.current_time()
        self._backoff.reset()
        self._drop()
        self._attempt.cancel()

    def dial_now(self) -> None:
        """End a pause between two dials. The next pauses are short again."""
        self._seen_at = trio.current_time()
        self._delay_scope.cancel()

    def send(self, frame: bytes) -> bool:
        """Queue a frame. False if it was dropped."""
        if len(frame) > self._settings.frame_bytes_max:
            raise InternalError(
                f"a frame of {len(frame)} bytes for {self.node_id} is over frame_bytes_max"
                f" ({self._settings.frame_bytes_max}): the sender must split it"
            )
        if self.connected and self._enqueue(frame):
            self.sent_frames += 1
            return True
        self.dropped_frames += 1
        return False

    async def run(self) -> None:
        """Keep a connection, and dial again when it is lost. Returns when the address is None."""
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
        """The bytes that are queued for the peer."""

    @abc.abstractmethod
    def _enqueue(self, frame: bytes) -> bool:
        """Queue a frame for the connection. False if the queue is full."""

    @abc.abstractmethod
    def _discard(self) -> int:
        """Drop all queued frames, and return their number."""

    @abc.abstractmethod
    async def _connect_and_hold(self, address: str) -> None:
        """Dial, call ``_up`` once admitted, and return when the connection ends. Raises PeerConnectionError."""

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
        """Dial, and keep the connection until it ends. Returns the pause before the next dial, in seconds."""
        error, held_s = "the connection was closed", 0.0
        refused = declined = False
        try:
            await self._connect_and_hold(address)
        except PeerConnectionError as exc:
            error = str(exc)
            refused, declined = isinstance(exc, RefusedError | UnauthenticatedError), isinstance(exc, DeclinedError)
            if isinstance(exc, UnauthenticatedError):  # so that receivers do not take it for an authenticated refusal
                error = f"not authenticated: {exc}"
        finally:
            was_up = self._up_since is not None
            held_s = self._down()
        self.rejection = error if declined else ""
        if refused:
            self._receiver.refused(self.node_id, error)  # which logs it
        elif error != self._last_error:
            self._log.info("not connected to peer", peer=self.node_id, address=address, reason=error)
        self._last_error = error
        if refused or declined:
            return self._backoff.longest_s()
        # Only after a long connection: a peer that accepts and closes at once must not be dialed without pauses.
        if held_s > self._settings.reconnect_delay_max_s:
            self._backoff.reset()
        if held_s > self._settings.reconnect_delay_s:
            return 0.0  # the next dial shows whether the process has ended, or only this connection
        if not was_up and hasattr(self._receiver, "unreachable"):  # receivers of applications may be older than it
            self._receiver.unreachable(self.node_id)
        return self._backoff.next_delay_s()

    def _down(self) -> float:
        """Clean up after an attempt. Returns how long the link was connected, in seconds."""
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
        """The address of each peer. Also set while ``run`` does not run."""
        self._links: dict[str, Link] = {}
        """The links with a task. A link is added before its task starts, and removed when its task ends."""
        self._nursery: trio.Nursery | None = None
        """The nursery of all tasks. None before and after ``run``."""

    def set_peer(self, node_id: str, address: str | None) -> None:
        """As :meth:`Transport.set_peer`. May be called before ``run``. The same address again changes nothing."""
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
        """As :meth:`Transport.send`."""
        link = self._links.get(node_id)
        return link is not None and link.send(frame)

    def dial_rarely(self, node_id: str, rarely: bool) -> None:
        """As :meth:`Transport.dial_rarely`."""
        link = self._links.get(node_id)
        if link is not None and link.rarely != rarely:
            link.rarely = rarely
            if not rarely:
                link.dial_now()

    def is_connected(self, node_id: str) -> bool:
        """As :meth:`Transport.is_connected`. O(1)."""
        link = self._links.get(node_id)
        return link is not None and link.connected

    def statistics(self) -> Mapping[str, Mapping[str, int]]:
        """As :meth:`Transport.statistics`."""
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
        """As :meth:`Transport.objections`."""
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
        """The peer has dialed us, so it runs: dial it at once. Then a restarted peer also receives without delay."""
        link = self._links.get(node_id)
        if link is not None:
            link.dial_now()

    def _count_received(self, node_id: str, frames: int) -> None:
        link = self._links.get(node_id)
        if link is not None:
            link.received_frames += frames

    @abc.abstractmethod
    def _hang_up(self, node_id: str) -> None:
        """Close all connections that the peer has opened to us, except calls, which do not belong to a member."""

    @abc.abstractmethod
    def _make_link(self, node_id: str) -> Link:
        """Create a link, without an address yet."""
