"""A stand-in for the application's StateMachine, for code that only copies its state."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import ClassVar

from replikv.machine.base import StateMachine

__all__ = ["OpaqueMachine"]


class OpaqueMachine(StateMachine):
    """Replaces the application's machine where its code is not available: it keeps the state as unread bytes."""

    version: ClassVar[int] = 2**32 - 1
    """Above all versions: state of every version is accepted."""

    def __init__(self) -> None:
        self._chunks: list[bytes] = []

    def apply(self, position: int, command: bytes) -> bytes:  # noqa: ARG002  # as every machine
        """Does nothing. Do not use this machine where the state after the command matters."""
        return b""

    def snapshot(self) -> Iterator[bytes]:
        """The restored chunks."""
        return iter(self._chunks)

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Keep the chunks."""
        self._chunks = list(chunks)
