"""Which messages prove that a disk has lost entries that its peer acknowledged."""

from random import Random

import pytest

from replikv.peer.bootstrap.disk_rollback import RollbackCheck
from replikv.raft.core import Config
from replikv.raft.entries import Entry, HardState
from replikv.raft.membership import Membership
from replikv.raft.messages import AppendEntries, AppendEntriesResponse, Heartbeat
from replikv.raft.node import RawNode
from replikv.raft.stable import MemoryStorage


def follower():
    """In term 2, with five entries of term 1, of which three are known to be committed."""
    storage = MemoryStorage(Membership.of_voters({"a": "a", "b": "b", "c": "c"}))
    storage.append([Entry(index, 1, b"") for index in range(1, 6)])
    storage.hard_state = HardState(term=2, commit=3)
    return RawNode(Config(node_id="a", election_ticks=10), storage, Random(1)).raft


def heartbeat(term, commit):
    return Heartbeat(to="a", sender="b", term=term, commit=commit)


def append(index, term):
    return AppendEntries(to="a", sender="b", term=2, previous_index=index, previous_term=term)


def response(index, **fields):
    return AppendEntriesResponse(**{"to": "a", "sender": "b", "term": 3, "index": index} | fields)


@pytest.mark.parametrize(
    ("messages", "is_evidence"),
    [
        pytest.param([heartbeat(2, 5)], False, id="it has what it acknowledged"),
        pytest.param([heartbeat(2, 6)], True, id="its log is too short"),
        pytest.param([heartbeat(3, 6)], True, id="it has also forgotten the term"),
        pytest.param([heartbeat(1, 6)], False, id="a later leader may have truncated its log"),
        pytest.param([append(5, 2)], False, id="an ordinary conflict"),
        pytest.param([heartbeat(2, 4), append(5, 2)], False, id="a conflict beyond what it acknowledged"),
        pytest.param([heartbeat(2, 5), append(5, 2)], True, id="a conflict within what it acknowledged"),
        pytest.param([heartbeat(2, 5), heartbeat(2, 4), append(5, 2)], True, id="despite a delayed heartbeat"),
        pytest.param([heartbeat(2, 5), append(5, 1)], False, id="no conflict"),
        pytest.param([response(9, term=2)], False, id="a response to an earlier leader"),
    ],
)
def test_a_follower_detects_a_disk_rollback_only_if_it_lacks_entries_it_acknowledged(messages, is_evidence):
    check = RollbackCheck(follower())

    *earlier, last = [check.inspect(message) is not None for message in messages]

    assert (False, is_evidence) == (any(earlier), last)


@pytest.mark.parametrize(
    ("message", "is_evidence"),
    [
        pytest.param(response(6), False, id="its last entry"),
        pytest.param(response(7), True, id="an entry that it no longer has"),
        pytest.param(response(7, reject=True), False, id="a rejection"),
        pytest.param(response(7, term=2), False, id="an entry of an earlier term"),
        pytest.param(response(7, sender="x"), False, id="a peer that is not a member"),
    ],
)
def test_a_leader_detects_a_disk_rollback_if_a_follower_acknowledges_an_entry_it_lacks(message, is_evidence):
    raft = follower()
    raft.become_candidate()
    raft.become_leader()
    assert (6, 3) == raft.log.last_entry_id()

    assert is_evidence == (RollbackCheck(raft).inspect(message) is not None)
