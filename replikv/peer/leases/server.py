"""The lease server: the deadline of each lease, and the end of leases that are due. Works on the leader alone.

Only this module counts time. The table of leases (machine/leases.py) has the time to live of each lease, and no
deadline. So no clock decides what a replica does, and clocks need not agree: each leader counts on its own clock, and
may count too long, but never too short. The guarantee:

    A holder that gets an answer to a keep-alive has the lease for its full time to live, counted from when the holder
    *sent* the question.

Rules:

1. *A new leader grants every lease its full time to live*, from its first tick as the leader. It does not know the
   promises of earlier leaders, and need not: a majority confirmed the earlier leader after the question had arrived, so
   the new leader was elected later still, and counts from a later moment.
2. *A leader that was stalled does the same*: after a tick that comes more than an election timeout after the last one
   (the process was stopped, or the time jumped), and after a confirmation that takes so long. Questions that were sent
   meanwhile may still wait in a socket, or may have been lost.
3. *A keep-alive counts from when the leader takes the question*, so from after it was sent, whether or not the leader
   can answer it. The leader answers once a majority has confirmed, by a message sent after that, that it still leads
   (ReadIndex), and it has applied all entries that were committed until then. So no newer leader counts from an earlier
   moment, and a lease that a command in the log has ended does not exist any more. All questions of a turn share a
   round.
4. *Only a command ends a lease* (REVOKE). The leader appends it to its own log, without a session, and never forwards
   it. From then on the leader answers no question about that lease, unless the command was surely not appended: it is
   not known whether the command will be committed. If it is, each leader that answers later has applied it: see 3.
5. *No lease ends before this leader has applied an entry of its own term, and a majority has confirmed the leader since
   the lease was due.* So a leader without a quorum ends no lease. And keep-alives that waited in this peer's sockets
   while it was stopped are taken first: the answers of the majority arrive after them. Neither condition needs a write:
   a slow disk delays the ends of leases, but no keep-alive.
6. *A lease with more keys than one command deletes* is ending (its time to live is 0) until its last key is deleted. A
   new leader continues with it.

All tables here use the *numbers* of leases (machine/leases.py), since an id may be chosen again after its lease has
ended.

The deadlines are in a heap. The item of a renewed lease is corrected only when it reaches the top: so a question costs
one dict look-up, and so does a tick in which no lease is due.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections import deque
from collections.abc import Iterable
from typing import Final, NamedTuple

from replikv.machine.replica import Replica
from replikv.peer.network.protocol import LeaseRequests, LeaseResponses

__all__ = ["LeaseServer"]

ROUNDS_MAX: Final = 2
"""Rounds under way at once: one that is being confirmed, and one for the questions that came since."""
REQUESTS_MAX: Final = 65_536
"""Questions that may wait for a round. Further ones are dropped, and the peers that sent them send them again."""
DEADLINES_PER_TICK: Final = 1024
"""Passed deadlines that are examined in one tick: about a millisecond. Their leases may have been renewed since. The
others may still be renewed, while a proposed end cannot be taken back."""
REVOKES_PER_LEASE: Final = 16
"""Commands for one large lease that are under way at once."""
STALE_DEADLINES_MAX: Final = 64
"""So many deadlines of leases that do not exist any more are kept before all deadlines are examined."""


class Round(NamedTuple):
    """Questions that share one confirmation of the leader."""

    began: float
    requests: list[tuple[str, LeaseRequests]]


class LeaseServer:
    """Deadlines and questions of one leadership; does nothing on a peer that does not lead.

    Invariant: the heap has one item for each number in ``_deadlines``, with a deadline at or before the true one.
    """

    def __init__(self, replica: Replica, stall_s: float, first_context: int) -> None:
        self._replica = replica
        self._stall_s = stall_s
        # The context of the last round. Barriers use other numbers, and both ignore contexts that they do not know.
        self._context = first_context
        self.reset()

    def reset(self) -> None:
        """The leader or the term has changed."""
        self._deadlines: dict[int, float] = {}
        self._heap: list[tuple[float, int]] = []
        # The newest number that has had a deadline.
        self._newest = 0
        self._last_tick_at = -math.inf
        # Number -> deadline, for leases whose REVOKE is proposed and not applied yet.
        self._proposed: dict[int, float] = {}
        # Number of a lease that is ending -> how many keys it had when its commands were proposed.
        self._ending: dict[int, int] = {}
        self._revocations: list[int] = []
        self._waiting: list[tuple[str, LeaseRequests]] = []
        self._request_count = 0
        # Context -> round, in the order in which they began.
        self._rounds: dict[int, Round] = {}
        # (index that must be applied, questions): ascending.
        self._confirmed: deque[tuple[int, list[tuple[str, LeaseRequests]]]] = deque()
        # When the newest confirmed round began; and whether leases that are due need another round.
        self._confirmed_at = -math.inf
        self._due = False

    # -- questions -----------------------------------------------------------------------------------------------------

    def handle(self, sender: str, requests: LeaseRequests, now: float) -> None:
        """Questions of the peer ``sender`` have arrived, before ``now``."""
        if self._request_count + len(requests.items) > REQUESTS_MAX:
            return
        self._request_count += len(requests.items)
        self._waiting.append((sender, requests))
        leases, deadlines = self._replica.map.leases, self._deadlines
        for lease, renew in requests.items:
            number = leases.number_of(lease)
            if renew and number in deadlines:
                deadlines[number] = max(deadlines[number], now + leases.table.get(lease, 0) / 1000)

    @property
    def waiting(self) -> bool:
        """Whether questions or due leases need a confirmation that is not under way."""
        return self._due or bool(self._waiting)

    def begin_round(self, now: float) -> int | None:
        """The context of a new ReadIndex round; None if no round is needed, or enough are under way."""
        if not self.waiting or len(self._rounds) >= ROUNDS_MAX:
            return None
        self._context += 1
        self._rounds[self._context] = Round(now, self._waiting)
        self._waiting = []
        self._due = False
        return self._context

    def confirm(self, context: int, index: int) -> None:
        """The round is confirmed: its questions are answered when ``index`` is applied."""
        found = self._rounds.pop(context, None)
        if found is not None:
            self._confirmed_at = max(self._confirmed_at, found.began)
            self._confirmed.append((index, found.requests))

    def answerable(self, applied: int) -> bool:
        """Whether :meth:`release` has answers."""
        return bool(self._confirmed) and self._confirmed[0][0] <= applied

    def release(self, applied: int, now: float) -> list[tuple[str, LeaseResponses]]:
        """The answers whose index is applied, each with the peer that asked."""
        responses: list[tuple[str, LeaseResponses]] = []
        while self.answerable(applied):
            for sender, requests in self._confirmed.popleft()[1]:
                self._request_count -= len(requests.items)
                number_of = self._replica.map.leases.number_of
                items = tuple(
                    self._response(lease, now)
                    for lease, _ in requests.items
                    if not self._may_have_ended(number_of(lease))
                )
                responses.append((sender, LeaseResponses(requests.number, items)))
        return responses

    def _ttl_ms(self, number: int) -> int:
        """The time to live of the lease with this number; 0 if it is ending or does not exist any more."""
        leases = self._replica.map.leases
        return leases.table.get(leases.with_number(number), 0)

    def _may_have_ended(self, number: int) -> bool:
        """Whether a REVOKE of this lease is under way, so that it is not known whether the lease will end."""
        return number in self._proposed and self._ttl_ms(number) > 0

    def _response(self, lease: int, now: float) -> tuple[int, int, int]:
        leases = self._replica.map.leases
        ttl_ms = leases.table.get(lease, 0)
        if not ttl_ms:
            return lease, 0, 0
        deadline = self._deadlines.get(leases.number_of(lease))  # None until the tick after the grant
        left_ms = ttl_ms if deadline is None else min(ttl_ms, max(0, round((deadline - now) * 1000)))
        return lease, ttl_ms, left_ms

    # -- time ----------------------------------------------------------------------------------------------------------

    def tick(self, now: float, *, may_revoke: bool) -> None:
        """A tick of the leader. ``may_revoke``: it has applied an entry of its own term."""
        stalled = now - self._last_tick_at > self._stall_s
        self._last_tick_at = now
        if self._rounds and now - next(iter(self._rounds.values())).began > self._stall_s:
            for given_up in self._rounds.values():
                self._request_count -= sum(len(requests.items) for _, requests in given_up.requests)
            self._rounds.clear()
            stalled = True
        if stalled or len(self._deadlines) > 2 * len(self._replica.map.leases) + STALE_DEADLINES_MAX:
            self._rebuild(now, grant_again=stalled)
        self._track_new_leases(now)
        if may_revoke:
            # In the order of the log: if a command is not applied yet, later ones are not applied, either.
            for number in list(itertools.takewhile(lambda number: not self._may_have_ended(number), self._proposed)):
                del self._proposed[number]
            self._revoke_expired(now)
            self._continue_ending()

    def _rebuild(self, now: float, *, grant_again: bool) -> None:
        """Drop leases that do not exist any more. With ``grant_again``, grant all others their full time to live."""
        self._deadlines = {
            number: now + ttl_ms / 1000 if grant_again else deadline
            for number, deadline in self._deadlines.items()
            if (ttl_ms := self._ttl_ms(number))
        }
        self._heap = [(deadline, number) for number, deadline in self._deadlines.items()]
        heapq.heapify(self._heap)

    def _track_new_leases(self, now: float) -> None:
        leases = self._replica.map.leases
        numbers: Iterable[int] = range(self._newest + 1, leases.next_id)
        # Look up the new numbers: to iterate to the end of the table is slow after many deletions. But a new leader,
        # and one after the first chosen id, has far more numbers than leases, and iterates the table.
        if leases.next_id - self._newest > 2 * len(leases) + STALE_DEADLINES_MAX:
            numbers = [number for number in map(leases.number_of, leases.table) if number > self._newest]
        for number in numbers:
            if ttl_ms := self._ttl_ms(number):
                self._set(number, now + ttl_ms / 1000)
        self._newest = leases.next_id - 1

    def _set(self, number: int, deadline: float) -> None:
        self._deadlines[number] = deadline
        heapq.heappush(self._heap, (deadline, number))

    # -- ends ----------------------------------------------------------------------------------------------------------

    def _revoke_expired(self, now: float) -> None:
        """End leases that were due before the last confirmed round began. The others need another round."""
        leases, deadlines, heap = self._replica.map.leases, self._deadlines, self._heap
        self._due = False
        for _ in range(DEADLINES_PER_TICK):
            if not heap or heap[0][0] > now:
                return
            heap_deadline, number = heap[0]
            if not self._ttl_ms(number):
                heapq.heappop(heap)
                del deadlines[number]
            elif deadlines[number] > heap_deadline:
                heapq.heapreplace(heap, (deadlines[number], number))
            elif heap_deadline <= self._confirmed_at:
                heapq.heappop(heap)
                self._proposed[number] = deadlines.pop(number)
                self._propose(number, self._replica.map.keyspace.attachments.count(leases.with_number(number)))
            else:
                self._due = not self._rounds
                return

    def _continue_ending(self) -> None:
        """Continue with leases of which some keys are deleted, by commands of this leader or of an earlier one.

        If a lease has fewer keys than when its commands were proposed, those are applied, and more are needed.
        """
        leases, keyspace = self._replica.map.leases, self._replica.map.keyspace
        ending = {leases.number_of(lease): lease for lease in leases.ending}
        if self._ending:
            self._ending = {number: keys for number, keys in self._ending.items() if number in ending}
        for number, lease in ending.items():
            keys = keyspace.attachments.count(lease)
            if number not in self._ending or keys < self._ending[number]:
                self._ending[number] = keys
                self._propose(number, keys)
                if len(self._revocations) >= 2 * DEADLINES_PER_TICK:
                    return

    def _propose(self, number: int, keys: int) -> None:
        """Propose as many REVOKE commands as the number of its keys requires."""
        commands = -(-keys // self._replica.cluster_settings.limits.operations)
        self._revocations += [number] * min(max(1, commands), REVOKES_PER_LEASE)

    def take_revocations(self, most: int) -> list[int]:
        """The numbers of the leases to end now, each as many times as REVOKE commands are to be proposed for it.

        About ``most`` in all; the others follow later. Those of one lease stay together: they are dropped together or
        not at all.
        """
        waiting = self._revocations
        if not waiting:
            return waiting
        while most < len(waiting) and waiting[most] == waiting[most - 1]:
            most += 1
        revocations, self._revocations = waiting[:most], waiting[most:]
        return revocations

    def dropped(self, revocations: list[int]) -> None:
        """These commands were surely not appended: the leases may be renewed, or their end is proposed again."""
        for number in revocations:
            self._ending.pop(number, None)
            deadline = self._proposed.pop(number, None)
            if deadline is not None:
                self._set(number, deadline)
