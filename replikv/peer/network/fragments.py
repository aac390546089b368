"""Splits messages that exceed the receiver's frame size into fragments, and reassembles them.

On a single connection, frames arrive in order or not at all. A receiver therefore keeps one incomplete message per
sender, and drops it as soon as a fragment is missing. Raft retransmits lost messages.
"""

import dataclasses
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from replikv.peer.network.protocol import FRAGMENT_HEADER_BYTES, Fragment, MalformedFrameError, encode_fragment
from replikv.peer.network.sizes import SMALLEST_FRAME_BYTES, SizeLimits
from replikv.settings import Settings
from replikv.transport.base import Transport

__all__ = ["FragmentReceiver", "FragmentSender"]

FRAGMENT_BYTES_MAX: Final = 1 << 20
"""The maximum fragment size, even if larger frames are allowed, so that other messages are not held up for long."""


class FragmentSender:
    """Sends messages of any size, fragmenting them to fit the receiver's frame size limit."""

    def __init__(self, transport: Transport, settings: Settings, sizes: SizeLimits) -> None:
        self._transport = transport
        self._local_bytes_max = settings.frame_bytes_max
        self._sizes = sizes
        self._number = 0

    def send(self, node_id: str, message: bytes) -> bool:
        """Send like :meth:`Transport.send`. Return False if any fragment is dropped, which loses the whole message."""
        if len(message) <= SMALLEST_FRAME_BYTES:
            return self._transport.send(node_id, message)
        bytes_max = min(self._sizes.frame_bytes_of(node_id), self._local_bytes_max)
        if len(message) <= bytes_max:
            return self._transport.send(node_id, message)
        self._number += 1
        step = min(bytes_max, FRAGMENT_BYTES_MAX) - FRAGMENT_HEADER_BYTES
        return all(
            self._transport.send(
                node_id, encode_fragment(Fragment(self._number, len(message), offset, message[offset : offset + step]))
            )
            for offset in range(0, len(message), step)
        )


@dataclass(slots=True)
class _PartialMessage:
    """A message whose fragments have not all arrived yet."""

    number: int
    size: int
    since_ticks: int
    data: bytearray = dataclasses.field(default_factory=bytearray)


class FragmentReceiver:
    """Reassembles messages from their fragments."""

    def __init__(self, bytes_max: Callable[[str], int]) -> None:
        self._bytes_max = bytes_max
        # Maps each sender's node id to its incomplete message.
        self._partial: dict[str, _PartialMessage] = {}

    def add(self, sender: str, fragment: Fragment, ticks: int) -> bytes | None:
        """Add a fragment, and return the message once it is complete. Raise MalformedFrameError if it is too large."""
        if fragment.offset == 0:
            if fragment.size > self._bytes_max(sender):
                raise MalformedFrameError(
                    f"{sender} sent a message of {fragment.size:,} bytes, but its limit is {self._bytes_max(sender):,}"
                )
            self._partial[sender] = _PartialMessage(fragment.number, fragment.size, ticks)
        message = self._partial.get(sender)
        if message is None or (message.number, message.size) != (fragment.number, fragment.size):
            return None
        if fragment.offset != len(message.data):
            if fragment.offset > len(message.data):
                del self._partial[sender]  # a fragment is missing
            return None
        message.data += fragment.data
        message.since_ticks = ticks
        if len(message.data) < message.size:
            return None
        del self._partial[sender]
        return bytes(message.data)

    def expire(self, before_ticks: int) -> None:
        """Drop incomplete messages whose last fragment arrived before ``before_ticks``.

        Their senders have given up or stopped.
        """
        for sender in [sender for sender, one in self._partial.items() if one.since_ticks < before_ticks]:
            del self._partial[sender]
