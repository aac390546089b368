"""The protocol of the snapshot channel (``docs/format.md``): its frames and its time limits.

1. The sender sends the header. The receiver answers with the number of chunks that it has already, or refuses.
2. The sender sends the remaining chunks and the end. The receiver answers that the snapshot is installed, or refuses.

The end has the number of all chunks and their digest. The receiver checks both before it uses the snapshot. So it
notices if a second sender, which continued after the first one broke off, had different chunks.

A process may be stopped while its connection stays open, and the other side must not wait for ever. So a sender that
has nothing to send for some time sends STILL.
"""

from __future__ import annotations

import dataclasses
import hashlib
import struct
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

# The first byte of a frame behind the header. The numbers are on the wire: never change one.
REFUSED: Final = b"\x00"
ACCEPTED: Final = b"\x01"
CHUNK: Final = b"\x02"
END: Final = b"\x03"
KEEPALIVE: Final = b"\x04"
"""The sender is alive, and has nothing to send yet."""

FRAGMENT: Final = b"\x05"
"""A part of a chunk that is larger than a frame of the receiver: the next frame continues it."""

IDLE_TIMEOUT_S: Final = 10.0
"""How long a sender may send nothing, and a receiver accept nothing. Chunks are small, and a disk is fast enough."""

KEEPALIVE_INTERVAL_S: Final = IDLE_TIMEOUT_S / 4
"""After this time, a sender that has to wait sends STILL."""

RESPONSE_TIMEOUT_S: Final = 60.0
"""How long an answer may take. The receiver sends nothing while it finishes a snapshot of its own, or syncs and
installs this one, which takes seconds. The limit frees the sender for others if the receiver's process was stopped."""

_RESUME: Final = struct.Struct(">Q")
_DIGEST: Final = struct.Struct(">Q32s")  # chunks, SHA-256 over them
_LENGTH: Final = struct.Struct(">Q")


class TransferError(Exception):
    """A snapshot was not transferred; the message says why."""


class SnapshotRefusedError(TransferError):
    """The receiver refused the snapshot, or sent an invalid answer."""


class TransferTimeoutError(TransferError):
    """The other side sent or accepted nothing for too long. Treated like a broken channel."""


CHANNEL_ERRORS: Final = (trio.BrokenResourceError, trio.ClosedResourceError, trio.EndOfChannel, TransferTimeoutError)
"""The channel has ended. The chunks that arrived before are valid."""


@dataclasses.dataclass(slots=True, eq=False)
class Transfer:
    """The progress of a snapshot that is being transferred, for the doctor. Times are trio's."""

    since: float
    """When the transfer was requested."""
    waiting: bool
    """Whether it waits for the end of other transfers."""
    moved_bytes: int = 0
    """Bytes of chunks that were sent or received."""
    moved_at: float = dataclasses.field(init=False)
    """When the last chunk was sent or received, or else ``since``."""

    def __post_init__(self) -> None:
        self.moved_at = self.since

    def moved(self, size: int) -> None:
        """A chunk was sent or received."""
        self.moved_bytes += size
        self.moved_at = trio.current_time()


class ChunkDigest:
    """Counts and hashes chunks, each after its length, as ``Replica.digest`` does."""

    def __init__(self) -> None:
        self.chunks = 0
        self._sha256 = hashlib.sha256()

    def add(self, chunk: bytes) -> None:
        """Add the next chunk."""
        self.chunks += 1
        self._sha256.update(_LENGTH.pack(len(chunk)))
        self._sha256.update(chunk)

    def end(self) -> bytes:
        """The frame that ends these chunks."""
        return END + _DIGEST.pack(self.chunks, self._sha256.digest())


async def send_frame(channel: Channel, frame: bytes) -> None:
    """Send one frame. Raises SilenceError if the other side does not accept it in time, and trio's resource errors."""
    with trio.move_on_after(IDLE_TIMEOUT_S) as scope:
        await channel.send(frame)
    if scope.cancelled_caught:
        raise TransferTimeoutError(f"the other side has accepted nothing for {IDLE_TIMEOUT_S} s")


async def receive_frame(channel: Channel, limit_s: float) -> bytes:
    """The next frame that is not STILL. Raises SilenceError after ``limit_s``, and trio's resource errors."""
    frame = KEEPALIVE
    while frame == KEEPALIVE:
        with trio.move_on_after(limit_s) as scope:
            frame = await channel.receive()
        if scope.cancelled_caught:
            raise TransferTimeoutError(f"the other side has sent nothing for {limit_s} s")
    return frame


def encode_resume(chunks: int) -> bytes:
    """The receiver's answer to a header: continue after so many chunks."""
    return ACCEPTED + _RESUME.pack(chunks)


def decode_resume(frame: bytes) -> int:
    """The number of chunks that the receiver has already. Raises RefusedError."""
    if frame[:1] != ACCEPTED or len(frame) != len(ACCEPTED) + _RESUME.size:
        raise _refusal(frame)
    chunks: int = _RESUME.unpack_from(frame, len(ACCEPTED))[0]
    return chunks


def check_accepted(frame: bytes) -> None:
    """Raise RefusedError unless the receiver has installed it."""
    if frame != ACCEPTED:
        raise _refusal(frame)


def _refusal(frame: bytes) -> SnapshotRefusedError:
    if frame[:1] == REFUSED:
        return SnapshotRefusedError(frame[1:].decode(errors="replace"))
    return SnapshotRefusedError(f"the receiver sent {len(frame)} bytes that are not a valid answer: {frame[:32]!r}")
