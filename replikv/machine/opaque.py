"""A stand-in for the application's StateMachine, for code that only copies its state."""

from collections.abc import Iterable, Iterator
from typing import ClassVar

from replikv.machine.base import StateMachine

__all__ = ["OpaqueMachine"]


class OpaqueMachine(StateMachine):
    """A stand-in for the application's state machine, for use when the application's code is unavailable.

    It stores the state as opaque bytes.
    """

    version: ClassVar[int] = 2**32 - 1
    """The highest possible version, so that state from any version is accepted."""

    def __init__(self) -> None:
        self._chunks: list[bytes] = []

    def apply(self, position: int, command: bytes) -> bytes:  # noqa: ARG002  # required by the interface
        """Ignore the command. Do not use this class if the effects of commands need to be preserved."""
        return b""

    def snapshot(self) -> Iterator[bytes]:
        """Return the chunks that were passed to :meth:`restore`."""
        return iter(self._chunks)

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Store the chunks without interpreting them."""
        self._chunks = list(chunks)
