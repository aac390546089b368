"""The session table, which provides exactly-once semantics (thesis, section 6.3)."""

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from replikv.errors import InternalError
from replikv.machine.envelope import ResultStatus
from replikv.machine.sessions import Sessions, SessionsRestorer

UNKNOWN = bytes([ResultStatus.UNKNOWN_SESSION])
STALE = bytes([ResultStatus.STALE])
BEYOND = bytes([ResultStatus.BEYOND_WINDOW])
SEALED = bytes([ResultStatus.SEALED])


class Client:
    """Sends commands to a table, and counts the executed ones."""

    def __init__(self, **limits: int) -> None:
        self.sessions = Sessions(**limits)
        self.position = 0
        self.executed: Counter[bytes] = Counter()

    def register(self, nonce: int = 1, node_id: bytes = b"a") -> int:
        self.position += 1
        return self.sessions.register(self.position, nonce, node_id)

    def execute(self, command: bytes, offset: int) -> bytes:
        self.executed[command[offset:]] += 1
        return b"\0" + command[offset:]

    def send(self, session: int, sequence: int, below: int = 0, payload: bytes | None = None) -> bytes:
        self.position += 1
        command = b"--" + (b"%d" % sequence if payload is None else payload)
        return self.sessions.answer(self.position, session, sequence, below, self.execute, command, 2)

    def seal(self, session: int, target: int, below: int = 0) -> bytes:
        self.position += 1
        return self.sessions.seal(self.position, session, target, below)


def restored(sessions: Sessions) -> Sessions:
    restorer = SessionsRestorer()
    for chunk in sessions.snapshot():
        restorer.feed(chunk)
    return restorer.finish()


def test_a_duplicate_command_gets_the_cached_result_and_is_not_executed() -> None:
    """Only the sequence number identifies a duplicate. Its payload is ignored."""
    client = Client()
    session = client.register()

    assert b"\x003" == client.send(session, 3)
    assert b"\x003" == client.send(session, 3, payload=b"other")
    assert {b"3": 1} == client.executed
    assert b"\x003" == client.sessions.result(session, 3)
    assert client.sessions.result(session, 4) is client.sessions.result(99, 3) is None


def test_commands_may_arrive_out_of_sequence_order() -> None:
    client = Client()
    session = client.register()
    answers = [client.send(session, sequence) for sequence in (7, 0, 3, 1)]

    assert [b"\x007", b"\x000", b"\x003", b"\x001"] == answers


def test_the_low_watermark_discards_results_and_never_moves_back() -> None:
    """An acknowledged sequence number stays STALE, even after a delayed command with a lower watermark."""
    client = Client()
    session = client.register()
    for sequence in range(5):
        client.send(session, sequence)

    assert b"\x005" == client.send(session, 5, below=4)
    assert [4, 5] == sorted(client.sessions.table[session].results)
    assert STALE == client.send(session, 3)
    assert b"\x006" == client.send(session, 6, below=1)
    assert STALE == client.send(session, 3)
    assert STALE == client.send(session, 7, below=8)
    assert {} == client.sessions.table[session].results
    assert 0 == client.sessions.table[session].result_bytes


def test_the_low_watermark_can_jump_far_ahead() -> None:
    """The cost depends on the number of discarded results, not on the size of the jump."""
    client = Client()
    session = client.register()
    client.send(session, 0)
    client.send(session, 2**64 - 1, below=2**64 - 2)

    assert {2**64 - 1} == set(client.sessions.table[session].results)
    assert 2 + len("18446744073709551615") - 1 == client.sessions.table[session].result_bytes


def test_advancing_the_low_watermark_keeps_unacknowledged_results() -> None:
    """The result at the watermark itself is kept."""
    client = Client()
    session = client.register()
    client.send(session, 10)
    client.send(session, 11)

    assert b"\x0011" == client.send(session, 11, below=11)
    assert STALE == client.send(session, 10)
    assert {b"10": 1, b"11": 1} == client.executed


def test_a_sequence_beyond_the_window_is_rejected_until_the_watermark_advances() -> None:
    client = Client(window=4)
    session = client.register()

    assert BEYOND == client.send(session, 4)
    assert b"\x003" == client.send(session, 3)
    assert b"\x004" == client.send(session, 4, below=1)
    assert {b"3": 1, b"4": 1} == client.executed


def test_the_size_of_cached_results_is_bounded() -> None:
    """Above the limit, a client's new commands are rejected until it acknowledges some results. The new command can
    carry that acknowledgement.
    """
    client = Client(result_bytes_max=1000)
    session = client.register()
    client.send(session, 0, payload=b"x" * 600)
    client.send(session, 1, payload=b"x" * 600)

    assert BEYOND == client.send(session, 2)
    assert b"\0" + b"x" * 600 == client.send(session, 1)
    assert b"\x002" == client.send(session, 2, below=1)


def test_the_command_at_the_low_watermark_is_always_executed() -> None:
    """Otherwise, a client that waits for its result could never acknowledge anything."""
    client = Client(result_bytes_max=1000)
    session = client.register()
    client.send(session, 2, payload=b"x" * 1200)

    assert BEYOND == client.send(session, 1)
    assert b"\x000" == client.send(session, 0)
    assert b"\x001" == client.send(session, 1, below=1)


