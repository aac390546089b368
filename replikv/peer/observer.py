"""The hooks through which the simulator checks invariants at each step of a driver."""

from typing import Protocol

from replikv.raft.messages import Message
from replikv.raft.reads import ReadState

__all__ = ["Observer"]


class Observer(Protocol):
    """Callbacks from one driver. They must not modify its state."""

    def sending(self, message: Message) -> None:
        """Called just before a Raft message is sent."""

    def read_started(self, context: int) -> None:
        """Called when a ReadIndex round starts."""

    def read_confirmed(self, read: ReadState) -> None:
        """Called when a ReadIndex round is confirmed."""

    def iteration_finished(self) -> None:
        """Called after each driver iteration."""
