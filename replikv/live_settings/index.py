"""Finds the bindings that a key belongs to, without visiting the others. There may be one for each tenant."""

from collections.abc import Collection
from typing import Final

from replikv.live_settings.binding import Binding
from replikv.machine.ranges import KeyRange

__all__ = ["BindingIndex"]

PATTERNS_MAX: Final = 16
"""How many byte strings a command is searched for. Any more would take longer than decoding it."""


class BindingIndex:
    """The bindings of a process. Every collection in it only grows, so any thread can add or look up without a lock."""

    def __init__(self) -> None:
        self.all: list[Binding] = []
        """The bindings, oldest first. Those in this list can be found through every method."""
        self.by_object_id: dict[int, Binding] = {}
        self.fields: set[str] = set()
        """The keys of all live fields."""
        self._by_prefix: dict[str, list[Binding]] = {}
        self._lengths: set[int] = set()
        # The distinct prefixes, in full and cut to several lengths. A list that exceeds PATTERNS_MAX is abandoned.
        self._patterns: dict[int | None, list[bytes]] = {length: [] for length in (None, 16, 8, 4)}

    def add(self, binding: Binding) -> None:
        """Add a binding."""
        for length, patterns in self._patterns.items():
            pattern = binding.prefix[:length].encode(errors="surrogatepass")
            if len(patterns) <= PATTERNS_MAX and pattern not in patterns:
                patterns.append(pattern)
        self._by_prefix.setdefault(binding.prefix, []).append(binding)
        self._lengths.add(len(binding.prefix))
        self.fields.update(binding.paths)
        self.by_object_id[id(binding.settings)] = binding
        self.all.append(binding)

    def above(self, key: str) -> list[Binding]:
        """Return the bindings whose prefix the key starts with, shortest prefix first."""
        found: list[Binding] = []
        for length in sorted(self._lengths):
            if length <= len(key):
                found += self._by_prefix.get(key[:length], ())
        return found

    def with_field(self, key: str) -> list[Binding]:
        """Return the bindings in which the key is a live field."""
        return [each for each in self.above(key) if key in each.paths] if key in self.fields else []

    def fields_among(self, keys: Collection[str]) -> list[str]:
        """Return the keys that are live fields, in the order of the fields in their classes."""
        if len(found := [key for key in keys if key in self.fields]) < 2:
            return found
        bindings = dict.fromkeys(each for key in found for each in self.with_field(key))
        return list(dict.fromkeys(key for each in bindings for key in each.paths if key in keys))

    def fields_in(self, keys: KeyRange) -> list[str]:
        """Return the keys of the live fields in a range. This compares the range with every prefix."""
        inside = [each for each in self.all if each.prefix in keys]
        return [key for each in self.above(keys.start) + inside for key in each.paths if key in keys]

    def may_occur_in(self, data: bytes) -> bool:
        """Return False only if the data contains no bound prefix."""
        for patterns in self._patterns.values():
            if len(patterns) <= PATTERNS_MAX:
                return any(map(data.__contains__, patterns))
        return True
