"""Invariants for the leader's read lease.

A follower that answers a heartbeat promises not to vote for a while. The lease must expire before those promises do,
and followers must keep them.

An actual stale read requires a partition, an election and a read within a tenth of a second. These checks detect the
underlying bug without that coincidence.
"""

from typing import Final, NamedTuple

from replikv.peer.driver import Driver
from replikv.raft.messages import Heartbeat, Message, RequestVote, RequestVoteResponse, TimeoutNow
from replikv.testing.simulator.base_process import BaseProcess
from replikv.testing.simulator.election_invariants import is_majority
from replikv.testing.simulator.world import World, violated

__all__ = ["ReadLeaseInvariants"]

_SLACK_S: Final = 1e-6


class _Promise(NamedTuple):
    """A follower's promise not to vote in a later term for ``lasts_s`` seconds."""

    term: int
    since: float
    lasts_s: float


class ReadLeaseInvariants:
    """Tracks, in simulated time, the followers' promises not to vote."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._promises: dict[str, _Promise] = {}
        # The terms of elections triggered by a leadership transfer. Followers may vote in these despite their promises.
        self._transfers: set[int] = set()
        self._transferring_terms: set[int] = set()
        self._checked: dict[str, tuple[float, int]] = {}

    def stepped(self, process: BaseProcess, driver: Driver, message: Message) -> None:
        """Record that a follower, by answering a heartbeat, has promised not to vote for a while."""
        settings = driver.settings
        if settings.lease_reads and isinstance(message, Heartbeat) and message.term == driver.node.raft.term:
            lasts_s = (settings.election_ticks - 1) * settings.heartbeat_interval_s / process.host.rate
            self._promises[driver.node_id] = _Promise(message.term, self._world.now, lasts_s)

    def binds(self, node_id: str) -> bool:
        """Return whether a node's most recent promise not to vote is still in force."""
        promise = self._promises.get(node_id)
        return promise is not None and self._world.now - promise.since < 0.9 * promise.lasts_s

    def sending(self, message: Message) -> None:
        """Check that a node does not vote or request votes while it has promised not to.

        This runs when the message is created, because a disk write may delay sending it.
        """
        if isinstance(message, RequestVote) and message.transfer:
            self._transfers.add(message.term)
        elif isinstance(message, TimeoutNow):
            self._transferring_terms.add(message.term)
        votes = isinstance(message, RequestVote) or (isinstance(message, RequestVoteResponse) and not message.reject)
        if (
            votes
            and message.to != message.sender
            and message.term not in self._transfers
            and (promise := self._promises.get(message.sender))
        ):
            after_s = self._world.now - promise.since
            if message.term > promise.term and after_s < 0.9 * promise.lasts_s:
                violated(
                    "no votes during a read lease",
                    f"{message.sender} voted only {after_s:.3f} s after answering a leader's heartbeat",
                )

    def check(self, process: BaseProcess, driver: Driver) -> None:
        """Check a leader's read lease whenever the lease is extended or the membership changes."""
        raft, now = driver.node.raft, self._world.now
        if not raft.lease.holds(0.0) or self._checked.get(raft.id) == (raft.lease.expires, raft.membership_index):
            return
        self._checked[raft.id] = raft.lease.expires, raft.membership_index
        self._world.counts["read leases extended"] += 1
        if raft.term in self._transferring_terms:
            violated("read lease safety", f"{raft.id} holds a read lease after asking another voter to campaign")
        tick_s, clock_s = (
            driver.settings.heartbeat_interval_s,
            driver._clock.now() * driver.settings.heartbeat_interval_s,
        )
        if abs(clock_s - process.current_time() - process.host.asleep_s) > _SLACK_S:
            violated("read lease safety", f"the lease clock on {raft.id} did not advance while its host was suspended")
        left_s = (raft.lease.expires * tick_s - clock_s) / process.host.rate
        share = 1.0 if self._world.options.drift else 0.9  # the last 10% is the safety margin for clock drift
        bound = [
            name for name, one in self._promises.items() if one.since + share * one.lasts_s + _SLACK_S >= now + left_s
        ]
        backers = {raft.id, *bound}
        if left_s > 0 and not is_majority(raft.membership, backers):
            violated(
                "read lease safety",
                f"{raft.id} holds a read lease for another {left_s:.3f} s, but only {sorted(backers)} promised not to"
                " vote for that long",
            )
