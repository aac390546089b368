"""Which members this peer dials, and at which addresses.

The address of a member is the one in the membership, or a newer one that the member has sent in a hello.

A voter dials all members, because it may become the leader at any time, and a leader sends to all members. A learner
dials the voters only. A peer with an outdated membership could be left without connections. So every peer also dials
the leader, voter or not, and dials all members after a long time without a leader.

A learner that does not answer is dialed ever more rarely: it dials the voters when it returns. Voters are few, and the
majority depends on them, so they are not.

A peer that has a new address sends it when it dials. The members that it reaches forward the address to the others: two
peers that have moved at the same time know only the old addresses of each other.
"""

from __future__ import annotations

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
"""The number of nodes that are dialed before our log contains them. It is larger than the number of members."""


LEADERLESS_TIMEOUTS: Final = 5
"""Election timeouts without a leader after which a learner dials the other learners, too. Most elections take less:
with a shorter time, each election would make every learner dial every other one."""


def needs_connection(membership: Membership, own: str, other: str, leader: str) -> bool:
    """Whether the peer ``own``, which has this membership and follows this leader, may have to send to ``other``."""
    return (
        membership.is_voter(own)
        or membership.is_voter(other)
        or leader in (own, other)
        or other not in membership.ids  # it has a newer membership, or has to learn that it was removed
    )


