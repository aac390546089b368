"""The frames and timeouts of the snapshot channel protocol (``docs/format.md``).

1. The sender sends the header. The receiver replies with the number of chunks that it already has, or refuses.
2. The sender sends the remaining chunks and an END frame. The receiver confirms the installation, or refuses.

The END frame contains the total chunk count and the digest of all chunks. The receiver verifies both before using the
snapshot, which detects a second sender that resumed an interrupted transfer with different chunks.

A process can be suspended while its connection stays open, and the remote peer must not wait forever. A sender that has
nothing to send for a while therefore sends KEEPALIVE frames.
"""

import dataclasses
import hashlib
import struct
from dataclasses import dataclass
from typing import Final

import trio

from replikv.transport.base import Channel

__all__ = [
    "ACCEPTED",
    "CHANNEL_ERRORS",
    "CHUNK",
    "END",
    "FRAGMENT",
    "IDLE_TIMEOUT_S",
    "KEEPALIVE",
    "KEEPALIVE_INTERVAL_S",
    "REFUSED",
    "RESPONSE_TIMEOUT_S",
    "ChunkDigest",
    "SnapshotRefusedError",
    "Transfer",
    "TransferError",
    "TransferTimeoutError",
    "check_accepted",
    "decode_resume",
    "encode_resume",
    "receive_frame",
    "send_frame",
]

# The first byte of each frame that follows the header. These values are part of the protocol and must never change.
REFUSED: Final = b"\x00"
ACCEPTED: Final = b"\x01"
CHUNK: Final = b"\x02"
END: Final = b"\x03"
KEEPALIVE: Final = b"\x04"
"""Signals that the sender is alive but has nothing to send yet."""

FRAGMENT: Final = b"\x05"
"""Part of a chunk that exceeds the receiver's frame size limit. The chunk continues in the next frame."""

IDLE_TIMEOUT_S: Final = 10.0
"""The maximum time that the sender may go without sending, or the receiver without reading. The limit is generous,
because chunks are small and do not take long to read from or write to disk."""

KEEPALIVE_INTERVAL_S: Final = IDLE_TIMEOUT_S / 4
"""The interval at which a waiting sender sends KEEPALIVE frames."""

RESPONSE_TIMEOUT_S: Final = 60.0
"""How long the sender waits for a response. The receiver can be silent for several seconds while it finishes writing a
snapshot of its own, or while it syncs and installs the one it received. If the receiver's process is suspended, this
timeout frees the sender for other transfers."""

_RESUME: Final = struct.Struct(">Q")
_DIGEST: Final = struct.Struct(">Q32s")  # chunk count, SHA-256 of the chunks
_LENGTH: Final = struct.Struct(">Q")


class TransferError(Exception):
    """A snapshot transfer failed, for the reason given in the message."""


class SnapshotRefusedError(TransferError):
    """The receiver refused the snapshot or sent an invalid response."""


class TransferTimeoutError(TransferError):
    """The remote peer stopped sending or reading for too long. This is treated like a broken channel."""


CHANNEL_ERRORS: Final = (trio.BrokenResourceError, trio.ClosedResourceError, trio.EndOfChannel, TransferTimeoutError)
"""The errors that indicate a closed or broken channel. Chunks received before the error are still valid."""


@dataclass(slots=True, eq=False)
class Transfer:
    """The progress of a snapshot transfer, as reported by ``doctor()``. Times are on trio's clock."""

    since: float
    """When the transfer was requested."""
    waiting: bool
    """Whether the transfer is queued behind other transfers."""
    moved_bytes: int = 0
    """The number of chunk bytes sent or received so far."""
    moved_at: float = dataclasses.field(init=False)
    """When the last chunk was sent or received. This is initially equal to ``since``."""

    def __post_init__(self) -> None:
        self.moved_at = self.since

    def moved(self, size: int) -> None:
        """Record that a chunk of ``size`` bytes was sent or received."""
        self.moved_bytes += size
        self.moved_at = trio.current_time()


class ChunkDigest:
    """Counts and hashes length-prefixed chunks, in the same way as ``Replica.digest``."""

    def __init__(self) -> None:
        self.chunks = 0
        self._sha256 = hashlib.sha256()

    def add(self, chunk: bytes) -> None:
        """Add the next chunk."""
        self.chunks += 1
        self._sha256.update(_LENGTH.pack(len(chunk)))
        self._sha256.update(chunk)

    def end(self) -> bytes:
        """Return the END frame for the chunks added so far."""
        return END + _DIGEST.pack(self.chunks, self._sha256.digest())


async def send_frame(channel: Channel, frame: bytes) -> None:
    """Send one frame. Raises TransferTimeoutError if it is not accepted in time, or a trio resource error."""
    with trio.move_on_after(IDLE_TIMEOUT_S) as scope:
        await channel.send(frame)
    if scope.cancelled_caught:
        raise TransferTimeoutError(f"the remote peer has accepted nothing for {IDLE_TIMEOUT_S} s")


async def receive_frame(channel: Channel, limit_s: float) -> bytes:
    """Return the next frame, skipping keepalives.

    Raises TransferTimeoutError after ``limit_s`` seconds of silence, or a trio resource error.
    """
    frame = KEEPALIVE
    while frame == KEEPALIVE:
        with trio.move_on_after(limit_s) as scope:
            frame = await channel.receive()
        if scope.cancelled_caught:
            raise TransferTimeoutError(f"the remote peer has sent nothing for {limit_s} s")
    return frame


def encode_resume(chunks: int) -> bytes:
    """Encode the receiver's response to a header, which tells the sender how many chunks to skip."""
    return ACCEPTED + _RESUME.pack(chunks)


def decode_resume(frame: bytes) -> int:
    """Return the number of chunks that the receiver already has. Raises SnapshotRefusedError."""
    if frame[:1] != ACCEPTED or len(frame) != len(ACCEPTED) + _RESUME.size:
        raise _refusal(frame)
    chunks: int = _RESUME.unpack_from(frame, len(ACCEPTED))[0]
    return chunks


def check_accepted(frame: bytes) -> None:
    """Raise SnapshotRefusedError unless the frame confirms that the receiver installed the snapshot."""
    if frame != ACCEPTED:
        raise _refusal(frame)


def _refusal(frame: bytes) -> SnapshotRefusedError:
    if frame[:1] == REFUSED:
        return SnapshotRefusedError(frame[1:].decode(errors="replace"))
    return SnapshotRefusedError(f"the receiver sent {len(frame)} bytes that are not a valid answer: {frame[:32]!r}")
