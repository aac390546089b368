"""The limits on what clients can make the gateway hold: connections, memory and time. All transports share them.

A connection starts as a *guest*. It becomes *trusted* when it logs in or presents a token, or with its first request if
the gateway has no users. Guests and trusted connections are counted separately, so guests never displace users.

Each connection has a small memory allowance of its own, which is enough to log in and make ordinary calls. Only trusted
connections can go beyond it, by drawing on a shared pool. Each call records what it holds in an :class:`Account`.

Large responses wait when memory runs short, and a watch whose events do not fit catches up later from the history. One
oversized response falls outside the budget, as does the state of each watch, which ``Settings.watches_max`` bounds.

At the connection limit, a new guest displaces an old guest, and a newly trusted connection displaces the trusted
connection that has been idle longest. If none is idle, the new connection is closed.

Besides the timeouts below, an HTTP/1.1 client has 120 s to start its next request and 10 s to finish its headers. An
HTTP/2 client has 20 s to answer the ping that follows 60 s of silence. A slow request fails with DEADLINE_EXCEEDED, and
the other timeouts close the stream or connection. On a trusted connection, watches, keep-alive streams, lock waits and
idle HTTP/2 channels never time out.
"""

import contextlib
import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Final

import trio

from replikv.etcd.time_slices import TimeSlice
from replikv.process.logs import get_logger

__all__ = ["READ_BYTES_MIN", "READ_TIMEOUT_S", "Account", "Client", "Limits", "NoRoomError"]

TRUSTED_MAX: Final = 256
GUESTS_MAX: Final = 256

MEMORY_BYTES_MAX: Final = 256 * 1024 * 1024
"""The limit on the memory held for all clients together."""

CONNECTION_BYTES: Final = 96 * 1024
"""An estimate of a connection's fixed overhead: its tasks, protocol state and read buffers."""

ALLOWANCE_BYTES: Final = 96 * 1024
"""The memory that a connection can always use for its calls, whatever other clients are holding."""

POOL_BYTES: Final = MEMORY_BYTES_MAX - (TRUSTED_MAX + GUESTS_MAX) * (CONNECTION_BYTES + ALLOWANCE_BYTES)
"""The memory that is left for trusted connections to share."""

CALL_BYTES: Final = 12 * 1024
HEADER_BYTES: Final = 160
"""Estimates of the overhead of a call, which is mostly its tasks, and of each of its headers."""

SMALL_BYTES: Final = 2 * 1024
"""The part of ``CALL_BYTES`` that is set aside for messages.

A call that has started can therefore always renew a lease or acknowledge a write.
"""

OVERSIZED_BYTES: Final = 64 * 1024 * 1024
"""The size above which a response is held outside the pool, so that a client can read a map larger than the pool.

Only one call at a time may do so.
"""

ROOM_TIMEOUT_S: Final = 5.0
ROOM_POLL_S: Final = 0.01
"""How long a large response waits for earlier ones to be read before it is refused, and how often it checks."""

GUEST_TIMEOUT_S: Final = 9.0
"""How long a guest may stay connected without starting or finishing a call.

This is just under a common polling interval, so that a health check does not race with the closing of its connection.
"""

GRACE_S: Final = 1.0
"""How long a client may keep the gateway waiting before its connection can be closed to make room for another."""

REQUEST_TIMEOUT_S: Final = 60.0
"""The timeout for receiving one whole request message."""

READ_TIMEOUT_S: Final = 120.0
READ_BYTES_MIN: Final = 256 * 1024
"""A client must read this much of a pending response, or all of it, within each timeout."""


class NoRoomError(Exception):
    """Raised when a request or response does not fit in the memory that is available to its client."""


