"""Messages that are larger than a frame arrive complete and unchanged, or not at all."""

import dataclasses

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replikv.peer.membership.admission import Admission
from replikv.peer.network.fragments import FRAGMENT_BYTES_MAX, FragmentReceiver, FragmentSender
from replikv.peer.network.protocol import Fragment, MalformedFrameError, decode
from replikv.peer.network.sizes import ALWAYS_ACCEPTED_BYTES, SizeLimits, announced
from replikv.raft.membership import MemberRecord, Membership
from replikv.settings import KIB, MIB, Settings
from replikv.storage.base import Identity
from replikv.transport.base import Hello
from replikv.transport.memory import MemoryTransport

SETTINGS = Settings(frame_bytes_max=8 * MIB, outbox_bytes_max=20 * MIB)


class Wire(MemoryTransport):
    """Keeps the sent frames, and accepts ``room`` of them."""

    def __init__(self) -> None:
        super().__init__()
        self.sent: list[bytes] = []
        self.room = 1000

    def send(self, node_id: str, frame: bytes) -> bool:
        if len(self.sent) == self.room:
            return False
        self.sent.append(frame)
        return True


def sending(theirs: dict[str, str], ours: Settings = SETTINGS) -> tuple[FragmentSender, Wire]:
    """A sender from a to b, where b has announced these attributes."""
    admission = Admission(Identity("c1", "a", "a1", "", ""), Membership.of_voters({"a": "", "b": ""}))
    assert admission.admit(Hello(cluster_id="c1", node_id="b", incarnation="b1", attributes=theirs)) is None
    wire = Wire()
    return FragmentSender(wire, ours, SizeLimits(ours, admission, "a")), wire


def fragments(message: bytes, size: int, number: int = 1) -> list[Fragment]:
    return [
        Fragment(number, len(message), start, message[start : start + size]) for start in range(0, len(message), size)
    ]


def test_a_message_is_fragmented_only_if_it_exceeds_either_sides_frame_limit() -> None:
    small = dataclasses.replace(SETTINGS, entry_bytes_max=2 * MIB + KIB, frame_bytes_max=4 * MIB)
    for ours, theirs in ((SETTINGS, small), (small, SETTINGS)):
        sender, wire = sending(announced(theirs).for_hello(), ours)
        message = bytes(4 * MIB)
        assert sender.send("b", message)
        assert [message] == wire.sent
        message += b"more"
        assert sender.send("b", message)
        _, *frames = wire.sent
        assert FRAGMENT_BYTES_MAX == max(map(len, frames))
        receiver = FragmentReceiver(lambda _: 8 * MIB)
        wholes = [receiver.add("a", fragment, 1) for fragment in (decode(frame, "a", "b") for frame in frames)]  # type: ignore[arg-type]
        assert [None] * (len(frames) - 1) + [message] == wholes


def test_a_peer_that_restarts_with_larger_limits_ignores_its_own_stale_record() -> None:
    records = {"a": MemberRecord("", "a1", 1, {"entry": str(64 * KIB)})}
    admission = Admission(Identity("c1", "a", "a1", "", ""), Membership.of_voters({"a": ""}).with_records(records))
    assert SETTINGS.command_bytes_max == SizeLimits(SETTINGS, admission, "a").command_bytes_max


def test_a_member_that_has_announced_no_limit_gets_the_smallest_frames() -> None:
    sender, wire = sending({})
    assert sender.send("b", bytes(MIB))
    assert 64 * 1024 == max(map(len, wire.sent))


@pytest.mark.parametrize("nonsense", ["0", "1", "-1", "many", "9" * 30])
def test_invalid_size_attributes_fall_back_to_valid_limits(nonsense: str) -> None:
    sender, wire = sending({"frame": nonsense, "entry": nonsense, "value": nonsense})
    assert sender.send("b", bytes(MIB))
    assert MIB <= sum(map(len, wire.sent))
    sizes = sender._sizes
    sizes.check(ALWAYS_ACCEPTED_BYTES)
    assert sizes.batch_bytes_max > 0
    assert isinstance(sizes.differing(), dict)


def test_sending_stops_and_reports_failure_when_a_fragment_does_not_fit_the_outbox() -> None:
    sender, wire = sending(announced(SETTINGS).for_hello())
    wire.room = 3
    assert not sender.send("b", bytes(9 * MIB))
    assert 3 == len(wire.sent)


@given(st.data())
def test_a_reassembled_message_equals_the_sent_one(data: st.DataObject) -> None:
    """This holds even if fragments are lost, duplicated or reordered. Without faults, every message arrives."""
    messages = data.draw(st.lists(st.binary(min_size=1, max_size=30), min_size=1, max_size=4))
    sent = [fragment for number, message in enumerate(messages) for fragment in fragments(message, 7, number)]
    receiver = FragmentReceiver(lambda _: 30)
    assert messages == [whole for fragment in sent if (whole := receiver.add("a", fragment, 1)) is not None]

    arriving = data.draw(st.lists(st.sampled_from(sent), max_size=30))
    for fragment in arriving:
        whole = receiver.add("a", fragment, 1)
        assert whole in (None, messages[fragment.number])


def test_incomplete_messages_are_limited_in_size_and_expire() -> None:
    receiver = FragmentReceiver({"a": 10, "b": 10}.__getitem__)
    with pytest.raises(MalformedFrameError, match="a sent a message of 11 bytes, but its limit is 10"):
        receiver.add("a", Fragment(1, 11, 0, b"12345"), 1)
    first, second = fragments(b"1234567890", 5)
    for sender, ticks in (("a", 1), ("b", 2)):
        assert receiver.add(sender, first, ticks) is None
    receiver.expire(2)
    assert receiver.add("a", second, 3) is None
    assert b"1234567890" == receiver.add("b", second, 3)
