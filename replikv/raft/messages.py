"""The messages that cores exchange, with one class for each RPC in the paper (figure 2) and the thesis.

Every message carries the sender's term, with two exceptions: ReadIndex and ReadIndexResponse have no term (0), and a
pre-vote carries the term of the election that would follow it (thesis 9.6). AppendEntriesResponse and
RequestVoteResponse depend on durable state, so the core queues them separately until that state is on disk.
"""

from dataclasses import dataclass

from replikv.raft.entries import Entry, SnapshotMetadata

__all__ = [
    "AppendEntries",
    "AppendEntriesResponse",
    "Heartbeat",
    "HeartbeatResponse",
    "InstallSnapshot",
    "Message",
    "ReadIndex",
    "ReadIndexResponse",
    "RequestVote",
    "RequestVoteResponse",
    "TimeoutNow",
    "TransferLeadership",
]


@dataclass(slots=True, kw_only=True)
class Message:
    """The base class for all messages. ``sender`` and ``to`` are node ids."""

    to: str
    sender: str = ""
    term: int = 0


@dataclass(slots=True, kw_only=True)
class AppendEntries(Message):
    """Entries that follow (previous_index, previous_term), and the leader's commit index (paper 5.3)."""

    previous_index: int = 0
    previous_term: int = 0
    entries: tuple[Entry, ...] = ()
    commit: int = 0


@dataclass(slots=True, kw_only=True)
class AppendEntriesResponse(Message):
    """Confirmation that the log matches up to ``index``, or a rejection.

    If ``reject`` is set, the log does not match at ``index``, which is the request's previous_index. A rejection also
    hints at where the logs may match: ``hint_index`` is the follower's highest index whose term is at most the
    request's previous_term, and ``hint_term`` is the term at that index (the optimization at the end of paper 5.3).
    """

    index: int = 0
    reject: bool = False
    hint_index: int = 0
    hint_term: int = 0


@dataclass(slots=True, kw_only=True)
class RequestVote(Message):
    """A candidate's request for a vote, or for a pre-vote if ``pre_vote`` is set (paper 5.2, thesis 9.6)."""

    last_index: int = 0
    last_term: int = 0
    pre_vote: bool = False
    transfer: bool = False
    """Whether the leader requested this campaign, in which case leader stickiness is bypassed (thesis 3.10, 4.2.3)."""
    commit: int = 0
    commit_term: int = 0


@dataclass(slots=True, kw_only=True)
class RequestVoteResponse(Message):
    """The response to a vote request. A granted pre-vote echoes the request's term; all others carry the voter's term.

    Both the request and the response carry the sender's commit index (0 if none). A removed voter may be the only
    member that knows its removal is committed, and therefore that the remaining voters no longer need its vote.
    """

    reject: bool = False
    pre_vote: bool = False
    commit: int = 0
    commit_term: int = 0


@dataclass(slots=True, kw_only=True)
class Heartbeat(Message):
    """A heartbeat. Unlike AppendEntries, it has no entries or log position, so it cannot conflict with the log.

    ``commit`` never exceeds the index at which the logs are known to match. ``read_position`` is the latest position in
    the leader's read queue when the heartbeat was sent (thesis 6.4).
    """

    commit: int = 0
    read_position: int = 0


@dataclass(slots=True, kw_only=True)
class HeartbeatResponse(Message):
    """Confirmation that the sender still follows the leader. It confirms all queued reads up to ``read_position``."""

    read_position: int = 0


@dataclass(slots=True, kw_only=True)
class InstallSnapshot(Message):
    """A snapshot for a follower that needs compacted entries. The snapshot data is sent separately (paper 7)."""

    snapshot: SnapshotMetadata


@dataclass(slots=True, kw_only=True)
class TimeoutNow(Message):
    """The leader's instruction to campaign immediately, sent during a leadership transfer (thesis 3.10)."""


@dataclass(slots=True, kw_only=True)
class TransferLeadership(Message):
    """A request to transfer leadership to ``transferee`` (thesis 3.10). Followers forward it to the leader."""

    transferee: str


@dataclass(slots=True, kw_only=True)
class ReadIndex(Message):
    """A follower's request for a linearizable read index (thesis 6.4). ``sender`` is preserved when it is forwarded.

    ``context`` is a request id chosen by the sender, and is echoed in the response.
    """

    context: int
    hops: int = 0
    """The number of times the request was forwarded.

    This is limited, so that a request cannot loop forever between nodes that each believe the other is the leader.
    """


@dataclass(slots=True, kw_only=True)
class ReadIndexResponse(Message):
    """The response to a ReadIndex. The read ``context`` is linearizable once the receiver has applied ``index``."""

    context: int
    index: int