class Limits:
    """A server's connections and the memory that they hold.

    ``has_token`` returns whether a request's headers carry a token that was issued to a user. It is None if the server
    has no users.
    """

    def __init__(
        self, time_slice: TimeSlice | None = None, has_token: Callable[[Mapping[str, str]], bool] | None = None
    ) -> None:
        self.time_slice = time_slice or TimeSlice()
        self.guest_time_slice = self.time_slice.second_queue()
        """Guests get every other time slice, so that neither they nor busy users can starve the other group."""
        self.has_token = has_token
        self.held_bytes = 0
        """The sum over all connections. Once it reaches ``POOL_BYTES``, each is confined to its allowance."""
        self.oversized: Account | None = None
        """The call that is holding a response outside the pool, if any."""
        self.drafting = trio.Semaphore(1)
        """Held by the one call that may build a large response while more than half of the pool is in use."""
        self.drained_at = -math.inf
        """The last time that the gateway finished building or sending a large response."""
        self.guests: dict[Client, None] = {}
        """The guests, oldest first."""
        self.trusted: set[Client] = set()
        self.log = get_logger("etcd")

    async def wait_for_room(self) -> None:
        """Wait until a new connection can be accepted without displacing a guest that has only just arrived.

        Clients that reconnect in a loop then queue in the kernel's backlog, instead of displacing a user who is in the
        middle of logging in.
        """
        if len(self.guests) >= GUESTS_MAX:
            await trio.sleep_until(self._next_guest_to_go().connected_at + GRACE_S)

    @contextlib.contextmanager
    def connected(self, address: str) -> Iterator[Client]:
        """Register a new connection as a guest. The ``with`` block is cancelled if it times out or is displaced."""
        if len(self.guests) >= GUESTS_MAX:
            self._displace(self._next_guest_to_go(), "too many connections have not logged in")
        client = Client(self, address)
        self.guests[client] = None
        try:
            with client.scope:
                yield client
        finally:
            self._forget(client)
            client.charge(-client.held_bytes)

    def promote(self, client: Client) -> bool:
        """Count a guest as trusted and return True, or close its connection if all trusted connections are busy."""
        if client not in self.guests:  # it has been displaced
            return False
        if len(self.trusted) >= TRUSTED_MAX:
            idlest = min(self.trusted, key=Client.unused_since)
            if idlest.unused_since() > trio.current_time():
                self.log.warning("connection refused: too many clients", connections=len(self.trusted))
                self._close(client)
                return False
            self._displace(idlest, "too many connections, and this one was idle or stalled")
        del self.guests[client]
        self.trusted.add(client)
        return True

    def _next_guest_to_go(self) -> Client:
        """Return the oldest guest from the host that has the most."""
        [(host, _)] = Counter(guest.host for guest in self.guests).most_common(1)
        return next(guest for guest in self.guests if guest.host == host)

    def _displace(self, client: Client, reason: str) -> None:
        self.log.warning("connection closed", client=client.host, reason=reason)
        self._close(client)

    def _close(self, client: Client) -> None:
        self._forget(client)
        client.is_displaced = True
        client.scope.cancel()

    def _forget(self, client: Client) -> None:
        self.guests.pop(client, None)
        self.trusted.discard(client)


