"""Routes lease requests and responses between this peer's tasks and the leader, which may be this peer itself."""

import trio

from replikv.peer.leases.client import LeaseClient
from replikv.peer.leases.server import LeaseServer
from replikv.peer.network.protocol import LeaseRequests, LeaseResponses, encode_lease_requests, encode_lease_responses
from replikv.raft.node import RawNode
from replikv.raft.roles import Role
from replikv.transport.base import Transport

__all__ = ["LeaseMessages"]


class LeaseMessages:
    """Sends and receives lease messages on behalf of the driver."""

    def __init__(
        self, node: RawNode, transport: Transport, lease_client: LeaseClient, lease_server: LeaseServer
    ) -> None:
        self._node = node
        self._transport = transport
        self.lease_client = lease_client
        """The client that tracks this peer's lease requests."""
        self.lease_server = lease_server
        """The server that answers lease requests while this peer is the leader."""

    def handle(self, sender: str, content: LeaseRequests | LeaseResponses) -> None:
        """Handle an incoming batch of lease requests or responses."""
        if isinstance(content, LeaseResponses):
            self.lease_client.handle_responses(content)
        elif self._node.raft.role is Role.LEADER:
            self.lease_server.handle(sender, content, trio.current_time())

    def send_requests(self, ticks: int) -> None:
        """Send queued requests to the leader, which must be known. On the leader, start a ReadIndex round for them."""
        raft = self._node.raft
        while (
            self.lease_client.waiting and (requests := self.lease_client.take(ticks, trio.current_time())) is not None
        ):
            if raft.leader == raft.id:
                self.handle(raft.id, requests)
            else:
                self._transport.send(raft.leader, encode_lease_requests(requests))  # sent again if the frame is lost
        if raft.role is Role.LEADER and self.lease_server.waiting:
            context = self.lease_server.begin_round(trio.current_time())
            if context is not None:
                self._node.read_index(context)

    def send_responses(self, applied: int) -> bool:
        """Respond to the requests that were waiting for entries up to index ``applied`` to be applied.

        Return whether that leaves the lease server with a command to propose.
        """
        if not self.lease_server.answerable(applied):
            return False
        for sender, responses in self.lease_server.release(applied, trio.current_time()):
            if sender == self._node.raft.id:
                self.lease_client.handle_responses(responses)
            else:
                self._transport.send(sender, encode_lease_responses(responses))
        return self.lease_server.has_command(piggyback=False)
