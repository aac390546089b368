"""A sorted set of str that Python's garbage collector does not traverse.

A list of a million keys costs 45 ms per full collection, since lists are tracked. Tuples of str are untracked by their
first collection. So keys are in *blocks*: tuples of at most ``BLOCK_KEYS`` keys, which are replaced and never changed.
Blocks are on *shelves* of at most ``SHELF_BLOCKS`` blocks.

Reads change nothing, so another thread may read. There is no index that is built by the first read. A read
takes no slice of a list: Python 3.11 reads past the end of a list that another thread shortens meanwhile.

Invariants:

1. Every shelf and every block has a *fence*, a lower bound: its keys are at or above its fence, and below the next one.
   A fence need not be a key of the set. The first block has the fence of its shelf. The first shelf has the fence
   ``""``, so every key has a place.
2. Only an empty set has an empty block. A small block or shelf is joined with its neighbour if that has room.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import islice
from typing import Final

__all__ = ["SortedKeys"]

BLOCK_KEYS: Final = 64
"""A new key copies its block, and the reference counts of all its keys change. With 64 keys that takes about 1 µs more
than an insertion into a SortedList, with 512 keys 6 µs."""

SHELF_BLOCKS: Final = 256
"""A million keys take some 20,000 blocks and 100 shelves. The garbage collector traverses these, and ``bisect_left``
adds up their lengths."""


class _Shelf:
    __slots__ = ("blocks", "count", "fences")

    def __init__(self, fences: list[str], blocks: list[tuple[str, ...]]) -> None:
        self.fences = fences
        self.blocks = blocks
        self.count = sum(map(len, blocks))
        """The number of keys in all blocks."""


class SortedKeys:
    """Distinct str in the order of code points. An iterator is valid until the next change."""

    __slots__ = ("_count", "_fences", "_shelves")

    def __init__(self) -> None:
        self._count = 0
        self._fences = [""]
        """Of the shelves, in the same places."""
        self._shelves = [_Shelf([""], [()])]

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[str]:
        return self.irange()

    def __contains__(self, key: str) -> bool:
        shelf = self._shelves[bisect_right(self._fences, key) - 1]
        block = shelf.blocks[bisect_right(shelf.fences, key) - 1]
        at = bisect_left(block, key)
        return at < len(block) and block[at] == key

    def add(self, key: str) -> None:
        """Add a key that is not in the set. O(log n), and a copy of a block."""
        place = bisect_right(self._fences, key)
        shelf = self._shelves[place - 1]
        number = bisect_right(shelf.fences, key) - 1
        block = shelf.blocks[number]
        at = bisect_right(block, key)
        shelf.count += 1
        self._count += 1
        if len(block) < BLOCK_KEYS:
            shelf.blocks[number] = (*block[:at], key, *block[at:])
            return
        # Keys that are added in order make full blocks.
        middle = BLOCK_KEYS if at == BLOCK_KEYS else BLOCK_KEYS // 2
        block = (*block[:at], key, *block[at:])
        shelf.blocks[number : number + 1] = [block[:middle], block[middle:]]
        shelf.fences.insert(number + 1, block[middle])
        if len(shelf.blocks) > SHELF_BLOCKS:
            middle = SHELF_BLOCKS if number + 1 == SHELF_BLOCKS else SHELF_BLOCKS // 2
            new = _Shelf(shelf.fences[middle:], shelf.blocks[middle:])
            del shelf.fences[middle:], shelf.blocks[middle:]
            shelf.count -= new.count
            self._fences.insert(place, new.fences[0])
            self._shelves.insert(place, new)

    def remove(self, key: str) -> None:
        """Remove a key. O(log n), and a copy of a block. Raises KeyError if it is not there."""
        place = bisect_right(self._fences, key) - 1
        shelf = self._shelves[place]
        fences, blocks = shelf.fences, shelf.blocks
        number = bisect_right(fences, key) - 1
        block = blocks[number]
        at = bisect_left(block, key)
        if at == len(block) or block[at] != key:
            raise KeyError(key)
        blocks[number] = block = block[:at] + block[at + 1 :]
        shelf.count -= 1
        self._count -= 1
        if len(block) >= BLOCK_KEYS // 4:
            return
        if len(blocks) > 1:
            left = number if number + 1 < len(blocks) else number - 1
            joined = blocks[left] + blocks[left + 1]
            if not block or len(joined) <= BLOCK_KEYS * 3 // 4:
                blocks[left : left + 2] = [joined]
                del fences[left + 1]
        if (len(blocks) < SHELF_BLOCKS // 4 or not shelf.count) and len(self._shelves) > 1:
            self._join(place)

    def _join(self, place: int) -> None:
        """Join a shelf with few blocks with its neighbour, if that has room; an empty shelf in any case."""
        left = min(place, len(self._shelves) - 2)
        shelf, right = self._shelves[left : left + 2]
        if len(shelf.blocks) + len(right.blocks) > SHELF_BLOCKS * 3 // 4 and shelf.count and right.count:
            return
        del self._fences[left + 1], self._shelves[left + 1]
        shelf.fences += right.fences
        shelf.blocks += right.blocks
        shelf.count += right.count
        # A shelf without keys has one empty block: drop it, and give its place to the neighbour.
        if len(shelf.blocks) > 1 and () in shelf.blocks:
            empty = shelf.blocks.index(())
            del shelf.blocks[empty], shelf.fences[empty or 1]

    def irange(
        self,
        minimum: str | None = None,
        maximum: str | None = None,
        inclusive: tuple[bool, bool] = (True, True),
        reverse: bool = False,
    ) -> Iterator[str]:
        """The keys between two bounds (None: no bound), each of which may be included. As ``SortedList.irange``."""
        shelves = self._shelves
        low = (0, 0, 0) if minimum is None else self._place(minimum, after=not inclusive[0])
        if maximum is not None:
            high = self._place(maximum, after=inclusive[1])
        else:
            last = shelves[-1]
            high = (len(shelves) - 1, len(last.blocks) - 1, len(last.blocks[-1]))
        numbers = range(low[0], high[0] + 1)
        for at in reversed(numbers) if reverse else numbers:
            blocks = shelves[at].blocks
            numbers_of_blocks = range(low[1] if at == low[0] else 0, high[1] + 1 if at == high[0] else len(blocks))
            for number in reversed(numbers_of_blocks) if reverse else numbers_of_blocks:
                block = blocks[number]
                begin = low[2] if (at, number) == low[:2] else 0
                block = block[begin : high[2] if (at, number) == high[:2] else None]
                yield from reversed(block) if reverse else block

    def bisect_left(self, key: str) -> int:
        """How many keys come before one. O(log n + shelves + blocks of a shelf): microseconds for a million keys."""
        number, block, at = self._place(key, after=False)
        before = sum(shelf.count for shelf in islice(self._shelves, number))
        return before + sum(map(len, islice(self._shelves[number].blocks, block))) + at

    def _place(self, key: str, *, after: bool) -> tuple[int, int, int]:
        """The place of a key, whether it is there or not: indexes of the shelf, of the block, and in the block."""
        number = bisect_right(self._fences, key) - 1
        shelf = self._shelves[number]
        block = bisect_right(shelf.fences, key) - 1
        bisect = bisect_right if after else bisect_left
        return number, block, bisect(shelf.blocks[block], key)

    def free(self) -> bool:
        """Free one shelf of a set that is no longer used. Takes about a millisecond. Returns whether there are more.

        Freeing a million str at once would pause the event loop.
        """
        self._count -= self._shelves.pop().count
        self._fences.pop()
        if not self._shelves:
            self._fences, self._shelves = [""], [_Shelf([""], [()])]
        return self._count > 0