class Client:
    """One connection's standing, and the memory that it holds."""

    def __init__(self, limits: Limits, address: str) -> None:
        self.limits = limits
        self.address = address
        """The client's ``host:port``, or an empty string if it is unknown."""
        self.host = address.rpartition(":")[0]
        self.is_trusted = False
        self.is_displaced = False
        """Whether the connection has lost its slot, and must close without waiting for the client."""
        self.time_slice = limits.guest_time_slice
        self.held_bytes = 0
        self.connected_at = self._last_call_at = trio.current_time()
        self.scope = trio.CancelScope(deadline=self.connected_at + GUEST_TIMEOUT_S)
        self._accounts: set[Account] = set()

    def trust(self) -> None:
        """Record that the connection belongs to a user."""
        if not self.is_trusted and self.limits.promote(self):
            self.is_trusted = True
            self.time_slice = self.limits.time_slice
            self.scope.deadline = math.inf

    def finish_handshake(self) -> None:
        """Record that an HTTP/2 connection is ready. If there is no login to wait for, it may stay open unused."""
        if self.limits.has_token is None:
            self.scope.deadline = math.inf

    def fits(self, size: int) -> bool:
        """Return whether the connection may hold ``size`` more bytes."""
        return self.held_bytes + size <= ALLOWANCE_BYTES or (
            self.is_trusted and self.limits.held_bytes + size <= POOL_BYTES
        )

    def charge(self, size: int) -> None:
        """Count bytes as held, whether or not they fit. A negative size releases them."""
        self.held_bytes += size
        self.limits.held_bytes += size

    def begin_call(self, headers: Mapping[str, str]) -> Account | None:
        """Open an account for a new call, or return None if the call must be refused."""
        if not self.is_trusted:
            if self.limits.has_token is None or self.limits.has_token(headers):
                self.trust()
            elif not self._accounts:
                self.scope.deadline = trio.current_time() + GUEST_TIMEOUT_S
        size = CALL_BYTES + HEADER_BYTES * len(headers) + 2 * sum(map(len, headers)) + sum(map(len, headers.values()))
        if self.is_displaced or not self.fits(size):
            return None
        self.charge(size)
        account = Account(self, size)
        self._accounts.add(account)
        return account

    def end_call(self, account: Account) -> None:
        """Close a call's account, releasing everything that it still holds."""
        account.release(account.held_bytes)
        self.charge(-account.overhead_bytes)
        self._accounts.remove(account)
        self._last_call_at = trio.current_time()
        if not self.is_trusted:
            self.scope.deadline = self._last_call_at + GUEST_TIMEOUT_S

    def unused_since(self) -> float:
        """Return the time since which all of the connection's calls, if any, have been waiting for the client.

        The result is in the future if the connection is in use.
        """
        return max([self._last_call_at, *(account.unused_since() for account in self._accounts)])


