"""How commands reach the log: the leader packs them into entries, followers forward them, and refusals are explicit."""

from random import Random

import pytest
import trio
from own_session import Peer, sequences

from replikv.errors import OutcomeUnknownError, UnavailableError
from replikv.machine.cluster_settings import Versions, encode_upgrade
from replikv.machine.envelope import CommandKind, Envelope, pack_commands
from replikv.peer.leases.server import LeaseServer
from replikv.peer.membership.admission import Admission
from replikv.peer.membership.copies import WriteHold
from replikv.peer.network.fragments import FragmentSender
from replikv.peer.network.protocol import Forwarded, Refusal, decode
from replikv.peer.network.sizes import SizeLimits, entry_bytes_max
from replikv.peer.requests.proposer import Proposer
from replikv.raft.core import Config
from replikv.raft.entries import Entry
from replikv.raft.membership import Membership
from replikv.raft.messages import Heartbeat
from replikv.raft.node import RawNode
from replikv.raft.stable import MemoryStorage
from replikv.settings import KIB, Settings
from replikv.storage.base import Identity
from replikv.transport.memory import MemoryTransport

SETTINGS = Settings(value_bytes_max=KIB, key_bytes_max=KIB, command_bytes_max=4 * KIB, entry_bytes_max=8 * KIB)


class Outbox(MemoryTransport):
    """Keeps what is sent, for a test to look at; or takes nothing."""

    def __init__(self) -> None:
        super().__init__()
        self.takes = True
        self.sent: list[tuple[str, object]] = []

    def send(self, node_id: str, frame: bytes) -> bool:
        if self.takes:
            self.sent.append((node_id, decode(frame, "a", node_id)))
        return self.takes


class Side:
    """Peer a, with a session: it leads alone, until it is told otherwise, or follows b."""

    def __init__(self, nursery: trio.Nursery, *, leads: bool) -> None:
        membership = Membership.of_voters({"a": ""} if leads else {"a": "", "b": "", "c": ""})
        admission = Admission(Identity("c1", "a", "a1", "", ""), membership)
        sizes = SizeLimits(SETTINGS, admission, "a")
        self.storage = MemoryStorage(membership)
        self.node = RawNode(Config(node_id="a"), self.storage, Random(1))
        self.outbox = Outbox()
        self.peer = Peer(nursery)
        self.peer.register()
        self.proposer = Proposer(
            SETTINGS,
            sizes,
            self.node,
            FragmentSender(self.outbox, SETTINGS, sizes),
            self.peer.replica,
            self.peer.proposals,
            LeaseServer(self.peer.replica, SETTINGS.election_timeout_s, 0),
            WriteHold(self.node.raft, admission, self.peer.replica),
            100,
        )
        self.ticks = 0
        if leads:
            self.node.campaign()
            self.work()
        else:
            self.follow(1)

    def work(self) -> list[Entry]:
        """Do what the core wants done; the entries that it had written."""
        written: list[Entry] = []
        while self.node.has_ready():
            ready = self.node.ready()
            if ready.write is not None:
                written += ready.write.entries
                self.storage.apply(ready.write)
                self.node.persisted(ready.write)
            self.node.applied(ready.committed)
        return written

    def follow(self, term: int) -> None:
        """Hear of b as the leader of the term."""
        self.node.step(Heartbeat(to="a", sender="b", term=term))

    def turn(self) -> list[bytes]:
        """One turn; the data of the entries that were proposed."""
        self.proposer.flush()
        return [entry.data for entry in self.work() if entry.data]

    def tick(self) -> list[bytes]:
        """A tick, and a turn behind it."""
        self.ticks += 1
        self.proposer.tick(self.ticks)
        return self.turn()

    def forwarded(self) -> list[tuple[int, list[int]]]:
        """(number, sequences) of the batches that went to b since this was last asked."""
        sent, self.outbox.sent = self.outbox.sent, []
        return [(content.batch, sequences(content.commands)) for _, content in sent if isinstance(content, Forwarded)]

    def lose_leadership(self) -> None:
        """A newer leader is heard of."""
        self.follow(self.node.raft.term + 1)
        self.work()


@pytest.fixture
async def leader(nursery: trio.Nursery) -> Side:
    """One that leads."""
    return Side(nursery, leads=True)


@pytest.fixture
async def follower(nursery: trio.Nursery) -> Side:
    """One that follows b."""
    return Side(nursery, leads=False)


def command(size: int = 0, kind: CommandKind = CommandKind.MAP, payload: bytes = b"") -> bytes:
    """A command of another peer's, packed as it is forwarded."""
    return pack_commands([Envelope(kind, 0, 0, 0, payload or bytes(size)).encode()])


# -- the leader --------------------------------------------------------------------------------------------------------


async def test_forwarded_batches_are_proposed_in_arrival_order(leader: Side) -> None:
    """All batches from one driver iteration share an entry, and their senders get no acknowledgement."""
    leader.proposer.handle_forwarded("b", Forwarded(1, command(3)))
    leader.proposer.handle_forwarded("c", Forwarded(1, command(5)))

    assert [command(3) + command(5)] == leader.turn()
    assert [] == leader.turn()
    assert [] == leader.outbox.sent


async def test_a_duplicated_batch_is_proposed_once(leader: Side) -> None:
    """A late duplicate is not refused, because its sender would conclude that the original was refused too."""
    leader.proposer.handle_forwarded("b", Forwarded(1, command(3)))
    leader.proposer.handle_forwarded("b", Forwarded(1, command(3)))
    assert [command(3)] == leader.turn()

    leader.lose_leadership()
    leader.proposer.handle_forwarded("b", Forwarded(1, command(3)))

    assert [] == leader.outbox.sent