class AddressBook:
    """Makes the transport dial the members that this peer sends to, and ends the other connections."""

    def __init__(self, identity: Identity, admission: Admission, transport: Transport, settings: Settings) -> None:
        self._identity = identity
        self._admission = admission
        self._transport = transport
        self._settings = settings
        self._ticks = 0
        # Node id -> its address in the membership that was applied last.
        self._recorded: dict[str, str] = {}
        # Node id -> the address to dial, also of members that are not dialed.
        self._addresses: dict[str, str] = {}
        self.dialed: set[str] = set()
        """The nodes that this peer is connected to, or tries to connect to."""
        self._leader = ""
        self._leaderless = False
        # Node id -> its hello, for nodes that are bound at an index that this peer has not applied yet.
        self._newer: dict[str, Hello] = {}
        # Node id -> the ticks until its link is closed. A removed member releases its leases meanwhile. This counts
        # down, because ``_ticks`` is stale in a quiet cluster.
        self._leaving: dict[str, int] = {}
        # Node id -> its last known address, while this peer joins again.
        self._last_known: dict[str, str] = {}
        self._log = get_logger("addresses", node=identity.node_id)

    def follow(self, membership: Membership) -> None:
        """Follow a membership that was applied. A changed address in it replaces the address of an earlier hello."""
        for node_id, record in membership.members.items():
            if node_id != self._identity.node_id and self._recorded.get(node_id) != record.address:
                self._recorded[node_id] = record.address
                if self._leaving.pop(node_id, None) is not None:
                    self._disconnect(node_id)  # the connection belongs to the removed member of that id
                self._dial(node_id, record.address)
        for node_id in sorted(filter(self._admission.is_superseded, self._recorded)):
            self._disconnect(node_id)  # it was replaced, and learns that from the refusal of its next dial
        for node_id in sorted(self._recorded.keys() - membership.ids):
            del self._recorded[node_id]
            self._leaving[node_id] = 2 * self._settings.election_ticks
        self._dial_needed()

    def admitted(self, hello: Hello, *, replaces: bool) -> None:
        """Note the address of a peer that was admitted.

        When the peer ``replaces`` an earlier incarnation, the connections of that one are closed: it may still run, and
        its frames must not be taken for those of the new incarnation.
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
        """Dial a node that, by its hello, became a member after the end of our log. It may be the leader, and the
        members that this peer knows may all be gone.
        """
        newer = hello.bound_index > self._admission.applied_index
        if newer and hello.address and (hello.node_id in self._newer or len(self._newer) < NEWER_MAX):
            self._newer[hello.node_id] = hello
            self._dial(hello.node_id, hello.address)

    def moved(self, moved: Moved) -> None:
        """Dial a member at the new address that another member has forwarded, unless it is connected. The handshake
        shows whether the member is there.
        """
        if (
            moved.node_id in self._recorded
            and self._admission.known_incarnation(moved.node_id) in ("", moved.incarnation)
            and not self.connected(moved.node_id)
        ):
            self._dial(moved.node_id, moved.address)

    def dial_discovered(self, hello: Hello) -> None:
        """Dial a member that has answered at one of this peer's given addresses, or has dialed and refused it."""
        self._dial_newer(hello)
        if hello.address:
            self.moved(Moved(hello.node_id, hello.incarnation, hello.address))

    def disconnect_all(self) -> None:
        """Close all connections: this peer rejoins under another incarnation, and admits the others again."""
        self._last_known.update(self._addresses)
        for node_id in sorted({*self._recorded, *self._newer, *self._leaving}):
            self._disconnect(node_id)
        self._recorded.clear()
        self._newer.clear()
        self._leaving.clear()

    def called_by(self, hello: Hello) -> None:
        """A peer has dialed this one while it joins again. All members may have moved since its last entry."""
        has_room = (
            hello.node_id in self._last_known or len(self._last_known) < len(self._admission.membership.ids) + NEWER_MAX
        )
        if has_room and self._admission.recognizes(hello):
            self._last_known[hello.node_id] = hello.address

    def tick(self, ticks: int, leader: str, silent_ticks: int) -> None:
        """Act on the passing of a heartbeat interval. The last ``leader`` has been silent for ``silent_ticks``."""
        self._ticks = ticks
        for node_id in list(self._leaving):
            self._leaving[node_id] -= 1
            if not self._leaving[node_id]:
                del self._leaving[node_id]
                self._disconnect(node_id)
        self._drop_known_newer()
        leaderless = silent_ticks >= LEADERLESS_TIMEOUTS * self._settings.election_ticks
        if (leader, leaderless) != (self._leader, self._leaderless):
            self._leader, self._leaderless = leader, leaderless
            self._dial_needed()
        if ticks % self._settings.election_ticks == 0:
            self._forward_addresses()
            self._disconnect_unneeded()
            self._update_dial_rates()

    def dial_senders(self, last_contact: Mapping[str, int]) -> None:
        """Dial members at the address of their hello, if their frames arrive and the dialed address does not answer.

        A peer that catches up applies addresses of the past. ``last_contact`` has the tick of each member's last frame.
        """
        for hello in self._admission.moved():
            if last_contact.get(hello.node_id, -math.inf) >= self._ticks - 1 and not self.connected(hello.node_id):
                self._dial(hello.node_id, hello.address)

    def _drop_known_newer(self) -> None:
        """Forget the newer nodes that our log has reached by now, and disconnect those that are not members."""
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
                for node_id in self._recorded.keys() - {hello.node_id}:
                    self._transport.send(node_id, frame)

    def addresses(self) -> list[str]:
        """The addresses to ask after :meth:`disconnect_all`: those from hellos first, then those of the membership."""
        recorded = (record.address for record in self._admission.membership.members.values())
        others = [*self._last_known.values(), *recorded]
        return list(dict.fromkeys(address for address in others if address not in ("", self._identity.address)))

    def connected(self, node_id: str) -> bool:
        """Whether the connection on which this peer sends to the node is up."""
        return self._transport.is_connected(node_id)

    def _update_dial_rates(self) -> None:
        learners = self._admission.membership.learners
        for node_id in sorted(self.dialed):
            rarely = node_id in learners and node_id != self._leader and not self._leaderless
            self._transport.dial_rarely(node_id, rarely)

    def _needed(self, node_id: str) -> bool:
        return self._leaderless or needs_connection(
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
        """Keep a connection to the node, if one is needed. An invalid address is logged, and affects only this node."""
        self._addresses[node_id] = address
        if not self._needed(node_id):
            return
        self.dialed.add(node_id)
        try:
            self._transport.set_peer(node_id, address)
        except ConfigurationError as exc:
            self._log.error("member cannot be dialed", peer=node_id, address=address, reason=str(exc))
