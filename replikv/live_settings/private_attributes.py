"""Recomputes the private attributes of a pydantic model whose default factories read its fields.

A factory may create a long-lived object, such as a connection pool, so it runs again only if a value that it reads has
changed. As in pydantic, it runs after the fields are validated and before the hooks.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

from replikv.introspection.fields import InvalidValueError, internal
from replikv.live_settings.objects import attributes_of, copied, same, set_attribute
from replikv.live_settings.tracing import Trace, trace

__all__ = ["PrivateAttributes"]


class PrivateAttributes:
    """The private attributes of one bound model that are computed from its fields, in the order of declaration."""

    def __init__(self, original: Any, trace_hooks: Callable[[], Trace]) -> None:
        declared = internal(type(original), "__private_attributes__")
        self._names = [*type(original).model_fields, *declared]
        self._factories = {
            name: one.default_factory for name, one in declared.items() if one.default_factory_takes_validated_data
        }
        # Everything that each factory has ever read. It only grows, so it is valid for every version of the object.
        self._reads: dict[str, set[str]] = {name: set() for name in self._factories}
        self.initial = {name: value for name, value in attributes_of(original).items() if name in self._factories}
        """The value of each attribute at ``bind``, before the hooks ran."""
        if self.initial:
            hooks = trace_hooks()
            for name, value in self.initial.items():
                if name in hooks.writes or (name in hooks.reads and type(value) in (list, dict, set)):
                    self.initial[name] = self._compute(name, original)
                else:
                    self._note_reads(name, original)

    def recomputed(self, settings: Any, previous: Mapping[str, Any]) -> dict[str, Any]:
        """Return the attributes for a disposable object with new fields, or raise InvalidValueError.

        ``previous`` has the fields and the private attributes of the previous version.
        """
        values = attributes_of(settings)
        for name in self.initial:
            is_current = all(same(values.get(each), previous[each]) for each in self._reads[name] & previous.keys())
            values[name] = previous[name] if is_current else self._compute(name, settings)
            set_attribute(settings, name, values[name])
        return {name: values[name] for name in self.initial}

    def _compute(self, name: str, settings: Any) -> Any:
        self._note_reads(name, settings)
        values = attributes_of(settings)
        data = {each: values[each] for each in self._visible_to(name, settings)}
        try:
            return self._factories[name](data | {each: copied(data[each]) for each in self._reads[name] & data.keys()})
        except Exception as exc:
            raise InvalidValueError.of(exc) from None

    def _note_reads(self, name: str, settings: Any) -> None:
        names = self._visible_to(name, settings)
        results = []  # kept until the trace ends, because a result that refers to the data may read any of it later
        accessed = trace(lambda stand_in: results.append(self._factories[name](_Data(stand_in, names))), settings)
        self._reads[name] |= accessed.reads.intersection(names)

    def _visible_to(self, name: str, settings: Any) -> list[str]:
        """Return what pydantic passes to a factory: the fields, and the private attributes that precede its own."""
        values = attributes_of(settings)
        return [each for each in self._names[: self._names.index(name)] if each in values]


class _Data(Mapping[str, Any]):
    """A factory's argument during a trace, which reads each attribute only when it is asked for."""

    def __init__(self, stand_in: object, names: Collection[str]) -> None:
        self._stand_in = stand_in
        self._names = names

    def __getitem__(self, name: str) -> Any:
        if name not in self._names:
            raise KeyError(name)
        return getattr(self._stand_in, name)

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)

    def __repr__(self) -> str:
        return repr(dict(self))
