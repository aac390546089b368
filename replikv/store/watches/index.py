"""An index that finds the live watches matching a changed key.

A search takes one lookup for the key, one for each distinct length of watched prefix, and O(log n) for ranges. Watches
that do not match cost nothing.

Ranges are stored in an interval tree: a treap in which each node records the highest endpoint in its subtree. A treap
is a search tree that is also a heap on random priorities. It stays balanced regardless of the order of updates, and
needs only split and merge operations. A search takes O(log n), plus at worst O(log n) for each interval found.
"""

import random
from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING

from replikv.machine.reserved_keys import RESERVED_END, RESERVED_PREFIX
from replikv.store.watches.selection import Selection

if TYPE_CHECKING:
    from replikv.store.watches.watch import Watch

__all__ = ["Intervals", "WatchGroup", "WatchIndex"]


class WatchGroup(dict["Watch", Selection]):
    """A group of live watches that select the same keys, in insertion order. They share each batch of changes.

    It is a dict from each watch to its selection, so that removal is O(1). Unlike a dict, it compares by identity.
    Wrapping a dict instead of subclassing it would cost an extra cache miss on every access.
    """

    __slots__ = ()
    __eq__ = object.__eq__
    __hash__ = object.__hash__  # type: ignore[assignment]  # dict sets this to None


class WatchIndex:
    """An index of the live watches. It never contains an empty group."""

    def __init__(self) -> None:
        self._keys: dict[str, WatchGroup] = {}
        self._prefixes: dict[str, WatchGroup] = {}
        self._prefixes_of_length: Counter[int] = Counter()
        """The number of watched prefixes of each length. Zero counts are removed."""
        self._lengths: list[int] = []
        """The keys of ``_prefixes_of_length``, in ascending order."""
        self._ranges: dict[tuple[str, str | None], WatchGroup] = {}
        """Maps each (start, stop) range to its watches."""
        self._intervals: Intervals[WatchGroup] = Intervals()
        """The same groups as in ``_ranges``, indexed for lookup by key."""

    def __bool__(self) -> bool:
        return bool(self._keys or self._prefixes or self._ranges)

    def __iter__(self) -> Iterator[Watch]:
        for group in (*self._keys.values(), *self._prefixes.values(), *self._ranges.values()):
            yield from group

    def groups_of(self, key: str) -> list[WatchGroup]:
        """Return the groups of all watches that match this key."""
        found: list[WatchGroup] = []
        group = self._keys.get(key)
        if group is not None:
            found.append(group)
        prefixes = self._prefixes
        for length in self._lengths:
            if length > len(key):
                break
            group = prefixes.get(key[:length])
            if group is not None:
                found.append(group)
        if self._ranges:
            found += self._intervals.at(key)
        if RESERVED_PREFIX <= key < RESERVED_END:  # only for the groups that name internal keys
            return [group for group in found if key in next(iter(group.values()))]
        return found

    def add(self, watch: Watch, selection: Selection) -> None:
        """Add a watch that is not in the index. O(log n)."""
        group = self._find(selection)
        if group is None:
            group = WatchGroup()
            self._insert(selection, group)
        group[watch] = selection
        assert next(iter(group.values())).internal == selection.internal

    def remove(self, watch: Watch, selection: Selection) -> None:
        """Remove a watch that is in the index. O(log n)."""
        group = self._find(selection)
        assert group is not None
        del group[watch]
        if not group:
            self._discard(selection)

    def _find(self, selection: Selection) -> WatchGroup | None:
        if selection.key is not None:
            return self._keys.get(selection.key)
        if selection.prefix is not None:
            return self._prefixes.get(selection.prefix)
        return self._ranges.get((selection.keys.start, selection.keys.stop))

    def _insert(self, selection: Selection, group: WatchGroup) -> None:
        if selection.key is not None:
            self._keys[selection.key] = group
        elif selection.prefix is not None:
            self._prefixes[selection.prefix] = group
            self._count_prefix(len(selection.prefix), 1)
        else:
            start, stop = selection.keys.start, selection.keys.stop
            self._ranges[start, stop] = group
            self._intervals.add(start, stop, group)

    def _discard(self, selection: Selection) -> None:
        if selection.key is not None:
            del self._keys[selection.key]
        elif selection.prefix is not None:
            del self._prefixes[selection.prefix]
            self._count_prefix(len(selection.prefix), -1)
        else:
            start, stop = selection.keys.start, selection.keys.stop
            del self._ranges[start, stop]
            self._intervals.remove(start, stop)

    def _count_prefix(self, length: int, by: int) -> None:
        counts = self._prefixes_of_length
        counts[length] += by
        if not counts[length]:
            del counts[length]
        if len(counts) != len(self._lengths):
            self._lengths = sorted(counts)


