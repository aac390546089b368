"""The framing of a connection, without I/O, and its errors. A frame is a four-byte length and that many bytes."""

import struct
from collections.abc import Iterable
from typing import Final

from replikv.errors import AuthenticationError
from replikv.transport.refusals import TLS_CODES, Refusal, Refused

__all__ = [
    "HEADER_BYTES",
    "CertificateError",
    "DeclinedError",
    "FrameDecoder",
    "PeerConnectionError",
    "ProtocolError",
    "RefusedError",
    "RenewalNeededError",
    "UnauthenticatedError",
    "encode_frames",
    "frame_length",
    "is_rejection",
]

HEADER: Final = struct.Struct(">I")
HEADER_BYTES: Final = HEADER.size


class PeerConnectionError(Exception):
    """A connection failed or was closed. The message gives the reason.

    The transport catches this error and notifies its receiver instead of propagating it.
    """

    def __init__(self, message: str, code: Refused = Refused.OTHER) -> None:
        super().__init__(message)
        self.code = code
        """The cause, as far as it is known."""


class ProtocolError(PeerConnectionError):
    """The remote peer violated the protocol. The connection is closed without a reply."""


class _RefusalError(PeerConnectionError):
    def __init__(self, reason: str) -> None:
        refusal = Refusal.from_wire(reason)
        super().__init__(str(refusal), refusal.code)
        self.reason = reason
        """The refusal as it was sent, which a transport passes on unchanged."""


class RefusedError(_RefusalError):
    """The remote peer rejected us."""


class DeclinedError(_RefusalError):
    """We rejected the remote peer."""


class UnauthenticatedError(PeerConnectionError):
    """One side failed to authenticate to the other. The message is generated locally.

    Do not act on anything that the remote peer sent.
    """


class CertificateError(UnauthenticatedError):
    """One side's certificate or TLS configuration was rejected."""

    def __init__(self, message: str) -> None:
        super().__init__(message, Refused.CERTIFICATE)


class RenewalNeededError(CertificateError):
    """A certificate is outside its validity period, or is being replaced. A running cluster can get into this state."""


def is_rejection(error: Exception) -> bool:
    """Return whether a call failed because of either side's credentials, including the names in a certificate."""
    if isinstance(refusal := error.__cause__, _RefusalError):
        return refusal.code in TLS_CODES
    return isinstance(error, AuthenticationError)


def encode_frames(frames: Iterable[bytes]) -> bytes:
    """Encode the frames for sending, each prefixed with its length."""
    pieces: list[bytes] = []
    for frame in frames:
        pieces.append(HEADER.pack(len(frame)))
        pieces.append(frame)
    return b"".join(pieces)


def frame_length(header: bytes | bytearray | memoryview, limit: int, offset: int = 0) -> int:
    """Return the frame length in a header. Raises ProtocolError if it exceeds the limit."""
    length: int = HEADER.unpack_from(header, offset)[0]
    if length > limit:
        raise ProtocolError(f"a frame header declares a length of {length}, but the limit is {limit}")
    return length


class FrameDecoder:
    """Splits a byte stream into frames, in linear time.

    The decoder buffers only bytes that have actually arrived, and immediately rejects a length above the limit, so a
    header that declares a large length does not consume memory.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._partial = bytearray()
        """The part of the next frame received so far, including its header. Empty at a frame boundary."""
        self._wanted = HEADER_BYTES
        """The length that ``_partial`` must reach before it is processed: first the header, then the whole frame."""

    @property
    def at_boundary(self) -> bool:
        """Whether the decoder is at a frame boundary, with no partial frame buffered."""
        return not self._partial

    def feed(self, data: bytes) -> list[bytes]:
        """Consume received bytes and return any complete frames. Do not reuse the decoder after a ProtocolError."""
        frames: list[bytes] = []
        position = self._resume(data, frames) if self._partial else 0
        end = len(data)
        while end - position >= HEADER_BYTES:
            stop = position + HEADER_BYTES + frame_length(data, self._limit, position)
            if stop > end:
                self._wanted = stop - position
                break
            frames.append(data[position + HEADER_BYTES : stop])
            position = stop
        if position < end:
            self._partial += memoryview(data)[position:]
        return frames

    def _resume(self, data: bytes, frames: list[bytes]) -> int:
        """Add bytes to the partial frame until it is complete, and return the number of bytes consumed."""
        partial, taken = self._partial, 0
        while True:
            missing = self._wanted - len(partial)
            partial += memoryview(data)[taken : taken + missing]
            taken = min(taken + missing, len(data))
            if len(partial) < self._wanted:
                return taken
            if self._wanted == HEADER_BYTES:
                self._wanted += frame_length(partial, self._limit)
            if len(partial) == self._wanted:
                frames.append(bytes(memoryview(partial)[HEADER_BYTES:]))
                partial.clear()
                self._wanted = HEADER_BYTES
                return taken