def test_commands_of_an_unknown_or_evicted_session_are_never_executed() -> None:
    client = Client(sessions_max=2)
    first = client.register()

    assert UNKNOWN == client.send(first + 77, 0)
    client.register()
    client.register()
    assert UNKNOWN == client.send(first, 0)
    assert UNKNOWN == client.seal(first, 0)
    assert {} == client.executed


def test_the_least_recently_used_session_is_evicted() -> None:
    """Every command counts as a use of its session, including rejected commands and seals."""
    client = Client(sessions_max=3, window=1)
    one, two, three = client.register(), client.register(), client.register()
    client.send(one, 0)
    client.send(three, 99)
    client.seal(two, 0)
    client.register()

    assert [two, three] == list(client.sessions.table)[:2]
    client.send(three, 99)
    client.register()
    assert three in client.sessions.table
    assert two not in client.sessions.table


def test_a_duplicate_registration_does_not_revive_an_evicted_session() -> None:
    """It opens a new session with a new id, so the evicted session's commands cannot be executed twice."""
    client = Client(sessions_max=1)
    first = client.register(nonce=5)
    client.send(first, 0)
    second = client.register(nonce=5)

    assert first != second
    assert UNKNOWN == client.send(first, 0)
    assert {b"0": 1} == client.executed


def test_a_registration_is_found_by_its_nonce() -> None:
    """The lookup returns the newest session with that nonce and node id, both before and after a restore."""
    client = Client()
    client.register(nonce=5, node_id=b"a")
    newest = client.register(nonce=5, node_id=b"a")
    client.register(nonce=5, node_id=b"b")

    for sessions in (client.sessions, restored(client.sessions)):
        assert newest == sessions.find(5, "a")
        assert sessions.find(6, "a") is None


def test_sealing_an_executed_command_returns_its_result() -> None:
    """Sealing it again returns the same result."""
    client = Client()
    session = client.register()
    client.send(session, 2)

    assert b"\x002" == client.seal(session, 2) == client.seal(session, 2)


def test_a_sealed_command_is_never_executed() -> None:
    """If the command arrives later, its result is SEALED, and it is not executed."""
    client = Client()
    session = client.register()

    assert SEALED == client.seal(session, 2) == client.send(session, 2) == client.seal(session, 2)
    assert b"\x001" == client.send(session, 1)
    assert {b"1": 1} == client.executed


def test_a_seal_outside_the_window_is_rejected() -> None:
    """Below the low watermark, the client already had the result. Above the window, there is no room to record the
    seal.
    """
    client = Client(window=4)
    session = client.register()

    assert STALE == client.seal(session, 0, below=1)
    assert BEYOND == client.seal(session, 5)
    assert b"\x004" == client.send(session, 4)


def test_a_snapshot_is_isolated_from_later_commands() -> None:
    client = Client()
    session = client.register()
    client.send(session, 0)
    expected = list(client.sessions.snapshot())
    snapshot = client.sessions.snapshot()
    client.send(session, 1, below=1)
    client.register()

    assert expected == list(snapshot)


@settings(max_examples=80)
@given(
    st.lists(
        st.tuples(
            st.sampled_from(["register", "send", "send", "seal"]),
            st.integers(1, 12),
            st.integers(0, 12),
            st.integers(0, 10),
        ),
        max_size=60,
    ),
    st.integers(0, 60),
)
def test_a_restored_table_gives_the_same_results(steps: list[tuple[str, int, int, int]], when: int) -> None:
    """Results, evictions and snapshots are functions of the log, with or without a restore in between."""
    one, other = (Client(sessions_max=3, window=6, result_bytes_max=6) for _ in range(2))
    for index, (step, session, sequence, below) in enumerate(steps):
        if index == when:
            other.sessions = restored(other.sessions)
        for client in (one, other):
            if step == "register":
                client.register(sequence)
        if step == "send":
            assert one.send(session, sequence, below) == other.send(session, sequence, below)
        elif step == "seal":
            assert one.seal(session, sequence, below) == other.seal(session, sequence, below)
        for kept in one.sessions.table.values():
            assert sum(map(len, kept.results.values())) == kept.result_bytes
            assert all(kept.low_watermark <= sequence < kept.low_watermark + 6 for sequence in kept.results)
    assert len(one.sessions.table) <= 3
    assert list(one.sessions.snapshot()) == list(other.sessions.snapshot())


@pytest.mark.parametrize(
    "chunks",
    [[], [b""], [b"\x02" + b"\0" * 16], [b"\x01" + b"\0" * 16, b"\x07"], [b"\x01" + b"\0" * 16, b"\x01" + b"\0" * 12]],
)
def test_an_invalid_snapshot_raises_internal_error(chunks: list[bytes]) -> None:
    restorer = SessionsRestorer()

    def restore() -> None:
        for chunk in chunks:
            restorer.feed(chunk)
        restorer.finish()

    with pytest.raises(InternalError):
        restore()
