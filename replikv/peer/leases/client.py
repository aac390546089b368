"""The questions of this peer's tasks to the leader: to keep a lease alive, or how long it has left.

A question changes nothing in the log. So it is always safe to send it again: when the leader has changed, when the
connection broke, when an answer is overdue. Each time it gets a new number. The answer repeats the number, so the
client knows when that question was sent: the lease is granted from then on. Answers to earlier numbers are accepted,
too: else a leader that answers more slowly than questions are repeated would never succeed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

import trio

from replikv.peer.network.protocol import LeaseRequests, LeaseResponses
from replikv.process.results import Raised, Result, Returned, resume

__all__ = ["LeaseClient"]

REQUESTS_PER_FRAME: Final = 4096
DISCARD_AFTER_TIMEOUTS: Final = 4
"""After so many times ``timeout_ticks``, an answer is not expected any more."""


class QueuedRequest:
    """A question about one lease, and the task that waits for the answer."""

    __slots__ = ("deadline", "lease", "renew", "task")

    def __init__(self, lease: int, renew: bool, task: trio.lowlevel.Task, deadline: float) -> None:
        self.lease = lease
        self.renew = renew
        # None when the task does not wait any more: cancelled, answered, or past its deadline.
        self.task: trio.lowlevel.Task | None = task
        self.deadline = deadline


class SentBatch:
    """The questions of one frame, as long as some of them have no answer."""

    __slots__ = ("at", "requests", "retried", "ticks")

    def __init__(self, ticks: int, at: float, requests: list[QueuedRequest]) -> None:
        self.ticks = ticks
        self.at = at
        self.requests = requests
        # Whether they were sent again under another number.
        self.retried = False


class LeaseClient:
    """The questions in flight."""

    def __init__(self, first_number: int) -> None:
        self._waiting: deque[QueuedRequest] = deque()
        # Number -> its questions. Numbers begin at random in each process: an answer to the previous process of this
        # peer must not be taken for an answer to this one.
        self._sent: dict[int, SentBatch] = {}
        self._number = first_number

    @property
    def idle(self) -> bool:
        """Whether no caller waits."""
        return not (self._waiting or self._sent)

    @trio.lowlevel.enable_ki_protection
    async def request(self, lease: int, *, renew: bool, deadline: float) -> tuple[float, int, int]:
        """Ask the leader about a lease. The caller must wake the driver. Cancelling changes nothing.

        Returns when the question was sent, the milliseconds for which the lease is granted from then on (0 if it does
        not exist), and the milliseconds that it has left by the leader's clock.
        """
        request = QueuedRequest(lease, renew, trio.lowlevel.current_task(), deadline)
        self._waiting.append(request)

        def abort(_: object) -> trio.lowlevel.Abort:
            request.task = None
            return trio.lowlevel.Abort.SUCCEEDED

        response: tuple[float, int, int] = await trio.lowlevel.wait_task_rescheduled(abort)
        return response

    # -- the driver's --------------------------------------------------------------------------------------------------

    @property
    def waiting(self) -> bool:
        """Whether there may be anything to ask."""
        return bool(self._waiting)

    def take(self, now_ticks: int, now: float) -> LeaseRequests | None:
        """The questions to send to the leader now. They count as sent at ``now``, so send them before anything else."""
        taken: list[QueuedRequest] = []
        while self._waiting and len(taken) < REQUESTS_PER_FRAME:
            request = self._waiting.popleft()
            if request.task is not None:
                taken.append(request)
        if not taken:
            return None
        self._number += 1
        self._sent[self._number] = SentBatch(now_ticks, now, taken)
        return LeaseRequests(self._number, tuple((request.lease, request.renew) for request in taken))

    def handle_responses(self, responses: LeaseResponses) -> None:
        """The leader has answered. Answers with unknown numbers are old. Questions without an answer still wait."""
        sent = self._sent.get(responses.number)
        if sent is None:
            return
        found = {lease: (ttl_ms, left_ms) for lease, ttl_ms, left_ms in responses.items}
        for request in sent.requests:
            if request.lease in found:
                self._wake(request, Returned((sent.at, *found[request.lease])))
        sent.requests[:] = [request for request in sent.requests if request.task is not None]
        if not sent.requests:
            del self._sent[responses.number]

    def retry_all(self) -> None:
        """The leader or the connection to it has changed: send all questions without an answer again."""
        for sent in self._sent.values():
            self._retry(sent)

    def tick(self, now_ticks: int, timeout_ticks: int) -> None:
        """Send questions again that are older than the patience, and forget frames that are much older."""
        for number, sent in list(self._sent.items()):
            if sent.ticks >= now_ticks - timeout_ticks:
                return
            self._retry(sent)
            if sent.ticks < now_ticks - DISCARD_AFTER_TIMEOUTS * timeout_ticks:
                del self._sent[number]

    def _retry(self, sent: SentBatch) -> None:
        if not sent.retried:
            sent.retried = True
            self._waiting.extend(request for request in sent.requests if request.task is not None)

    def expire(self, now: float, error: Callable[[], Exception]) -> None:
        """Raise this error in the tasks whose deadline has passed."""
        groups: list[Iterable[QueuedRequest]] = [self._waiting, *(sent.requests for sent in self._sent.values())]
        for group in groups:
            for request in group:
                if request.deadline <= now and request.task is not None:
                    self._wake(request, Raised(error()))
        while self._waiting and self._waiting[0].task is None:
            self._waiting.popleft()

    def fail_all(self, error: Callable[[], Exception]) -> None:
        """The peer stops: raise this error in all waiting tasks."""
        self.expire(float("inf"), error)

    @staticmethod
    def _wake(request: QueuedRequest, result: Result[tuple[float, int, int]]) -> None:
        task, request.task = request.task, None
        if task is not None:
            resume(task, result)
