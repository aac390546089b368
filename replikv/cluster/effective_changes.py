"""Turns a subscription into the changes that ``Cluster.on_change`` reports: those of the values in effect.

A bound field has a value even if its key is not set, and that value can change through other keys. Its changes are
therefore found by comparing the bound object with its earlier state after each change under the binding's prefix. The
changes of an unbound key are passed on as they are.
"""

import dataclasses
import difflib
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

import trio

from replikv.errors import CompactedError
from replikv.live_settings.binding import Binding
from replikv.live_settings.index import BindingIndex
from replikv.machine.reserved_keys import RESERVED_PREFIX
from replikv.store.change import Change
from replikv.store.store import Store
from replikv.store.watches.subscriptions import Subscription

__all__ = ["EffectiveChanges", "Target"]

QUEUED_MAX: Final = 1024
"""How many changes may wait for a callback before the subscription is paused."""


@dataclass(frozen=True, slots=True)
class _Field:
    key: str
    binding: Binding
    path: tuple[str, ...]
    leaves: Sequence[tuple[str, ...]]
    """The paths of the live fields within a nested object."""

    def read(self) -> tuple[Any, list[object]]:
        """Return the value, and the state that tells whether it has changed. A nested object may not have ``==``."""
        value = self.binding.value_at(self.path)
        return value, [type(value), *map(self.binding.value_at, self.leaves)] if self.leaves else [value]


class Target:
    """The argument of ``on_change``, resolved against the cluster's bindings."""

    def __init__(self, key: str, bindings: Sequence[Binding]) -> None:
        self.key = key
        bindings = [each for each in bindings if key.startswith(each.prefix) or each.prefix.startswith(key)]
        # A field's name may end with an underscore.
        self.is_prefix = not key[-1:].isalnum() and not any(key in binding.paths for binding in bindings)
        self._index = BindingIndex()
        self.bindings = self._index.all
        self.fields: dict[Binding, list[_Field]] = {}
        self.field_keys: set[str] = set()
        for binding in bindings:
            if key.startswith(binding.prefix) or self.contains(binding):
                self.add(binding)

    def contains(self, binding: Binding) -> bool:
        """Return whether all of a binding's keys are within the target."""
        return self._covers(binding.prefix)

    def add(self, binding: Binding) -> None:
        """Include a binding that overlaps the target."""
        self._index.add(binding)
        self.fields[binding] = self._fields_of(binding)
        self.field_keys.update(field.key for field in self.fields[binding])

    def _covers(self, key: str) -> bool:
        return key.startswith(self.key) if self.is_prefix else key == self.key

    def _fields_of(self, binding: Binding) -> list[_Field]:
        parents = {path[:length] for path in binding.paths.values() for length in range(len(path))}
        leaves = {key: path for key, path in binding.paths.items() if path not in parents}
        if fields := [_Field(key, binding, path, ()) for key, path in leaves.items() if self._covers(key)]:
            return fields
        if not (nested := {key: path for key, path in leaves.items() if key.startswith(self.key + "/")}):
            return []
        key, path = next(iter(nested.items()))
        return [_Field(self.key, binding, path[: -key.count("/", len(self.key))], list(nested.values()))]

    def covers_unbound(self, key: str) -> bool:
        """Return whether the changes of a key are passed on as they are."""
        return (
            self._covers(key)
            and (RESERVED_PREFIX in self.key or RESERVED_PREFIX not in key)
            and not self._index.above(key)
        )

    def problem(self) -> str | None:
        """Return an error message if the target is under a bound prefix but matches no live field."""
        if self.field_keys or not self._index.above(self.key):
            return None
        keys = {key.lower(): key for binding in self.bindings for key in binding.paths}
        nearest = difflib.get_close_matches(self.key[:200].lower(), keys, n=1, cutoff=0)
        names = " or ".join(type(binding.settings).__name__ for binding in self.bindings)
        hint = f"; the closest match is {keys[nearest[0]]}" if nearest else ""
        return f"on_change({self.key!r:.200}) matches no live field of {names}{hint}"


