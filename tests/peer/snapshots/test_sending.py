"""Sending snapshots: one report for each transfer, a limited number at a time, and a limited rate."""

import random
from collections.abc import Iterable, Iterator

import pytest
import trio
import trio.testing
from snapshot_channels import (
    Follower,
    MemoryChannel,
    OneWay,
    begin,
    channel_pair,
    end_of,
    finish,
    metadata_at,
    sender,
    state,
    stored,
)

from replikv.machine.base import StateMachine
from replikv.machine.cluster_settings import encode_upgrade
from replikv.machine.envelope import CommandKind, Envelope
from replikv.machine.replica import Replica
from replikv.peer.network.protocol import SnapshotHeader, decode
from replikv.peer.snapshots.channel import (
    ACCEPTED,
    CHUNK,
    IDLE_TIMEOUT_S,
    KEEPALIVE,
    KEEPALIVE_INTERVAL_S,
    REFUSED,
    RESPONSE_TIMEOUT_S,
    SnapshotRefusedError,
    TransferTimeoutError,
    encode_resume,
)
from replikv.settings import Settings
from replikv.transport.base import Channel


@pytest.fixture
async def follower(nursery: trio.Nursery) -> Follower:
    return Follower(nursery)


class Stopped(OneWay):
    """Opens channels to processes that accept a few frames, send the given answers, and then stop."""

    def __init__(self, follower: Follower, *answers: bytes) -> None:
        super().__init__(follower)
        self.theirs: dict[str, MemoryChannel] = {}
        self.asked: list[str] = []
        self._answers = answers

    async def open_channel(self, node_id: str) -> Channel:
        ours, theirs = channel_pair()
        for answer in self._answers:
            await theirs.send(answer)
        self.theirs[node_id] = theirs
        self.asked.append(node_id)
        return ours


async def test_a_sent_snapshot_is_stored_installed_and_reported(follower: Follower) -> None:
    leader = state(1000)
    sending, reports = sender(stored(leader, 9), OneWay(follower))
    await sending.send("b", 3, 9)
    assert [("b", False)] == reports
    assert {} == sending.sending
    assert leader.digest() == follower.replica.digest()
    (received,) = follower.installed
    assert ("a", 3, metadata_at(9)) == (received.sender, received.term, received.metadata)
    with follower.storage.open_snapshot(9) as (_, chunks):
        assert list(leader.snapshot()) == list(chunks)


async def test_an_unreachable_follower_is_reported(follower: Follower) -> None:
    """This is not an error: the core requests another attempt later."""
    sending, reports = sender(stored(state(1), 9), OneWay(follower))
    await sending.send("nobody", 1, 9)
    assert [("nobody", True)] == reports


async def test_one_snapshot_at_a_time_goes_to_a_follower(follower: Follower, nursery: trio.Nursery) -> None:
    """If the core requests another one during a transfer, the report of that transfer answers both."""
    sending, reports = sender(stored(state(10), 9), OneWay(follower))
    await follower.lock.acquire()
    nursery.start_soon(sending.send, "b", 1, 9)
    await trio.testing.wait_all_tasks_blocked()
    await sending.send("b", 1, 9)
    assert [] == reports
    follower.lock.release()
    await trio.testing.wait_all_tasks_blocked()
    assert [("b", False)] == reports


async def test_an_up_to_date_follower_refuses_a_snapshot(follower: Follower) -> None:
    """It does not replace its snapshot by an older one. Its core learns of the offer, and answers with its index."""
    channel = await begin(follower, index=9)
    assert encode_resume(0) == await channel.receive()
    assert ACCEPTED == await finish(channel, state(10))
    sending, reports = sender(stored(state(1), 9), OneWay(follower))
    await sending.send("b", 1, 9)
    assert [("b", True)] == reports
    assert 1 == len(follower.installed)
    assert [9] == follower.known


async def test_concurrent_transfers_are_limited(follower: Follower, nursery: trio.Nursery) -> None:
    """The others wait in the order of the requests, before they open a channel."""
    transport = Stopped(follower)
    sending, reports = sender(stored(state(1), 9), transport, Settings(snapshot_sends_max=2))
    for node_id in "bcdef":
        nursery.start_soon(sending.send, node_id, 1, 9)
        await trio.testing.wait_all_tasks_blocked()
    assert ["b", "c"] == transport.asked
    assert list("bcdef") == list(sending.sending)
    assert list("def") == [node_id for node_id, transfer in sending.sending.items() if transfer.waiting]
    await transport.theirs["c"].aclose()
    await trio.testing.wait_all_tasks_blocked()
    await transport.theirs["b"].send(REFUSED + b"no")
    await trio.testing.wait_all_tasks_blocked()
    assert ["b", "c", "d", "e"] == transport.asked
    assert [("c", True), ("b", True)] == reports
    assert list("def") == list(sending.sending)


