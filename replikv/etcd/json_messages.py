"""JSON encoding of messages, using protobuf's JSON mapping with etcd's field names and gRPC's size limits."""

import functools
import json
import math
import re
from typing import Any, Final, Self

import trio
from google.protobuf import json_format

from replikv.etcd.exchange import Exchange
from replikv.etcd.grpc import MESSAGE_BYTES_MAX, EncodedChunks, GrpcError, Method, Status, request_timed_out
from replikv.etcd.json_nested import nested_to_json
from replikv.etcd.limits import Account
from replikv.etcd.messages import Message
from replikv.etcd.rpc import TxnResponse

__all__ = ["JsonRequests", "dump", "to_json"]

TEXT_BYTES_MAX: Final = MESSAGE_BYTES_MAX * 3 // 2
"""The maximum size of a JSON request. Base64 encoding adds a third to the message size."""

VALUES_MAX: Final = 5000
"""The maximum number of JSON values in a request.

Each value takes a few microseconds to parse. The largest non-nested transaction that etcd accepts contains about 2,000
values.
"""

BYTES_PER_SLICE: Final = 2048
"""The number of protobuf bytes to convert to JSON before yielding to other tasks.

This amounts to at most 100 events. A chunk is always converted in one piece, even if it is larger.
"""

NESTED_BYTES_MIN: Final = 8 * BYTES_PER_SLICE
"""The size above which a transaction's response, which is a single chunk, is converted field by field."""

_BASE64: Final = re.compile(r"[A-Za-z0-9+/_\r\n-]*+[=\r\n]*")
_TOKENS: Final = re.compile(rb'\\.?|["{}\[,]', re.DOTALL)


def dump(value: object) -> str:
    """Serialize a value as compact JSON."""
    return json.dumps(value, separators=(",", ":"))


async def to_json(
    kind: type[Message], response: Message | EncodedChunks, chunks: EncodedChunks, account: Account
) -> list[bytes]:
    """Convert a response to pieces of JSON text, yielding to other tasks periodically if the response is large.

    ``chunks`` is the encoded response. The pieces are held in the account until the caller releases them. Raises
    NoRoomError if they do not fit.
    """
    if isinstance(response, TxnResponse) and len(chunks[0]) > NESTED_BYTES_MIN:
        pieces = await nested_to_json(response, account)
    else:
        pieces = await _chunks_to_json(kind, chunks, account)
    account.finish_draft(sum(map(len, pieces)))
    account.stop_drafting()
    return pieces


async def _chunks_to_json(kind: type[Message], chunks: EncodedChunks, account: Account) -> list[bytes]:
    single: dict[str, bytes] = {}
    repeated: dict[str, list[bytes]] = {}
    at = 0
    while at < len(chunks):
        start, size = at, 0
        while at < len(chunks) and size < BYTES_PER_SLICE:
            size, at = size + len(chunks[at]), at + 1
        await account.grow_draft(size)  # the text is larger, so this holds most of it before it exists
        async with account.client.time_slice:
            converted = _convert(kind.FromString(b"".join(chunks[start:at])), single, repeated)
        await account.grow_draft(max(converted - size, 0))
    pieces: list[bytes] = []
    for name in (field.json_name for field in kind.DESCRIPTOR.fields):
        label = f'{"," if pieces else ""}"{name}":'.encode()
        if name in repeated:
            pieces += label, b"[", *repeated[name], b"]"
        elif name in single:
            pieces += label, single[name]
    return [b"{", *pieces, b"}"]


def _convert(part: Message, single: dict[str, bytes], repeated: dict[str, list[bytes]]) -> int:
    """Add the JSON text of a partial message to that of the fields converted so far, and return its size."""
    size = 0
    for name, value in json_format.MessageToDict(part).items():
        text = dump(value).encode()
        size += len(text)
        if not isinstance(value, list):
            single[name] = text
        elif name in repeated:
            repeated[name].append(b"," + text[1:-1])
        else:
            repeated[name] = [text[1:-1]]
    return size


