"""Decides which members this peer dials, and at which addresses.

A member's address is the one recorded in the membership, unless the member has sent a newer one in a hello.

A voter dials every member, because it may become the leader at any time and a leader sends to all members. A learner
dials only the voters. Since that could leave a peer with a stale membership without any connections, every peer also
dials the leader, whether or not it is a voter, and dials all members after a long time without a leader.

An unresponsive learner is dialed with increasing backoff, because it dials the voters itself when it comes back. This
does not apply to voters, since there are few of them and the quorum depends on them.

A peer that has moved sends its new address when it dials. The members that it reaches forward the address to the rest,
because two peers that moved at the same time know only each other's old addresses.
"""

import math
from collections.abc import Mapping
from typing import Final

from replikv.errors import ConfigurationError
from replikv.peer.membership.admission import Admission
from replikv.peer.network.protocol import Moved, encode_moved
from replikv.process.logs import get_logger
from replikv.raft.membership import Membership
from replikv.settings import Settings
from replikv.storage.base import Identity
from replikv.transport.base import Hello, Transport

__all__ = ["LEADERLESS_TIMEOUTS", "AddressBook", "needs_connection"]

NEWER_MAX: Final = 64
"""The maximum number of new members that this peer dials before they appear in its own log. The limit is higher than
the number of members in a cluster."""


LEADERLESS_TIMEOUTS: Final = 5
"""The number of election timeouts without a leader after which a learner also dials the other learners. Most elections
finish sooner. With a lower value, every election would make all learners dial each other."""


def needs_connection(membership: Membership, own: str, other: str, leader: str) -> bool:
    """Return whether peer ``own``, given its membership and leader, may need to send to ``other``."""
    return (
        membership.is_voter(own)
        or membership.is_voter(other)
        or leader in (own, other)
        # A non-member either knows a newer membership than ours, or needs to be told that it was removed.
        or other not in membership.ids
    )


