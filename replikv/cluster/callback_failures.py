"""Tracks the changes that an ``on_change`` callback has failed to apply, and when to retry them."""

import dataclasses
import math
import os
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import trio
from sortedcontainers import SortedList

from replikv.jobs.state import backoff_s
from replikv.store.change import Change

__all__ = ["Failures"]

FAILURES_MAX: Final = 10_000
"""How many keys are tracked per callback. The map's limits do not bound them, because they include deleted keys."""


@dataclass(frozen=True, slots=True)
class _Failure:
    error: str
    attempt: int
    retry: Change | None
    """The argument of the next attempt, or None if there are no attempts left."""
    retry_at: float


class Failures:
    """The keys whose latest call failed, for one callback during one run of the cluster.

    Each outcome replaces the previous one for its key, so a retry never follows a call with a newer value.
    """

    def __init__(self) -> None:
        self._by_key: dict[str, _Failure] = {}  # oldest first
        self._retries: SortedList[tuple[float, str]] = SortedList()
        self._dropped = 0
        # Processes fail together, and should not retry together. The global generator belongs to the application.
        self._jitter = random.SystemRandom().random()

    def add(self, key: str, change: Change, error: str, attempt: int, retries: int) -> None:
        """Record that a call failed. The first attempt is number 1."""
        if earlier := self._by_key.get(key):
            self._retries.discard((earlier.retry_at, key))
        retry_at = trio.current_time() + backoff_s(attempt, self._jitter)
        # A retry is a batch of its own, so a function that waits for ``last`` must act on it.
        retry = dataclasses.replace(change, last=True) if attempt <= retries else None
        self._by_key[key] = _Failure(error, attempt, retry, retry_at)
        if retry is not None:
            self._retries.add((retry_at, key))
        if len(self._by_key) > FAILURES_MAX:
            self._dropped += 1
            self.discard(next(iter(self._by_key)))

    def discard(self, key: str) -> None:
        """Forget a key's failure, if it has one, and cancel its retry."""
        if failure := self._by_key.pop(key, None):
            self._retries.discard((failure.retry_at, key))

    def retain(self, is_wanted: Callable[[str], bool]) -> None:
        """Discard the keys for which the function returns False."""
        for key in [key for key in self._by_key if not is_wanted(key)]:
            self.discard(key)

    @property
    def retry_at(self) -> float:
        """When the next retry is due on trio's clock, or infinity if there is none."""
        return self._retries[0][0] if self._retries else math.inf

    def next_retry(self) -> tuple[Change, int]:
        """Return the change and the attempt number of the retry that is due at :attr:`retry_at`."""
        failure = self._by_key[self._retries[0][1]]
        assert failure.retry is not None
        return failure.retry, failure.attempt + 1

    def pending_deletions(self) -> list[str]:
        """Return the deleted keys that are waiting for a retry."""
        return [each.retry.key for each in self._by_key.values() if each.retry and each.retry.kind != "put"]

    def notice(self, name: str) -> str | None:
        """Describe the failures of the callback with this name in one message, if there are any. Thread-safe."""
        failed = f"the on_change callback {name} failed in process {os.getpid()}"
        if not (failures := self._by_key.copy()):
            return f"{failed} for too many keys to track: restart the process" if self._dropped else None
        key, failure = next(iter(failures.items()))
        others = len(failures) + self._dropped - 1
        keys = f"{key!r:.200}" + (f" and {others:,} more" if others else "")
        if failure.retry is not None:
            advice = "It will be retried"
        elif failure.attempt > 1:
            advice = f"All {failure.attempt} attempts failed: change the value again, or restart the process"
        else:
            advice = "Change the value again, or restart the process; to retry automatically, pass retries="
        return f"{failed}, which may not have applied {keys}: {failure.error}. {advice}"
