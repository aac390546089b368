"""The stored value of a setting, together with what has been computed from it.

Each process converts a value when it changes, and keeps one decoded copy besides the field's value. Changing another
field therefore does not touch a large table, except in these cases:

- A hook reads both fields. It gets a new copy of the table each time.
- A validator can see both, such as a pydantic model validator with ``mode="before"``, or an attrs validator on the
  table.
- The stored table is invalid. Every change tries it again, and a process that starts validates up to 32 of its earlier
  versions to find the last valid one.
"""

from collections.abc import Callable, Hashable, Mapping
from typing import Any, Final

from replikv.introspection.fields import MISSING
from replikv.machine.values import decode_value

__all__ = ["Stored", "StoredValues"]


RESULTS_MAX: Final = 32
"""How many results are kept for a value. There is one for each error message that was checked for its secrets."""


class Stored:
    """One encoded value of one field. It is examined once, however often the other fields change."""

    __slots__ = ("_plain", "_results", "data")

    def __init__(self, data: bytes, plain: Any = MISSING) -> None:
        self.data = data
        self._plain = plain
        self._results: dict[Hashable, Any] = {}

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Stored) and self.data == other.data

    def __hash__(self) -> int:
        return hash(self.data)

    @property
    def plain(self) -> Any:
        """The decoded value. It is shared, so the application's code must only ever receive a copy."""
        if self._plain is MISSING:
            self._plain = decode_value(self.data)
        return self._plain

    def result_of[T](self, function: Callable[..., T], *arguments: Hashable) -> T:
        """Return ``function(*arguments, self.plain)``, which is cached."""
        return self.cached((function, arguments), lambda: function(*arguments, self.plain))

    def cached[T](self, name: Hashable, compute: Callable[[], T]) -> T:
        """Return ``compute()``, which is cached under a name that identifies everything it uses besides this value."""
        if (result := self._results.get(name, MISSING)) is MISSING:
            if len(self._results) >= RESULTS_MAX:
                self._results.clear()
            result = self._results[name] = compute()
        return result  # type: ignore[no-any-return]


type StoredValues = Mapping[str, Stored | None]
"""Maps each key to its value, or to None if the key is absent."""
