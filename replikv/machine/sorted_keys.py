"""A sorted set of strings that Python's garbage collector does not traverse.

Lists are tracked by the collector, so a list of a million keys adds 45 ms to every full collection. Tuples of str, by
contrast, become untracked after their first collection. Keys are therefore stored in *blocks*, which are immutable
tuples of at most ``BLOCK_KEYS`` keys. Blocks are grouped into *pages* of at most ``PAGE_BLOCKS`` blocks.

Reads never modify the structure (there is no lazily built index), so other threads may read it. Reads also never slice
a list, so they do not depend on a slice being atomic while another thread shortens the list.

Invariants:

1. Every page and block has a lower bound called its *fence*. Its keys are at or above its own fence, and below the next
   fence. A fence need not be a key in the set. A page's first block has the same fence as the page. The first page's
   fence is ``""``, so every key belongs to some page.
2. A block is empty only if the whole set is. A small block or page is merged with its neighbour if there is room.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final

__all__ = ["SortedKeys"]

BLOCK_KEYS: Final = 64
"""The maximum number of keys per block.

Inserting a key copies its block, which updates the reference count of every key in the block. Compared with a
SortedList, an insertion takes about 1 µs longer if blocks hold 64 keys, and 6 µs longer if they hold 512.
"""

PAGE_BLOCKS: Final = 256
"""The maximum number of blocks per page. A million keys need about 20,000 blocks and 100 pages. The garbage collector
traverses these, and ``bisect_left`` sums their lengths."""

_MERGED_KEYS_MIN: Final = 8
"""The number of keys from which sorting them into a block is cheaper than inserting them one by one."""


class _Page:
    __slots__ = ("blocks", "count", "fences")

    def __init__(self, fences: list[str], blocks: list[tuple[str, ...]]) -> None:
        self.fences = fences
        self.blocks = blocks
        self.count = sum(map(len, blocks))
        """The number of keys in all blocks."""


class SortedKeys:
    """A set of strings in code point order. Modifying the set invalidates its iterators."""

    __slots__ = ("_count", "_fences", "_pages")

    def __init__(self) -> None:
        self._count = 0
        self._fences = [""]
        """The lower bound (fence) of each page in ``_pages``, in the same order."""
        self._pages = [_Page([""], [()])]

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[str]:
        return self.irange()

    def __contains__(self, key: str) -> bool:
        return self.find(key) is not None

    def find(self, key: str) -> str | None:
        """Return the string object in the set that equals ``key``, or None if there is none. O(log n)."""
        page = self._pages[bisect_right(self._fences, key) - 1]
        block = page.blocks[bisect_right(page.fences, key) - 1]
        at = bisect_left(block, key)
        return block[at] if at < len(block) and block[at] == key else None

    def update(self, keys: Sequence[str]) -> None:
        """Add keys, none of which may be in the set.

        This is O(1) per key if they are nearly sorted and belong in one block, as in a restore or a bulk load.
        """
        ends = (min(keys), max(keys)) if len(keys) >= _MERGED_KEYS_MIN else ()
        places = {self._locate(key, after=True)[:2] for key in ends}
        if len(places) != 1:
            for key in keys:
                self.add(key)
            return
        page_index, number = places.pop()
        page = self._pages[page_index]
        merged = tuple(sorted([*page.blocks[number], *keys]))
        page.blocks[number : number + 1] = [merged[at : at + BLOCK_KEYS] for at in range(0, len(merged), BLOCK_KEYS)]
        page.fences[number + 1 : number + 1] = merged[BLOCK_KEYS::BLOCK_KEYS]
        page.count += len(keys)
        self._count += len(keys)
        while len(self._pages[page_index].blocks) > PAGE_BLOCKS:
            self._split(page_index, PAGE_BLOCKS * 3 // 4)
            page_index += 1

    def add(self, key: str) -> None:
        """Add a key, which must not already be in the set. O(log n), plus copying one block."""
        page_index = bisect_right(self._fences, key)
        page = self._pages[page_index - 1]
        number = bisect_right(page.fences, key) - 1
        block = page.blocks[number]
        at = bisect_right(block, key)
        page.count += 1
        self._count += 1
        if len(block) < BLOCK_KEYS:
            page.blocks[number] = block[:at] + (key,) + block[at:]  # noqa: RUF005  # unpacking would copy it twice
            return
        # Split the full block. If the new key goes at the end, put it in a block of its own instead of splitting in
        # half, so that keys added in ascending order fill their blocks completely.
        middle = BLOCK_KEYS if at == BLOCK_KEYS else BLOCK_KEYS // 2
        block = (*block[:at], key, *block[at:])
        page.blocks[number : number + 1] = [block[:middle], block[middle:]]
        page.fences.insert(number + 1, block[middle])
        if len(page.blocks) > PAGE_BLOCKS:
            self._split(page_index - 1, PAGE_BLOCKS if number + 1 == PAGE_BLOCKS else PAGE_BLOCKS // 2)

    def _split(self, page_index: int, blocks: int) -> None:
        """Move everything after a page's first ``blocks`` blocks to a new page."""
        page = self._pages[page_index]
        new = _Page(page.fences[blocks:], page.blocks[blocks:])
        del page.fences[blocks:], page.blocks[blocks:]
        page.count -= new.count
        self._fences.insert(page_index + 1, new.fences[0])
        self._pages.insert(page_index + 1, new)

    def remove(self, key: str) -> None:
        """Remove a key, or raise KeyError if it is missing. O(log n), plus copying one block."""
        page_index = bisect_right(self._fences, key) - 1
        page = self._pages[page_index]
        fences, blocks = page.fences, page.blocks
        number = bisect_right(fences, key) - 1
        block = blocks[number]
        at = bisect_left(block, key)
        if at == len(block) or block[at] != key:
            raise KeyError(key)
        blocks[number] = block = block[:at] + block[at + 1 :]
        page.count -= 1
        self._count -= 1
        if len(block) >= BLOCK_KEYS // 4:
            return
        if len(blocks) > 1:
            left = number if number + 1 < len(blocks) else number - 1
            joined = blocks[left] + blocks[left + 1]
            if not block or len(joined) <= BLOCK_KEYS * 3 // 4:
                blocks[left : left + 2] = [joined]
                del fences[left + 1]
        if (len(blocks) < PAGE_BLOCKS // 4 or not page.count) and len(self._pages) > 1:
            self._join(page_index)

    def _join(self, page_index: int) -> None:
        """Merge a small page with its neighbour if there is room. An empty page is always merged."""
        left = min(page_index, len(self._pages) - 2)
        page, right = self._pages[left : left + 2]
        if len(page.blocks) + len(right.blocks) > PAGE_BLOCKS * 3 // 4 and page.count and right.count:
            return
        del self._fences[left + 1], self._pages[left + 1]
        page.fences += right.fences
        page.blocks += right.blocks
        page.count += right.count
        # An empty page contains one empty block. Drop that block, and let its neighbour cover its key range.
        if len(page.blocks) > 1 and () in page.blocks:
            empty = page.blocks.index(())
            del page.blocks[empty], page.fences[empty or 1]

    def irange(
        self,
        minimum: str | None = None,
        maximum: str | None = None,
        inclusive: tuple[bool, bool] = (True, True),
        reverse: bool = False,
    ) -> Iterator[str]:
        """Iterate over the keys between two optional bounds, like ``SortedList.irange``."""
        pages = self._pages
        low = (0, 0, 0) if minimum is None else self._locate(minimum, after=not inclusive[0])
        if maximum is not None:
            high = self._locate(maximum, after=inclusive[1])
        else:
            last = pages[-1]
            high = (len(pages) - 1, len(last.blocks) - 1, len(last.blocks[-1]))
        numbers = range(low[0], high[0] + 1)
        for at in reversed(numbers) if reverse else numbers:
            blocks = pages[at].blocks
            numbers_of_blocks = range(low[1] if at == low[0] else 0, high[1] + 1 if at == high[0] else len(blocks))
            for number in reversed(numbers_of_blocks) if reverse else numbers_of_blocks:
                block = blocks[number]
                begin = low[2] if (at, number) == low[:2] else 0
                block = block[begin : high[2] if (at, number) == high[:2] else None]
                yield from reversed(block) if reverse else block

    def bisect_left(self, key: str) -> int:
        """Return the number of keys below ``key``. O(log n + pages + blocks per page): microseconds for 1M keys."""
        number, block, at = self._locate(key, after=False)
        before = sum(page.count for page in islice(self._pages, number))
        return before + sum(map(len, islice(self._pages[number].blocks, block))) + at

    def at(self, rank: int) -> str:
        """Return the key that has ``rank`` keys below it. This is the inverse of :meth:`bisect_left`, and as fast."""
        for page in self._pages:
            if rank >= page.count:
                rank -= page.count
                continue
            for block in page.blocks:
                if rank < len(block):
                    return block[rank]
                rank -= len(block)
        raise IndexError(rank)

    def count_between(self, start: str, stop: str) -> int:
        """Return the number of keys in [``start``, ``stop``), where ``start < stop``. A short range takes O(log n)."""
        page, first, skipped = self._locate(start, after=False)
        last_page, last, included = self._locate(stop, after=False)
        if page != last_page:
            return self.bisect_left(stop) - self.bisect_left(start)
        between = 0 if first == last else sum(map(len, islice(self._pages[page].blocks, first, last)))
        return between + included - skipped

    def _locate(self, key: str, *, after: bool) -> tuple[int, int, int]:
        """Return a key's insertion point as (page index, block index, offset within the block)."""
        number = bisect_right(self._fences, key) - 1
        page = self._pages[number]
        block = bisect_right(page.fences, key) - 1
        bisect = bisect_right if after else bisect_left
        return number, block, bisect(page.blocks[block], key)

    def free(self) -> bool:
        """Free one page of a set that is no longer in use, and return whether any keys remain. Takes about 1 ms.

        Freeing a million strings in one go would stall the event loop.
        """
        self._count -= self._pages.pop().count
        self._fences.pop()
        if not self._pages:
            self._fences, self._pages = [""], [_Page([""], [()])]
        return self._count > 0
