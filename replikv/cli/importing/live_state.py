"""Keeps an import from rewinding the jobs, queues and counters of a running cluster.

The keys of a job or queue are consistent only with each other, so they are imported together or skipped together.

A queue's counter is written before its items, and only if it has not changed, so producers continue above the file's
numbers. A marker exists until the import is complete, so that the remains of an interrupted import are not mistaken for
the cluster's own queue. The marker is under the queue's prefix, so a purge deletes it together with those remains.

In an export, an integer at ``counters/NAME`` is taken for a ``Counter``, and one at ``queues/NAME/number`` for a
queue's counter. Each is written separately from the other keys, and only if that moves it away from zero, so that it
hands out no number twice. However, a ``Counter`` is restored like any other key if its scope ends in a letter, and so
is the counter of an empty queue if its scope ends in a letter, digit or underscore.
"""

import contextlib
import itertools
import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final, NamedTuple

from replikv.cli.importing.counters import advances, counter_label
from replikv.control.client import ControlClient
from replikv.errors import ReplikvError
from replikv.jobs.state import PREFIX, JobKeys, JobState
from replikv.machine.json_values import from_json
from replikv.machine.values import decode_value

__all__ = ["LiveState", "is_marker", "is_queue_state"]

MARKER: Final = "replikv-import"
"""The marker's name under a queue's prefix. Its value is the highest number that the import has reserved."""

_QUEUE_KEY: Final = re.compile(
    r"(.*)queues/([^/]+)/(?:number|(?:items|claims|deliveries|dead|failures)/[0-9]{20})", re.DOTALL
)
"""The layout that ``recipes/queue.py`` describes, with the scope and the queue's name as groups."""


class _Owner(NamedTuple):
    """A job or a queue."""

    label: str
    prefix: str


class _Reservation(NamedTuple):
    """The numbers of a queue that is imported."""

    highest: int
    revision: int | None
    """The revision of the cluster's counter, 0 if it is missing, or None if an earlier attempt has already set it."""


def is_marker(key: str) -> bool:
    """Return whether a key marks an unfinished import, which concerns only the cluster that it is in."""
    return key.endswith(MARKER) and re.search(rf"queues/[^/]+/{MARKER}\Z", key) is not None


def is_queue_state(key: str) -> bool:
    """Return whether a key has the form of a queue's stored state."""
    return is_marker(key) or _QUEUE_KEY.fullmatch(key) is not None


def _owner_of(key: str) -> _Owner | None:
    if key.startswith(PREFIX):
        name = JobKeys.job_of(key)
        return _Owner(f"job {name!r}", JobKeys(name).prefix)
    if match := _QUEUE_KEY.fullmatch(key):
        scope, name = match.groups()
        return _Owner(f"queue {name!r}" + (f" in scope {scope!r}" if scope else ""), f"{scope}queues/{name}/")
    return None