type End = tuple[bool, str]
"""An interval's upper bound as (is unbounded, stop), so that an unbounded interval sorts last."""


class _Node[T]:
    __slots__ = ("end", "highest", "item", "left", "priority", "right", "start")

    def __init__(self, start: str, end: End, item: T, priority: float) -> None:
        self.start = start
        self.end = end
        self.item = item
        self.priority = priority
        # Invariants: nodes are ordered by (start, end), with smaller ones on the left and larger ones on the right. No
        # child has a higher priority than its parent. ``highest`` is the largest ``end`` in this node's subtree.
        self.left: _Node[T] | None = None
        self.right: _Node[T] | None = None
        self.highest = end


class Intervals[T]:
    """An interval tree that maps half-open intervals [start, stop) to items. ``stop=None`` means no upper bound."""

    def __init__(self) -> None:
        self._root: _Node[T] | None = None
        self._random = random.Random(0)  # noqa: S311  # used for balancing, not for security

    def add(self, start: str, stop: str | None, item: T) -> None:
        """Add an interval and its item in O(log n). The interval must not already be in the tree."""
        end = _end(stop)
        before, behind = _split(self._root, (start, end))
        self._root = _merge(_merge(before, _Node(start, end, item, self._random.random())), behind)

    def remove(self, start: str, stop: str | None) -> None:
        """Remove an interval and its item in O(log n). Raise KeyError if the interval is not in the tree."""
        self._root = _without(self._root, (start, _end(stop)))

    def at(self, key: str) -> list[T]:
        """Return the items of all intervals that contain the key, in no particular order."""
        found: list[T] = []
        here = (False, key)
        pending = [self._root]
        while pending:
            node = pending.pop()
            if node is None or node.highest <= here:
                continue
            pending.append(node.left)
            if node.start <= key:
                if here < node.end:
                    found.append(node.item)
                pending.append(node.right)
        return found


def _end(stop: str | None) -> End:
    return (True, "") if stop is None else (False, stop)


def _update_highest[T](node: _Node[T]) -> _Node[T]:
    """Recompute ``highest`` after the node's children have changed, and return the node."""
    node.highest = max([node.end, *(child.highest for child in (node.left, node.right) if child is not None)])
    return node


def _split[T](node: _Node[T] | None, interval: tuple[str, End]) -> tuple[_Node[T] | None, _Node[T] | None]:
    """Split a treap in two: the nodes that sort before ``interval``, and the rest."""
    if node is None:
        return None, None
    if (node.start, node.end) < interval:
        node.right, behind = _split(node.right, interval)
        return _update_highest(node), behind
    before, node.left = _split(node.left, interval)
    return before, _update_highest(node)


def _merge[T](left: _Node[T] | None, right: _Node[T] | None) -> _Node[T] | None:
    """Merge two treaps, where every node in ``left`` sorts before every node in ``right``."""
    if left is None or right is None:
        return left or right
    if left.priority > right.priority:
        left.right = _merge(left.right, right)
        return _update_highest(left)
    right.left = _merge(left, right.left)
    return _update_highest(right)


def _without[T](node: _Node[T] | None, interval: tuple[str, End]) -> _Node[T] | None:
    if node is None:
        raise KeyError(interval)
    current = (node.start, node.end)
    if current == interval:
        return _merge(node.left, node.right)
    if interval < current:
        node.left = _without(node.left, interval)
    else:
        node.right = _without(node.right, interval)
    return _update_highest(node)