class EffectiveChanges:
    """A queue of a target's changes during one run of the cluster, starting with its current values.

    ``reported`` are the unbound keys that existed in the previous run. Those that have since disappeared are reported
    as deleted.
    """

    def __init__(self, store: Store, reported: Iterable[str]) -> None:
        self._store = store
        self._target: Target
        self._subscription: Subscription | None = None
        self.queue: deque[Change] = deque()
        self.has_initial_state = False
        """Whether all of the initial values have been queued."""
        # The latest change, which is queued once it is known whether it is the last one of its revision.
        self._held: Change | None = None
        self._reader, self._writer = trio.lowlevel.ParkingLot(), trio.lowlevel.ParkingLot()
        self._fields: dict[tuple[Binding, str], tuple[Any, list[object]]] = {}
        # The sequence number of each binding when its fields were last compared, and the revision last handled.
        self._sequences: dict[Binding, int] = {}
        self._revision = 0
        # The revision at which each unbound key was last modified.
        self._revisions = dict.fromkeys(reported, -1)
        # During a snapshot, the known keys that it has not listed yet. Otherwise None.
        self._missing: set[str] | None = None

    def follow(self, target: Target) -> None:
        """Subscribe, replacing any earlier subscription. Values that were already queued are not repeated."""
        self.close()
        self._target, self._sequences = target, {}
        self._missing = set(self._revisions)
        widest = min([target.key, *(each.prefix for each in target.bindings if target.fields[each])], key=len)
        prefix, key = (widest, None) if target.is_prefix or target.bindings else ("", widest)
        self._subscription = self._store.subscribe(
            self._receive, prefix=prefix, key=key, snapshot=True, progress=True, on_error=self._recover
        )

    def add(self, binding: Binding) -> None:
        """Follow a new binding that the target contains. The subscription already covers it."""
        self._target.add(binding)
        if self._held is None and self._missing is None:  # otherwise, the revision in progress includes it
            self._compare([binding])
            self._reader.unpark_all()

    def close(self) -> None:
        """Cancel the subscription."""
        if self._subscription is not None:
            self._subscription.cancel()

    async def wait(self) -> None:
        """Wait until the queue or ``has_initial_state`` may have changed. Call this once the queue is empty."""
        self._writer.unpark_all()
        await self._reader.park()

    def _recover(self, error: Exception) -> None:
        if isinstance(error, CompactedError):  # the subscription starts over with a snapshot
            self._missing = set(self._revisions)

    @trio.lowlevel.enable_ki_protection
    async def _receive(self, change: Change) -> None:
        subscription = self._subscription
        while len(self.queue) >= QUEUED_MAX:
            await self._writer.park()
        if subscription is not self._subscription:
            return
        if change.kind != "progress" and self._target.covers_unbound(change.key):
            self._add_unbound(change)
        if change.kind == "progress" or (change.last and self._missing is None):
            self._finish_revision(change.revision)
        self._reader.unpark_all()

    def _add_unbound(self, change: Change) -> None:
        if self._missing is not None:
            self._missing.discard(change.key)
        if change.entry is None:
            self._revisions.pop(change.key, None)
        elif self._revisions.get(change.key) == change.entry.mod_revision:
            return
        else:
            self._revisions[change.key] = change.entry.mod_revision
        self._add(change)

    def _finish_revision(self, revision: int) -> None:
        for key in sorted(self._missing or ()):
            del self._revisions[key]
            if self._target.covers_unbound(key):  # it may have been bound since
                self._add(Change(key, None, None, revision, "delete"))
        self._revision, self._missing, self.has_initial_state = revision, None, True
        self._compare([each for each in self._target.bindings if each.sequence != self._sequences.get(each)])

    def _compare(self, bindings: list[Binding]) -> None:
        """Queue the changes to these bindings' fields, which complete the revision."""
        for binding in bindings:
            self._sequences[binding] = binding.sequence
            for field in self._target.fields[binding]:
                value, state = field.read()
                previous, previous_state = self._fields.get((binding, field.key), (None, None))
                if previous_state is None or not all(map(_is_same, state, previous_state, strict=False)):
                    self._fields[binding, field.key] = value, state
                    self._add(Change(field.key, value, previous, self._revision, "put"))
        if self._held is not None:
            self.queue.append(dataclasses.replace(self._held, last=True))
        self._held = None

    def _add(self, change: Change) -> None:
        if self._held is not None:
            self.queue.append(dataclasses.replace(self._held, last=False))
        self._held = change


def _is_same(first: Any, second: Any) -> bool:
    if first is second:
        return True
    try:
        are_nan = first != first and second != second
        return type(first) is type(second) and bool(first == second or are_nan)
    except Exception:  # comparisons run the application's code
        return False