class AddressBook:
    """Keeps the transport connected to the members that this peer sends to, and closes all other connections."""

    def __init__(self, identity: Identity, admission: Admission, transport: Transport, settings: Settings) -> None:
        self._identity = identity
        self._admission = admission
        self._transport = transport
        self._settings = settings
        self._ticks = 0
        # Maps each node id to its address in the most recently applied membership.
        self._recorded: dict[str, str] = {}
        # Maps each node id to the address to dial, including members that are not currently dialed.
        self._addresses: dict[str, str] = {}
        self.dialed: set[str] = set()
        """The nodes that this peer is connected to or is trying to connect to."""
        self._leader = ""
        self._dials_all = False
        # Maps node ids to the hellos of nodes that became members at a log index that this peer has not applied yet.
        self._newer: dict[str, Hello] = {}
        # Maps each removed member to the number of ticks left until its link is closed. The delay gives the member time
        # to release its leases. This is a countdown because ``_ticks`` is stale while the cluster is quiesced.
        self._leaving: dict[str, int] = {}
        # The last known address of each node, used while this peer rejoins.
        self._last_known: dict[str, str] = {}
        self._log = get_logger("addresses", node=identity.node_id)

    def follow(self, membership: Membership) -> None:
        """Update the connections for a newly applied membership. A changed address overrides any earlier hello."""
        for node_id, record in membership.members.items():
            if node_id != self._identity.node_id and self._recorded.get(node_id) != record.address:
                self._recorded[node_id] = record.address
                if self._leaving.pop(node_id, None) is not None:
                    self._disconnect(node_id)  # the connection belongs to the removed member that had this id
                self._dial(node_id, record.address)
        for node_id in sorted(filter(self._admission.is_superseded, self._recorded)):
            self._disconnect(node_id)  # the peer was replaced, and finds out when its next dial is refused
        for node_id in sorted(self._recorded.keys() - membership.ids):
            del self._recorded[node_id]
            self._leaving[node_id] = 2 * self._settings.election_ticks
        self._dial_needed()

    def admitted(self, hello: Hello, *, replaces: bool) -> None:
        """Record the address of an admitted peer.

        If the peer ``replaces`` an earlier incarnation, that incarnation's connections are closed. It may still be
        running, and its frames must not be mistaken for those of the new incarnation.
        """
        node_id = hello.node_id
        if replaces:
            self._disconnect(node_id)
        if node_id not in self._admission.membership.ids:
            self._dial_newer(hello)
            return
        address = hello.address or self._recorded.get(node_id, "")
        if address:
            self._dial(node_id, address)

    def _dial_newer(self, hello: Hello) -> None:
        """Dial a node if its hello shows that it was added by a log entry that this peer has not applied yet.

        That node may be the leader, and all the members that this peer knows about may be gone.
        """
        newer = hello.bound_index > self._admission.applied_index
        if newer and hello.address and (hello.node_id in self._newer or len(self._newer) < NEWER_MAX):
            self._newer[hello.node_id] = hello
            self._dial(hello.node_id, hello.address)

    def moved(self, moved: Moved) -> None:
        """Dial a disconnected member at a new address that another member forwarded.

        The handshake verifies that the member really is at that address.
        """
        if (
            moved.node_id in self._recorded
            and self._admission.known_incarnation(moved.node_id) in ("", moved.incarnation)
            and not self.connected(moved.node_id)
        ):
            self._dial(moved.node_id, moved.address)

    def dial_discovered(self, hello: Hello) -> None:
        """Dial a member at the address in its hello.

        The hello comes either from probing a configured address, or from an incoming connection on which the member
        refused this peer.
        """
        self._dial_newer(hello)
        if hello.address:
            self.moved(Moved(hello.node_id, hello.incarnation, hello.address))

    def redial(self, node_id: str) -> None:
        """Close the connections to and from a member, so that it has to admit this peer again."""
        if address := self._addresses.get(node_id):
            self._disconnect(node_id)
            self._dial(node_id, address)

    def disconnect_all(self) -> None:
        """Close all connections before rejoining with a new incarnation, so that every peer is admitted afresh."""
        self._last_known.update(self._addresses)
        for node_id in sorted({*self._recorded, *self._newer, *self._leaving}):
            self._disconnect(node_id)
        self._recorded.clear()
        self._newer.clear()
        self._leaving.clear()

    def called_by(self, hello: Hello) -> None:
        """Record the address of a peer that connects while this peer is rejoining.

        The address is needed because every known member may have moved by now.
        """
        has_room = (
            hello.node_id in self._last_known or len(self._last_known) < len(self._admission.membership.ids) + NEWER_MAX
        )
        if has_room and self._admission.recognizes(hello):
            self._last_known[hello.node_id] = hello.address

    def tick(self, ticks: int, leader: str, silent_ticks: int) -> None:
        """Update the connections. Called once per tick.

        ``leader`` is the last known leader, and ``silent_ticks`` is :attr:`LeaderContact.silent_ticks`.
        """
        self._ticks = ticks
        for node_id in list(self._leaving):
            self._leaving[node_id] -= 1
            if not self._leaving[node_id]:
                del self._leaving[node_id]
                self._disconnect(node_id)
        self._drop_known_newer()
        dials_all = silent_ticks >= LEADERLESS_TIMEOUTS * self._settings.election_ticks
        if (leader, dials_all) != (self._leader, self._dials_all):
            self._leader, self._dials_all = leader, dials_all
            self._dial_needed()
        if ticks % self._settings.election_ticks == 0:
            self._forward_addresses()
            self._disconnect_unneeded()
            self._update_dial_rates()

    def dial_senders(self, last_contact: Mapping[str, int]) -> None:
        """Redial members that are sending frames to this peer but do not respond at the address being dialed.

        Each is dialed at the address in its hello instead. This is needed because a peer that is catching up applies
        old log entries, which may contain outdated addresses. ``last_contact`` maps each member to the tick at which
        its last frame arrived.
        """
        for hello in self._admission.moved():
            if last_contact.get(hello.node_id, -math.inf) >= self._ticks - 1 and not self.connected(hello.node_id):
                self._dial(hello.node_id, hello.address)

    def _drop_known_newer(self) -> None:
        """Stop tracking recently joined nodes once this peer has applied the entries that added them.

        Any that turn out not to be members are disconnected.
        """
        ids, applied_index = self._admission.membership.ids, self._admission.applied_index
        for node_id, hello in list(self._newer.items()):
            if hello.bound_index > applied_index and node_id not in ids:
                continue
            del self._newer[node_id]
            if node_id not in ids:
                self._disconnect(node_id)

    def _forward_addresses(self) -> None:
        for hello in self._admission.moved():
            if self.connected(hello.node_id):
                frame = encode_moved(Moved(hello.node_id, hello.incarnation, hello.address))
                for node_id in sorted(self._recorded.keys() - {hello.node_id}):
                    self._transport.send(node_id, frame)

    def addresses(self) -> list[str]:
        """Return the addresses to try after :meth:`disconnect_all`.

        Addresses learned from hellos come before those recorded in the membership.
        """
        recorded = (record.address for record in self._admission.membership.members.values())
        others = [*self._last_known.values(), *recorded]
        return list(dict.fromkeys(address for address in others if address not in ("", self._identity.address)))

    def connected(self, node_id: str) -> bool:
        """Return whether the outgoing connection to the node is up."""
        return self._transport.is_connected(node_id)

    def _update_dial_rates(self) -> None:
        learners = self._admission.membership.learners
        for node_id in sorted(self.dialed):
            rarely = node_id in learners and node_id != self._leader and not self._dials_all
            self._transport.dial_rarely(node_id, rarely)

    def _needed(self, node_id: str) -> bool:
        return self._dials_all or needs_connection(
            self._admission.membership, self._identity.node_id, node_id, self._leader
        )

    def _dial_needed(self) -> None:
        for node_id, recorded in self._recorded.items():
            if node_id not in self.dialed:
                self._dial(node_id, self._addresses.get(node_id, recorded))

    def _disconnect_unneeded(self) -> None:
        for node_id in sorted(self.dialed):
            if not self._needed(node_id):
                self.dialed.discard(node_id)
                self._transport.set_peer(node_id, None)

    def _disconnect(self, node_id: str) -> None:
        """Forget the node, and close the connections to and from it."""
        self._addresses.pop(node_id, None)
        self.dialed.discard(node_id)
        self._transport.set_peer(node_id, None)

    def _dial(self, node_id: str, address: str) -> None:
        """Keep a connection to the node if one is needed. An invalid address is logged and affects only that node."""
        self._addresses[node_id] = address
        if not self._needed(node_id):
            return
        self.dialed.add(node_id)
        try:
            self._transport.set_peer(node_id, address)
        except ConfigurationError as exc:
            self._log.error("member cannot be dialed", peer=node_id, address=address, reason=str(exc))