async def test_a_follower_refuses_a_batch_and_names_the_leader(follower: Side) -> None:
    """Batches travel only one hop, so the follower does not forward it."""
    follower.proposer.handle_forwarded("c", Forwarded(7, command(3)))

    assert [("c", Refusal(7, "b"))] == follower.outbox.sent
    assert [] == follower.turn()


async def test_a_batch_is_refused_if_leadership_is_lost_before_it_is_proposed(leader: Side) -> None:
    """It is not in any log, so its sender should not have to wait for a timeout."""
    leader.proposer.handle_forwarded("b", Forwarded(7, command(3)))
    leader.lose_leadership()

    assert [] == leader.turn()
    assert [("b", Refusal(7, "b"))] == leader.outbox.sent


async def test_entries_respect_the_size_limit(leader: Side) -> None:
    """Two batches that fit exactly share an entry, and the rest go in the next one."""
    half = SETTINGS.entry_bytes_max // 2 - len(command())
    for number, size in enumerate((half, half, half, 1)):
        leader.proposer.handle_forwarded("b", Forwarded(number, command(size)))

    assert [SETTINGS.entry_bytes_max, len(command(half)) + len(command(1))] == [len(data) for data in leader.turn()]


async def test_a_batch_too_large_for_any_entry_is_refused(leader: Side) -> None:
    """Its sender must have different settings. A batch of exactly the size that every member accepts is proposed."""
    largest = entry_bytes_max(SETTINGS) - len(command())
    leader.proposer.handle_forwarded("b", Forwarded(1, command(largest)))
    leader.proposer.handle_forwarded("b", Forwarded(2, command(largest + 1)))

    assert [command(largest)] == leader.turn()
    assert [("b", Refusal(2, "a"))] == leader.outbox.sent


@pytest.mark.parametrize(
    "commands",
    [
        pytest.param(command(kind=CommandKind.CLUSTER, payload=encode_upgrade(Versions(9, 9))), id="the leader's own"),
        pytest.param(pack_commands([b"short"]), id="shorter than a header"),
    ],
)
async def test_forwarded_leader_only_commands_are_dropped(leader: Side, commands: bytes) -> None:
    """An UPGRADE from a follower would stop every replica that does not support that version."""
    leader.proposer.handle_forwarded("b", Forwarded(1, commands))

    assert [] == leader.turn()


# -- the others --------------------------------------------------------------------------------------------------------


async def test_a_refused_batch_is_retried_at_the_next_tick(follower: Side) -> None:
    """With immediate retries, two peers that each think the other is the leader would loop."""
    await follower.peer.put(1)
    follower.turn()
    assert [(101, [1])] == follower.forwarded()

    follower.proposer.handle_refusal(Refusal(101, ""))
    follower.turn()
    assert [] == follower.forwarded()

    follower.tick()
    assert [(102, [1])] == follower.forwarded()


async def test_a_refused_large_command_is_retried_alone(follower: Side) -> None:
    """The leader may have refused it for its size, and it must not hold up the other commands in its batch."""
    for number in (1, 10**3000, 2):
        await follower.peer.put(number)
    follower.turn()
    assert [(101, [1, 2]), (102, [3])] == follower.forwarded()

    follower.proposer.handle_refusal(Refusal(101, "b"))
    follower.tick()
    assert [(103, [1]), (104, [2])] == follower.forwarded()


async def test_a_refused_batch_goes_to_a_new_leader_at_once(follower: Side) -> None:
    """The previous leader's refusal says nothing about the new leader."""
    await follower.peer.put(1)
    follower.turn()
    follower.proposer.handle_refusal(Refusal(101, ""))
    follower.proposer.reset()

    follower.turn()

    assert [(101, [1]), (102, [1])] == follower.forwarded()


async def test_a_batch_that_the_transport_rejects_does_not_count_as_sent(follower: Side) -> None:
    """It is retried at the next tick. A command that times out before then raises UnavailableError."""
    follower.outbox.takes = False
    await follower.peer.put(1, deadline=5.0)
    await follower.peer.put(2)
    follower.turn()
    follower.peer.proposals.expire(5.0, lambda: UnavailableError("not applied"), lambda: "why")
    assert isinstance((await follower.peer.settled())[1], UnavailableError)

    follower.outbox.takes = True
    follower.turn()
    assert [] == follower.forwarded()
    follower.tick()
    assert [[2]] == [taken for _, taken in follower.forwarded()]


async def test_a_late_refusal_of_a_retried_batch_is_ignored(follower: Side) -> None:
    """The first attempt may be in the next leader's log, so the outcome stays unknown."""
    await follower.peer.put(1, deadline=5.0)
    follower.turn()
    follower.proposer.forget_forwarded()
    follower.peer.proposals.retry_all()
    follower.turn()
    assert [(101, [1]), (102, [1])] == follower.forwarded()

    follower.proposer.handle_refusal(Refusal(101, ""))
    follower.proposer.handle_refusal(Refusal(102, ""))
    follower.peer.proposals.expire(5.0, lambda: UnavailableError("not applied"), lambda: "why")

    assert isinstance((await follower.peer.settled())[1], OutcomeUnknownError)


async def test_a_refusal_that_arrives_after_two_election_timeouts_is_ignored(follower: Side) -> None:
    """Forwarded batches are forgotten by then to bound memory. Their commands are retried when they are overdue."""
    await follower.peer.put(1, deadline=5.0)
    follower.turn()
    for _ in range(2 * SETTINGS.election_ticks + 1):
        follower.tick()

    follower.proposer.handle_refusal(Refusal(101, ""))
    follower.tick()

    assert [(101, [1])] == follower.forwarded()
