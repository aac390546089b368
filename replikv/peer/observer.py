"""How the simulator sees the steps of a driver, to check invariants at each."""

from __future__ import annotations

from typing import Protocol

from replikv.raft.messages import Message
from replikv.raft.reads import ReadState

__all__ = ["Observer"]


class Observer(Protocol):
    """Called by one driver. It changes nothing."""

    def sending(self, message: Message) -> None:
        """A message of Raft is about to be sent."""

    def read_started(self, context: int) -> None:
        """A round of linearizable reads begins."""

    def read_confirmed(self, read: ReadState) -> None:
        """A round has its index."""

    def iteration_finished(self) -> None:
        """A turn has ended."""
