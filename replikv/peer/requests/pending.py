"""The requests that are waiting for a response from the cluster. They survive when the peer rejoins."""

import math
import random
from collections.abc import Callable

from replikv.errors import UnavailableError, with_cli_message
from replikv.peer.leases.client import LeaseClient
from replikv.peer.requests.proposals import Proposals
from replikv.peer.requests.read_index import ReadBarriers
from replikv.settings import Settings

__all__ = ["PendingRequests"]


class PendingRequests:
    """A peer's pending commands, linearizable reads and lease requests."""

    def __init__(self, node_id: str, settings: Settings, randomness: random.Random) -> None:
        self.proposals = Proposals(node_id, settings.proposals_max, randomness, settings.request_budget_s)
        self.barriers = ReadBarriers(randomness.getrandbits(62))
        self.lease_client = LeaseClient(randomness.getrandbits(62))
        self.hold_max_s = math.inf
        """How long writes may have been held back for a second pod before they fail. A shutdown shortens this."""
        self._limit_s = settings.request_timeout_s

    def expire(self, now: float, reason: Callable[[], str]) -> None:
        """Fail the requests whose deadline has passed. ``reason`` returns the cause for the error message."""

        def error(what: str, advice: str) -> Callable[[], Exception]:
            return lambda: UnavailableError(f"{what} within {self._limit_s} s: {reason()}; {advice}")

        def read_error() -> Exception:
            problem = f"no linearizable read within {self._limit_s} s: {reason()}"
            return with_cli_message(
                UnavailableError(f"{problem}; this process's replica can still be read without await"), problem
            )

        self.proposals.expire(
            now,
            error("not applied", "nothing was changed, so it is safe to try again"),
            lambda: f"no answer within {self._limit_s} s: {reason()}",
        )
        self.barriers.expire(now, read_error)
        self.lease_client.expire(
            now, error("no answer about a lease", "the lease may have been renewed, and it is safe to try again")
        )

    def fail_held(self, exempts: Callable[[int, bytes], bool], reason: Callable[[], str]) -> None:
        """Fail the writes that are held back, because a shutdown must not wait for a pod that may never come."""
        self.proposals.fail_unsent(
            exempts, lambda: UnavailableError(f"not applied during shutdown: {reason()}; nothing was changed")
        )

    def fail_proposals(self, reason: str) -> None:
        """Fail every pending command, because this peer can no longer write to its disk."""
        self.proposals.fail_all(lambda: UnavailableError(f"not applied: {reason}; nothing was changed"), reason)

    def fail_all(self, error: Callable[[], Exception]) -> None:
        """Fail every pending request because the peer is stopping."""
        self.proposals.fail_all(error, "the cluster was closed before an answer arrived")
        self.barriers.fail_all(error)
        self.lease_client.fail_all(error)