class LiveState:
    """Decides which of a file's jobs, queues and counters to import.

    ``same`` are the file's keys that have an equal value in the cluster, and ``changed`` has the cluster's values of
    those that differ. ``settings`` are the keys of bound fields, which belong to no recipe, whatever their names.
    ``expiring`` are the keys that have a TTL in the file, which a ``Counter`` never has.
    """

    def __init__(
        self,
        peer: ControlClient,
        items: Mapping[str, bytes],
        same: Collection[str],
        changed: Mapping[str, Any],
        *,
        is_export: bool,
        settings: Collection[str] = (),
        expiring: Collection[str] = (),
    ) -> None:
        self._peer, self._items, self._same, self._changed, self._is_export = peer, items, same, changed, is_export
        self.settings = settings
        self._reservations: dict[_Owner, _Reservation] = {}
        self.advanced: dict[str, int] = {}
        """The counters that are further along in the file, including those of queues that are empty there."""
        self.skipped: dict[str, list[str]] = {}
        """Maps a description of each job, queue or counter that the cluster keeps to the keys not to write."""
        owners: dict[_Owner, list[str]] = {}
        for key in items:
            if key in settings:
                continue
            if owner := _owner_of(key):
                owners.setdefault(owner, []).append(key)
            elif is_export and key not in same and key not in expiring and (label := counter_label(key)):
                self._plan_counter(label, key)
        for owner, keys in owners.items():
            if owner.prefix.startswith(PREFIX):
                self._plan_job(owner, keys)
            else:
                self._plan_queue(owner, keys)
        self.reserved = {queue.prefix + "number" for queue in self._reservations}
        """The keys that :meth:`reserving_numbers` writes, and the caller must not."""

    def _skip(self, label: str, keys: list[str]) -> None:
        if differing := [key for key in keys if key not in self._same]:
            self.skipped[label] = differing

    def _value_in_file(self, key: str) -> Any:
        return decode_value(self._items[key]) if key in self._items else None

    def _plan_counter(self, label: str, key: str) -> None:
        if type(in_file := self._value_in_file(key)) is not int:
            return
        if advances(self._changed.get(key), in_file):
            self.advanced[key] = in_file
        else:
            self._skip(label, [key])

    def _plan_job(self, job: _Owner, keys: list[str]) -> None:
        name = JobKeys(JobKeys.job_of(job.prefix)).state
        if (entry := self._peer.call("get", key=name)) is None:
            return
        state = JobState.of(from_json(entry["value"]))
        declared = JobState(when=state.when, next=state.next, schedule_error=state.schedule_error)
        is_only_declared = entry["version"] == 1 and state == declared
        if not is_only_declared:
            loses_pause = JobState.of(self._value_in_file(name)).paused and not state.paused
            self._skip(job.label + (", which is paused only in the file" if loses_pause else ""), keys)

    def _plan_queue(self, queue: _Owner, keys: list[str]) -> None:
        name = queue.prefix + "number"
        entry, in_file = self._peer.call("get", key=name), self._value_in_file(name)
        counter = entry["value"] if entry and type(entry["value"]) is int else None
        if keys == [name]:
            self._plan_empty_queue(queue, name, counter, in_file)
            return
        highest = max(in_file if type(in_file) is int else 0, *(int(key[-20:]) for key in keys if key != name))
        if counter is None and not self._has_own_items(queue):
            self._reservations[queue] = _Reservation(highest, entry["mod_revision"] if entry else 0)
        elif (marker := self._peer.call("get", key=queue.prefix + MARKER)) is None:
            self._skip(queue.label, keys)
        elif marker["value"] == highest <= (counter or 0) and self._holds_only_part_of_file(queue, keys, highest):
            self._reservations[queue] = _Reservation(highest, None)
        else:
            raise ReplikvError(
                f"an earlier import of {queue.label} was interrupted, and this file does not match what the queue"
                f" holds; delete the prefix {queue.prefix!r} to replace the queue, or the key"
                f" {queue.prefix + MARKER!r} to keep it as it is, and import the file again"
            )

    def _plan_empty_queue(self, queue: _Owner, name: str, counter: int | None, in_file: Any) -> None:
        # A lone counter may be the application's own key, as in a handwritten file or under a name like "call_queues".
        ends_another_word = re.search(r"\wqueues/[^/]+/\Z", queue.prefix)
        if not self._is_export or (ends_another_word and not self._has_own_items(queue)):
            return
        if type(in_file) is int and advances(counter, in_file):
            self.advanced[name] = in_file
        elif counter is not None:
            self._skip(queue.label, [name])

    def _holds_only_part_of_file(self, queue: _Owner, keys: list[str], highest: int) -> bool:
        """Return whether the items in the reserved numbers are the file's. Consumers may have dead-lettered some."""
        return not (
            any(key in self._changed for key in keys if key.startswith(queue.prefix + "dead/"))
            or any(int(key[-20:]) <= highest for key in self._own_keys(queue, "items/"))
        )

    def _has_own_items(self, queue: _Owner) -> bool:
        return bool(self._own_keys(queue, "items/") or self._own_keys(queue, "dead/"))

    def _own_keys(self, queue: _Owner, part: str) -> list[str]:
        """Return the keys in one part of the cluster's queue that the file lacks, or has with a different value."""
        pages = self._peer.items("list", prefix=queue.prefix + part, values=False)
        keys = (entry["key"] for entry in itertools.chain.from_iterable(pages))
        return [key for key in keys if key not in self._same and _owner_of(key) == queue]

    @contextlib.contextmanager
    def reserving_numbers(self) -> Iterator[None]:
        """Surround the writes. Raise ReplikvError if a producer has started to use one of the imported queues."""
        call = self._peer.call
        for queue, (highest, revision) in self._reservations.items():
            if revision is not None:
                call("put", key=queue.prefix + MARKER, value=highest)
                if call("put", key=queue.prefix + "number", value=highest, if_revision=revision) is None:
                    call("delete", key=queue.prefix + MARKER)
                    raise ReplikvError(f"the cluster has just started to use {queue.label}, and keeps its own state")
        yield
        for queue in self._reservations:
            call("delete", key=queue.prefix + MARKER)
