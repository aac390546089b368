"""The MAC on each frame, with which version 1 protects a connection that has a secret. It does not encrypt.

Each direction has its own key. The end of the stream is not authenticated, so an attacker can truncate a channel. The
reader detects this because it knows how much data to expect.
"""

import hmac
import struct
from collections.abc import Iterable
from typing import Final

from replikv.transport.handshake import Handshake, Initiator
from replikv.transport.wire import FrameDecoder, ProtocolError, encode_frames

__all__ = ["MAC_BYTES", "MacFrameDecoder", "MacFrameEncoder", "frame_keys"]

MAC_BYTES: Final = 16
"""The length of a frame's MAC, which is HMAC-SHA-256 truncated to 128 bits (RFC 2104, section 5). An attacker gets only
one attempt, because the first invalid MAC closes the connection."""

_SEQUENCE: Final = struct.Struct(">Q")


def frame_keys(handshake: Handshake) -> tuple[bytes, bytes]:
    """Return the keys for outgoing and incoming frames."""
    of_dialer, of_responder = handshake.derive_key(b"frames of dialer"), handshake.derive_key(b"frames of responder")
    return (of_dialer, of_responder) if isinstance(handshake, Initiator) else (of_responder, of_dialer)


def _frame_mac(keyed: hmac.HMAC, count: int, frame: bytes) -> bytes:
    mac = keyed.copy()  # unlike hmac.digest, this keeps the GIL for a small frame, and does not set up the key again
    mac.update(_SEQUENCE.pack(count) + frame)
    return mac.digest()[:MAC_BYTES]


class MacFrameEncoder:
    """Appends a MAC to each outgoing frame of a connection. Frames must be encoded in the order they are sent."""

    def __init__(self, key: bytes) -> None:
        self._keyed = hmac.new(key, digestmod="sha256")
        self._count = 0

    def encode(self, frames: Iterable[bytes]) -> bytes:
        """Encode the frames like :func:`encode_frames`, appending a MAC to each."""
        signed = []
        for frame in frames:
            signed.append(frame + _frame_mac(self._keyed, self._count, frame))
            self._count += 1
        return encode_frames(signed)


class MacFrameDecoder(FrameDecoder):
    """Splits a stream into frames and verifies their MACs, to detect altered, lost, replayed or reordered frames."""

    def __init__(self, limit: int, key: bytes) -> None:
        super().__init__(limit + MAC_BYTES)
        self._keyed = hmac.new(key, digestmod="sha256")
        self._count = 0

    def feed(self, data: bytes) -> list[bytes]:
        """Consume received bytes and return any complete frames, without their MACs. Raises ProtocolError."""
        return [self._verify(frame) for frame in super().feed(data)]

    def _verify(self, signed: bytes) -> bytes:
        frame = signed[:-MAC_BYTES]
        if not hmac.compare_digest(_frame_mac(self._keyed, self._count, frame), signed[-MAC_BYTES:]):
            raise ProtocolError(f"frame {self._count} of this connection was changed in transit: its MAC is invalid")
        self._count += 1
        return frame