class Account:
    """The memory that one call holds, and whether the call is waiting for its client.

    A request is held from its first byte until the handler is done with it, and a response until it has been sent. A
    response that is still being built is called a *draft*. A call has at most one at a time.
    """

    __slots__ = (
        "_draft_bytes",
        "_outside_bytes",
        "_receiving_since",
        "_room_deadline",
        "_sending_since",
        "_unheld_bytes",
        "client",
        "held_bytes",
        "idle_since",
        "overhead_bytes",
        "written_revision",
    )

    def __init__(self, client: Client, overhead_bytes: int) -> None:
        self.client = client
        self.overhead_bytes = overhead_bytes
        self.held_bytes = 0
        self.idle_since = trio.current_time()
        """The time since which the call has had nothing to do, or infinity.

        A call is idle until its first request arrives, and a watch stream is idle while it has no watches.
        """
        self.written_revision = 0
        """The revision at which the call last changed keys, if its response may be large."""
        self._draft_bytes = 0
        """The part of ``held_bytes`` that belongs to the draft."""
        self._unheld_bytes = 0
        """Growth of the draft that is still too small to hold."""
        self._room_deadline: float | None = None
        """When the draft stops waiting for room, or None if the call does not hold ``Limits.drafting``."""
        self._receiving_since = self._sending_since = math.inf
        self._outside_bytes = 0
        """The part of ``held_bytes`` that is held outside the pool."""

    def hold(self, size: int) -> None:
        """Count bytes as held. Raise NoRoomError if they do not fit."""
        if self.held_bytes + size > SMALL_BYTES and not self.client.fits(size):
            raise NoRoomError(self._refusal())
        self.held_bytes += size
        self.client.charge(size)

    def _refusal(self) -> str:
        if not self.client.is_trusted:
            return "replikv: too much data from a client that has not logged in; authenticate first"
        if self.written_revision:  # the client must not repeat the write
            return (
                f"replikv: the request changed keys at revision {self.written_revision}, but the gateway has no memory"
                " left for its response; read the keys again"
            )
        return "replikv: the gateway has no memory left for this call; retry later, or make fewer calls at once"

    def hold_response(self, size: int) -> None:
        """Like :meth:`hold`, but always allow a small response, and allow one oversized response at a time."""
        if size <= SMALL_BYTES:
            self.held_bytes += size
            self.client.charge(size)
        elif self._may_oversize(size):
            self.client.limits.oversized = self
            self._outside_bytes += size
            self.held_bytes += size
        else:
            self.hold(size)

    def _may_oversize(self, size: int) -> bool:
        is_free = self.client.limits.oversized in (None, self)
        return is_free and self.client.is_trusted and self.held_bytes + size > OVERSIZED_BYTES

    async def grow_draft(self, size: int) -> None:
        """Hold bytes that are about to be added to the draft. Raise NoRoomError if they do not fit.

        When memory is short, large drafts are completed one by one, as clients read the earlier ones. If they all grew
        at once, they would fill the pool before any of them could be sent.
        """
        self._unheld_bytes += size
        if self._unheld_bytes <= SMALL_BYTES:
            return
        size, self._unheld_bytes = self._unheld_bytes, 0
        is_large = self._draft_bytes + size > ALLOWANCE_BYTES
        if self.client.is_trusted and not (self.has_spare_room(size) if is_large else self.client.fits(size)):
            await self._wait_for_room(size)
        self.hold_response(size)
        self._draft_bytes += size

    async def _wait_for_room(self, size: int) -> None:
        """Wait for this call's turn, and then until ``size`` more bytes leave an eighth of the pool for other calls."""
        limits = self.client.limits
        if self._room_deadline is None:
            await limits.drafting.acquire()
            # If clients have stopped reading, the whole queue is refused after one timeout, not one for each call.
            self._room_deadline = limits.drained_at + ROOM_TIMEOUT_S
        while trio.current_time() < self._room_deadline:
            if limits.held_bytes + size <= POOL_BYTES * 7 // 8 or self._may_oversize(size):
                return
            await trio.sleep(ROOM_POLL_S)

    def move_to_draft(self, size: int, framing_bytes: int) -> None:
        """Make bytes that are already held part of the draft, and add their framing whether or not it fits."""
        self._draft_bytes += size + framing_bytes
        self.held_bytes += framing_bytes
        self.client.charge(framing_bytes)

    def finish_draft(self, size: int) -> None:
        """Replace the draft, if any, with a response of ``size`` bytes, which the caller must release."""
        if size > self._draft_bytes:
            self.hold_response(size - self._draft_bytes)
        else:
            self.release(self._draft_bytes - size)
        self._draft_bytes = self._unheld_bytes = 0
        if size > ALLOWANCE_BYTES:
            self.client.limits.drained_at = trio.current_time()

    def stop_drafting(self) -> None:
        """Release any unfinished draft, and let the next call build its response."""
        if self._draft_bytes:
            self.finish_draft(0)
        if self._room_deadline is not None:
            self._room_deadline = None
            self.client.limits.drafting.release()

    def has_spare_room(self, size: int) -> bool:
        """Return whether to hold data that could be read again later. Such data may fill only half of the pool."""
        return self.client.limits.held_bytes + size <= POOL_BYTES // 2 and self.client.fits(size)

    def release(self, size: int) -> None:
        """Release bytes that were held."""
        self.held_bytes -= size
        if self._outside_bytes:
            outside = min(size, self._outside_bytes)
            self._outside_bytes -= outside
            size -= outside
            if not self._outside_bytes:
                self.client.limits.oversized = None
        self.client.charge(-size)

    def begin_request(self) -> float:
        """Record that a request message is on its way, and return the deadline for all of it."""
        self._receiving_since = trio.current_time()
        return self._receiving_since + REQUEST_TIMEOUT_S

    def end_request(self) -> None:
        """Record that the request message is complete."""
        self._receiving_since = self.idle_since = math.inf

    def begin_response(self) -> None:
        """Record that the call is waiting for the client to read."""
        self._sending_since = trio.current_time()

    def end_response(self) -> None:
        """Record that the call has stopped waiting for the client to read."""
        self._sending_since = math.inf
        if self.held_bytes > ALLOWANCE_BYTES:
            self.client.limits.drained_at = trio.current_time()

    def unused_since(self) -> float:
        """Return the time since which the call has been idle or stalled. It is in the future if the call is neither."""
        return min(self.idle_since, self._receiving_since + GRACE_S, self._sending_since + GRACE_S)
