"""Splits messages that are larger than a frame of their receiver, and assembles them again.

On one connection, frames arrive in order or not at all. So a receiver keeps one incomplete message per sender, and
drops it as soon as a part is missing: consensus sends lost messages again.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Final

from replikv.peer.network.protocol import FRAGMENT_HEADER_BYTES, Fragment, MalformedFrameError, encode_fragment
from replikv.peer.network.sizes import SMALLEST_FRAME_BYTES, SizeLimits
from replikv.settings import Settings
from replikv.transport.base import Transport

__all__ = ["FragmentReceiver", "FragmentSender"]

FRAGMENT_BYTES_MAX: Final = 1 << 20
"""The largest part, also where frames may be larger: so that other messages do not wait long."""


class FragmentSender:
    """Sends messages of any size, in frames that their receivers take."""

    def __init__(self, transport: Transport, settings: Settings, sizes: SizeLimits) -> None:
        self._transport = transport
        self._local_bytes_max = settings.frame_bytes_max
        self._sizes = sizes
        self._number = 0

    def send(self, node_id: str, message: bytes) -> bool:
        """As :meth:`Transport.send`. False also when a part was dropped: the receiver then drops the whole message."""
        if len(message) <= SMALLEST_FRAME_BYTES:
            return self._transport.send(node_id, message)
        remote_bytes_max = self._sizes.frame_bytes_of(node_id)
        bytes_max = self._local_bytes_max if remote_bytes_max is None else min(remote_bytes_max, self._local_bytes_max)
        if len(message) <= bytes_max:
            return self._transport.send(node_id, message)
        if remote_bytes_max is None:
            return False  # this member does not know parts: the doctor names it
        self._number += 1
        step = min(bytes_max, FRAGMENT_BYTES_MAX) - FRAGMENT_HEADER_BYTES
        return all(
            self._transport.send(
                node_id, encode_fragment(Fragment(self._number, len(message), offset, message[offset : offset + step]))
            )
            for offset in range(0, len(message), step)
        )


@dataclasses.dataclass(slots=True)
class _PartialMessage:
    """A message of which some parts have arrived."""

    number: int
    size: int
    since_ticks: int
    data: bytearray = dataclasses.field(default_factory=bytearray)


class FragmentReceiver:
    """Assembles messages from their parts."""

    def __init__(self, bytes_max: Callable[[str], int]) -> None:
        self._bytes_max = bytes_max
        # Node id -> the incomplete message of that sender.
        self._partial: dict[str, _PartialMessage] = {}

    def add(self, sender: str, fragment: Fragment, ticks: int) -> bytes | None:
        """The whole message, if this is its last part. Raises MalformedFrameError."""
        if fragment.offset == 0:
            if fragment.size > self._bytes_max(sender):
                raise MalformedFrameError(
                    f"{sender} sends a message of {fragment.size:,} bytes, and may send {self._bytes_max(sender):,}"
                )
            self._partial[sender] = _PartialMessage(fragment.number, fragment.size, ticks)
        message = self._partial.get(sender)
        if message is None or (message.number, message.size) != (fragment.number, fragment.size):
            return None
        if fragment.offset != len(message.data):
            if fragment.offset > len(message.data):
                del self._partial[sender]  # a part is missing
            return None
        message.data += fragment.data
        message.since_ticks = ticks
        if len(message.data) < message.size:
            return None
        del self._partial[sender]
        return bytes(message.data)

    def expire(self, before_ticks: int) -> None:
        """Drop messages without a new part since that tick: their senders have given up, or have stopped."""
        for sender in [sender for sender, one in self._partial.items() if one.since_ticks < before_ticks]:
            del self._partial[sender]