async def test_a_cancelled_transfer_is_reported_exactly_once(follower: Follower) -> None:
    """This holds whether the transfer is just starting, waiting for a slot or sending."""
    transport = Stopped(follower, encode_resume(0))
    sending, reports = sender(stored(state(5000), 9), transport, Settings(snapshot_sends_max=1))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(sending.send, "b", 1, 9)
        await trio.testing.wait_all_tasks_blocked()
        nursery.start_soon(sending.send, "c", 1, 9)
        await trio.testing.wait_all_tasks_blocked()
        nursery.start_soon(sending.send, "d", 1, 9)
        nursery.cancel_scope.cancel()
    assert [("b", True), ("c", True), ("d", True)] == sorted(reports)
    assert {} == sending.sending
    assert ["b"] == transport.asked


async def test_transfers_share_one_rate_limit(autojump_clock: trio.abc.Clock, nursery: trio.Nursery) -> None:
    """Three transfers take three times as long as one. A throttled sender sends keep-alive frames in time."""
    chunks = list(state(3000).snapshot())
    size = sum(map(len, chunks))
    settings = Settings(snapshot_sends_max=4, snapshot_send_bytes_per_s=max(1, size // 60))
    followers = [Follower(nursery) for _ in range(4)]
    storage = stored(state(3000), 9)

    class Star(OneWay):
        async def open_channel(self, node_id: str) -> Channel:
            channel = followers[int(node_id)].accept()
            self.opened.append(channel)
            return channel

    for first, count in ((0, 1), (1, 3)):
        transport = Star(followers[0])
        sending, reports = sender(storage, transport, settings)
        started = trio.current_time()
        async with trio.open_nursery() as sends:
            for number in range(count):
                sends.start_soon(sending.send, str(first + number), 1, 9)
        took_s = trio.current_time() - started
        assert took_s == pytest.approx(60 * count, rel=0.1)
        assert [False] * count == [failed for _, failed in reports]
        gaps = [late - early for c in transport.opened for early, late in zip(c.sent_at, c.sent_at[1:], strict=False)]
        assert max(gaps) < IDLE_TIMEOUT_S / 2
        assert all(channel.signs_of_life for channel in transport.opened)


async def test_both_sides_report_the_progress_of_a_transfer(autojump_clock: trio.abc.Clock, follower: Follower) -> None:
    """Both sides have the start, the number of bytes and the time of the last progress."""
    chunks = list(state(10_000).snapshot())
    size = sum(map(len, chunks))
    sending, _ = sender(stored(state(10_000), 9), OneWay(follower), Settings(snapshot_send_bytes_per_s=size // 10))
    started = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(sending.send, "b", 1, 9)
        await trio.sleep(5.0)
        out, incoming = sending.sending["b"], follower.receiver.receiving["a"]
        assert (started, False) == (out.since, out.waiting)
        assert out.moved_bytes == pytest.approx(size / 2, rel=0.15)
        assert incoming.moved_bytes == out.moved_bytes
        assert started + 4.0 < out.moved_at == incoming.moved_at <= started + 5.0
    assert {} == follower.receiver.receiving


@pytest.mark.parametrize(
    ("answers", "limit_s"),
    [((), RESPONSE_TIMEOUT_S), ((encode_resume(0),), IDLE_TIMEOUT_S), ((encode_resume(10**6),), RESPONSE_TIMEOUT_S)],
    ids=["never-begins", "takes-nothing", "never-ends"],
)
async def test_a_transfer_to_a_stalled_follower_times_out_and_is_reported(
    autojump_clock: trio.abc.Clock, follower: Follower, answers: tuple[bytes, ...], limit_s: float
) -> None:
    """A paused process keeps its connection open, and would otherwise block other transfers."""
    transport = Stopped(follower, *answers)
    sending, reports = sender(stored(state(3000), 9), transport)
    started = trio.current_time()
    await sending.send("b", 1, 9)
    assert [("b", True)] == reports
    assert trio.current_time() - started == pytest.approx(limit_s, abs=1.0)


@pytest.mark.parametrize("answer", [b"", b"\x01", b"\x01\x00", b"\x07", REFUSED + b"\xff"])
async def test_an_invalid_response_fails_the_transfer(follower: Follower, answer: bytes) -> None:
    sending, reports = sender(stored(state(1), 9), Stopped(follower, answer))
    await sending.send("b", 1, 9)
    assert [("b", True)] == reports


class Blob(StateMachine):
    """A state in one large chunk."""

    def __init__(self, blob: bytes = b"") -> None:
        self.blob = blob

    def apply(self, position: int, command: bytes) -> bytes:
        return b""

    def snapshot(self) -> Iterator[bytes]:
        return iter([self.blob])

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.blob = b"".join(chunks)


@pytest.mark.portable
async def test_a_large_chunk_of_a_custom_machine_goes_through(nursery: trio.Nursery) -> None:
    """Frames stay far below their limit, whatever the size of the machine's chunks."""
    blob = random.Random(1).randbytes(20 * 1024 * 1024)
    leader = Replica(Blob(blob))
    leader.apply(Envelope(CommandKind.CLUSTER, 0, 0, 0, encode_upgrade(leader.supported_versions)).encode())
    machine = Blob()
    follower = Follower(nursery, replica=Replica(machine))
    transport = OneWay(follower)
    sending, reports = sender(stored(leader, 9), transport)
    await sending.send("b", 1, 9)
    assert [("b", False)] == reports
    assert blob == machine.blob
    assert leader.digest() == follower.replica.digest()
    assert max(map(len, transport.opened[0].sent)) < 2 * 64 * 1024


class Answering:
    """A process that has requested a snapshot over its own channel, and sends ``had``."""

    def __init__(self, nursery: trio.Nursery, had: int = 0, last: bytes = ACCEPTED) -> None:
        self.ours, self.theirs = channel_pair()
        self.frames: list[bytes] = []
        nursery.start_soon(self._serve, had, last)

    async def _serve(self, had: int, last: bytes) -> None:
        while (frame := await self.theirs.receive())[:1] == KEEPALIVE:
            self.frames.append(frame)
        self.frames.append(frame)
        await self.theirs.send(encode_resume(had))
        while not self.frames[-1].startswith(b"\x03"):
            self.frames.append(await self.theirs.receive())
        await self.theirs.send(last)


async def test_a_request_over_a_channel_gets_the_newest_snapshot(follower: Follower, nursery: trio.Nursery) -> None:
    """The requester gets the header, the chunks and the END frame. The call returns the snapshot's metadata, and
    reports nothing to the Raft core.
    """
    sending, reports = sender(stored(state(3), 9), OneWay(follower))
    asker = Answering(nursery)
    assert metadata_at(9) == await sending.send_over(asker.ours, 4, 5, "d")
    header, *chunks, end = asker.frames
    assert SnapshotHeader(4, metadata_at(9)) == decode(header, "a", "d")
    assert [CHUNK + chunk for chunk in state(3).snapshot()] == chunks
    assert end_of(state(3).snapshot()) == end
    assert [] == reports
    assert {} == sending.joining


async def test_the_digest_covers_skipped_chunks(follower: Follower, nursery: trio.Nursery) -> None:
    sending, _ = sender(stored(state(1000), 9), OneWay(follower))
    asker = Answering(nursery, had=5)
    await sending.send_over(asker.ours, 4, 5, "d")
    _, *chunks, end = asker.frames
    assert [CHUNK + chunk for chunk in list(state(1000).snapshot())[5:]] == chunks
    assert end_of(state(1000).snapshot()) == end


async def test_a_waiting_requester_gets_keep_alive_frames(
    autojump_clock: trio.abc.Clock, follower: Follower, nursery: trio.Nursery
) -> None:
    """Without them, it would time out while waiting for a send slot."""
    transport = Stopped(follower)
    sending, _ = sender(stored(state(1), 9), transport, Settings(snapshot_sends_max=1))
    nursery.start_soon(sending.send, "b", 1, 9)
    await trio.testing.wait_all_tasks_blocked()
    asker = Answering(nursery)
    nursery.start_soon(sending.send_over, asker.ours, 4, 9, "d")
    await trio.sleep(4.5 * KEEPALIVE_INTERVAL_S)
    assert [KEEPALIVE] * 4 == asker.frames
    assert sending.joining["d"].waiting
    await transport.theirs["b"].aclose()
    await trio.testing.wait_all_tasks_blocked()
    assert end_of(state(1).snapshot()) == asker.frames[-1]


async def test_a_failed_requested_transfer_raises_and_frees_its_slot(
    autojump_clock: trio.abc.Clock, follower: Follower, nursery: trio.Nursery
) -> None:
    """The exception tells whether the requester refused, timed out or disconnected."""
    sending, _ = sender(stored(state(1), 9), OneWay(follower), Settings(snapshot_sends_max=1))
    with pytest.raises(SnapshotRefusedError, match="no room"):
        await sending.send_over(Answering(nursery, last=REFUSED + b"no room").ours, 4, 9, "d")
    ours, theirs = channel_pair()
    with pytest.raises(TransferTimeoutError):
        await sending.send_over(ours, 4, 9, "d")
    ours, theirs = channel_pair()
    await theirs.aclose()
    with pytest.raises(trio.BrokenResourceError):
        await sending.send_over(ours, 4, 9, "d")
    assert {} == sending.joining
    await sending.send_over(Answering(nursery).ours, 4, 9, "d")
