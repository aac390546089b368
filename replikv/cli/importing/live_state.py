"""Keeps an import from rewinding the jobs and queues of a running cluster.

The keys of a job or queue are consistent only with each other, so they are imported together or skipped together. Its
*marker*, which is a job's state or a queue's counter, shows whether the cluster has used it. The marker is written
last, so that the remains of an interrupted import are not mistaken for the cluster's own state.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Collection, Iterable
from typing import Any, Final, NamedTuple

from replikv.control.client import ControlClient
from replikv.errors import ReplikvError
from replikv.jobs.state import PREFIX, JobKeys, JobState
from replikv.machine.json_values import from_json

__all__ = ["LiveState"]

_QUEUE_KEY: Final = re.compile(
    r"(.*)queues/([^/]+)/(?:number|(?:items|claims|deliveries|dead|failures)/[0-9]{20})", re.DOTALL
)
"""The layout that ``recipes/queue.py`` describes, with the scope and the queue's name as groups."""


class _Owner(NamedTuple):
    """A job or a queue."""

    label: str
    prefix: str
    marker: str


def _owner_of(key: str) -> _Owner | None:
    if key.startswith(PREFIX):
        keys = JobKeys(name := JobKeys.job_of(key))
        return _Owner(f"job {name!r}", keys.prefix, keys.state)
    if match := _QUEUE_KEY.fullmatch(key):
        scope, name = match.groups()
        prefix = f"{scope}queues/{name}/"
        return _Owner(f"queue {name!r}" + (f" in scope {scope!r}" if scope else ""), prefix, prefix + "number")
    return None


class LiveState:
    """Decides which of a file's jobs and queues to import. ``same`` has the keys that already match the file."""

    def __init__(self, peer: ControlClient, keys: Iterable[str], same: Collection[str], *, is_export: bool) -> None:
        self._peer = peer
        self.skipped: dict[str, list[str]] = {}
        """Maps a description of each job or queue that the cluster keeps to the keys that must not be written."""
        self.markers: dict[str, int] = {}
        """The marker of each job or queue to import, with its revision in the cluster (0 if it is missing)."""
        differing: dict[_Owner, list[str]] = {}
        for key in keys:
            if key not in same and (owner := _owner_of(key)):
                differing.setdefault(owner, []).append(key)
        for owner, owned in differing.items():
            marker = peer.call("get", key=owner.marker)
            if owner.prefix.startswith(PREFIX):
                is_used = marker is not None and not _is_only_declared(marker)
            else:
                # In a handwritten file, a lone queues/NAME/number is more likely to be the application's own key.
                has_counter = marker is not None and type(marker["value"]) is int
                is_used = (has_counter and (is_export or owned != [owner.marker])) or self._has_own_items(owner, same)
            if is_used:
                self.skipped[owner.label] = owned
            else:
                self.markers[owner.marker] = _revision(marker)

    def _has_own_items(self, queue: _Owner, same: Collection[str]) -> bool:
        for part in ("items/", "dead/"):
            pages = self._peer.items("list", prefix=queue.prefix + part, values=False)
            keys = [entry["key"] for entry in itertools.chain.from_iterable(pages)]
            if any(key not in same and _owner_of(key) == queue for key in keys):
                return True
        return False

    def check_unused(self, keys: Iterable[str]) -> None:
        """Raise ReplikvError if the cluster has started to use a job or queue that one of these keys belongs to."""
        for owner in set(filter(None, map(_owner_of, keys))):
            if _revision(self._peer.call("get", key=owner.marker)) != self.markers[owner.marker]:
                raise ReplikvError(f"the cluster started to use {owner.label} during the import, and keeps its state")


def _is_only_declared(entry: dict[str, Any]) -> bool:
    """Return whether nothing has happened to a job since its first run was planned, as in a new cluster."""
    state = JobState.of(from_json(entry["value"]))
    return entry["version"] == 1 and state == JobState(when=state.when, next=state.next)


def _revision(entry: dict[str, Any] | None) -> int:
    return 0 if entry is None else int(entry["mod_revision"])
