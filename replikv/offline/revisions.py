"""Where the revisions of a cluster continue if it is created from a file, or from another cluster's data directory.

Revisions are fencing tokens, so they must start above those of every earlier cluster, including one that was created
from the same source and is now gone. Only the clock knows about that one. No cluster uses a revision per microsecond,
so one that starts at the Unix time in microseconds never overtakes a later one.

A cluster is ahead of the clock for up to a few hours after it has itself been restored or recovered. Of two that are
created from different sources of that period, the later one may therefore start lower.
"""

from datetime import UTC

from replikv.introspection.dates import datetime
from replikv.machine.replica import NUMBERS_LEFT_OUT
from replikv.storage.generations import POSITIONS_PER_S

__all__ = ["revisions_to_skip"]


def revisions_to_skip(revision: int, saved: datetime | None = None) -> int:
    """Return how far to advance a map at this revision. ``saved`` is when it was written to a file, if known."""
    now = datetime.now(UTC).timestamp()
    age_s = 0.0 if saved is None else max(0.0, now - saved.timestamp())
    return max(int(now * POSITIONS_PER_S) - revision, NUMBERS_LEFT_OUT + int(age_s * POSITIONS_PER_S))
