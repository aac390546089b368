"""Carries lease questions and answers between this peer's tasks and the leader, which may be this peer itself."""

from __future__ import annotations

import trio

from replikv.peer.leases.client import LeaseClient
from replikv.peer.leases.server import LeaseServer
from replikv.peer.network.protocol import LeaseAnswers, LeaseQuestions, encode_lease_answers, encode_lease_questions
from replikv.raft.node import RawNode
from replikv.raft.roles import Role
from replikv.transport.base import Transport

__all__ = ["LeaseMessages"]


class LeaseMessages:
    """The lease messages of the driver."""

    def __init__(
        self, node: RawNode, transport: Transport, lease_client: LeaseClient, lease_server: LeaseServer
    ) -> None:
        self._node = node
        self._transport = transport
        self.lease_client = lease_client
        """The questions of this peer."""
        self.lease_server = lease_server
        """The answers of this peer while it leads."""

    def take(self, sender: str, content: LeaseQuestions | LeaseAnswers) -> None:
        """A frame about leases has arrived."""
        if isinstance(content, LeaseAnswers):
            self.lease_client.answered(content)
        elif self._node.raft.role is Role.LEADER:
            self.lease_server.take(sender, content, trio.current_time())

    def ask(self, ticks: int) -> None:
        """Send the waiting questions to the leader, which must be known. It begins a ReadIndex round for them."""
        raft = self._node.raft
        while (
            self.lease_client.waiting and (questions := self.lease_client.take(ticks, trio.current_time())) is not None
        ):
            if raft.leader == raft.id:
                self.take(raft.id, questions)
            else:
                self._transport.send(raft.leader, encode_lease_questions(questions))  # sent again if the frame is lost
        if raft.role is Role.LEADER and self.lease_server.waiting:
            context = self.lease_server.begin_round(trio.current_time())
            if context is not None:
                self._node.read_index(context)

    def answer(self, applied: int) -> None:
        """All entries up to this index are applied: answer the questions that waited for them."""
        if not self.lease_server.answerable(applied):
            return
        for asker, answers in self.lease_server.release(applied, trio.current_time()):
            if asker == self._node.raft.id:
                self.lease_client.answered(answers)
            else:
                self._transport.send(asker, encode_lease_answers(answers))