class JsonRequests:
    """An async iterator over the messages in a request body, which is a sequence of JSON objects.

    For a method that takes a single request, an empty body is treated as an empty message.
    """

    def __init__(self, exchange: Exchange, method: Method) -> None:
        self._exchange = exchange
        self._method = method
        self._text = bytearray()
        self._held_bytes = 0
        """The size of the previous message, which the handler keeps until the next one replaces it."""
        self._deadline = math.inf
        """The deadline for the message that is arriving, or infinity between messages."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Message:
        account = self._exchange.account
        self._deadline = math.inf
        try:
            text = await self._next_object()
        finally:
            account.end_request()
        if not text.strip():
            if self._method.streams_requests:
                raise StopAsyncIteration
            return self._method.request()
        account.release(self._held_bytes)
        self._held_bytes = len(text)
        async with account.client.time_slice:
            return _parse(self._method.request, text)

    async def _next_object(self) -> bytes:
        """Return the text of the next JSON object, up to its closing brace or the end of the body."""
        text = self._text
        at = depth = values = 0
        in_string = False
        while True:
            token = _TOKENS.search(text, at)
            if token is None or token[0] == b"\\":  # the buffer may end in the middle of an escape sequence
                at = len(text) - (token is not None)
                if await self._receive():
                    continue
                at = len(text)
                break
            at, sign = token.end(), token[0]
            if sign == b'"':
                in_string = not in_string
            elif not in_string:
                depth += (sign == b"{") - (sign == b"}")
                values += sign != b"}"
                if depth <= 0:
                    break
                if values > VALUES_MAX:
                    raise GrpcError(
                        Status.RESOURCE_EXHAUSTED, f"replikv: a request may contain at most {VALUES_MAX} values"
                    )
        found = bytes(text[:at])
        del text[:at]
        return found

    async def _receive(self) -> bool:
        """Read more of the body into the buffer. Return False at the end of the body."""
        account, size = self._exchange.account, len(self._text)
        if size > TEXT_BYTES_MAX:
            raise _too_large(size)
        may_pause = self._method.streams_requests and (not size or self._text.isspace())
        if self._deadline == math.inf and not may_pause:
            self._deadline = account.begin_request()
        with trio.move_on_at(self._deadline):
            data = await self._exchange.receive_some()
            # The caller scans the new data before any other task runs, so the scan counts as part of this slice.
            async with account.client.time_slice:
                self._text += data
                return bool(data)
        raise request_timed_out()


def _parse(kind: type[Message], text: bytes) -> Message:
    try:
        message = json_format.ParseDict(_known_fields(kind.DESCRIPTOR, json.loads(text)), kind())
    except (json_format.ParseError, ValueError, TypeError, OverflowError, RecursionError) as exc:
        raise GrpcError(Status.INVALID_ARGUMENT, f"replikv: malformed {kind.__name__}: {exc!s:.200}") from exc
    if message.ByteSize() > MESSAGE_BYTES_MAX:
        raise _too_large(message.ByteSize())
    return message


def _known_fields(descriptor: Any, given: object) -> dict[str, Any]:
    """Keep only the fields that the message defines, renamed to our field names. etcd also ignores unknown fields.

    protobuf's own option for ignoring unknown fields is unsuitable, because it also replaces invalid enum names with
    the default value. In addition, protobuf skips invalid Base64 characters, which could cause a write to the wrong
    key.
    """
    if not isinstance(given, dict):
        raise TypeError(f"{descriptor.name} must be an object")
    known: dict[str, Any] = {}
    for name, value in given.items():
        field = _fields(descriptor).get(name)
        if field is None or value is None:
            continue
        if field.type == field.TYPE_BYTES:
            if not _is_base64(value):
                raise ValueError(f"{name} must be Base64")
            # protobuf calls urlsafe_b64decode(), in which Python 3.15 deprecates "+" and "/".
            known[field.name] = value.replace("+", "-").replace("/", "_")
        elif field.message_type is None:
            known[field.name] = value
        elif isinstance(value, list):
            known[field.name] = [_known_fields(field.message_type, item) for item in value]
        else:
            known[field.name] = _known_fields(field.message_type, value)
    return known


def _is_base64(value: object) -> bool:
    if not isinstance(value, str) or not _BASE64.fullmatch(value):
        return False
    return (len(value) - value.count("\n") - value.count("\r")) % 4 == 0


@functools.cache
def _fields(descriptor: Any) -> dict[str, Any]:
    """Return a message's fields by name, under both spellings, such as ``range_end`` and ``rangeEnd``."""
    return {
        name: field
        for field in descriptor.fields
        for name in (field.json_name, re.sub("_(.)", lambda found: found[1].upper(), field.json_name))
    }


def _too_large(size: int) -> GrpcError:
    return GrpcError(Status.RESOURCE_EXHAUSTED, f"received message larger than max ({size} vs. {MESSAGE_BYTES_MAX})")
