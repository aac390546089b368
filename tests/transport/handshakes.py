"""The two sides of a handshake with a secret, and a way to carry their frames without sockets."""

import dataclasses
from collections.abc import Callable
from typing import Any

import cbor2

from replikv.transport.authentication import SharedSecret
from replikv.transport.base import Hello
from replikv.transport.handshake import FRAMES, HANDSHAKE_BYTES_MAX, MAGIC, Handshake, Initiator, Responder
from replikv.transport.wire import FrameDecoder

SECRET = "correct horse battery staple"
A = Hello(cluster_id="c", node_id="a", incarnation="i-a", bound_index=3, address="10.0.0.1:7001")
B = dataclasses.replace(A, node_id="b", incarnation="i-b", address="10.0.0.2:7001")

Secret = Any


def dialer(
    secret: Secret = SECRET,
    hello: Hello = A,
    purpose: str = FRAMES,
    admit: Callable[[Hello], str | None] = lambda hello: None,
) -> Initiator:
    return Initiator(hello, purpose, admit, None if secret is None else SharedSecret(secret))


def accepter(
    secret: Secret = SECRET,
    hello: Hello = B,
    admit: Callable[[Hello, str], str | None] = lambda hello, purpose: None,
) -> Responder:
    return Responder(hello, admit, None if secret is None else SharedSecret(secret))


def bodies(outgoing: bytes) -> list[bytes]:
    return FrameDecoder(HANDSHAKE_BYTES_MAX).feed(outgoing)


def fields_of(body: bytes) -> dict[str, Any]:
    fields: dict[str, Any] = cbor2.loads(body[len(MAGIC) :])
    return fields


def changed(body: bytes, **fields: Any) -> bytes:
    return MAGIC + cbor2.dumps({**fields_of(body), **fields}, canonical=True)


def carry(
    one: Handshake, other: Handshake, between: Callable[[int, bytes], bytes] = lambda number, body: body
) -> list[bytes]:
    """Carry frames between the two sides, through an attacker if there is one, until both are silent. Returns the
    frames.
    """
    sent: list[bytes] = []
    queue = [(other, one, body) for body in bodies(one.start())]
    while queue:
        to, sender, body = queue.pop(0)
        if to.established or to.refusal is not None:
            continue
        body = between(len(sent), body)
        sent.append(body)
        queue += [(sender, to, answer) for answer in bodies(to.receive(body))]
    return sent
