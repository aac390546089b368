"""Recomputes the private attributes of a pydantic model whose default factories read its fields.

A factory may create a long-lived object, such as a connection pool, so it runs again only if a value that it reads has
changed. As in pydantic, it runs after the fields are validated and before the hooks.

An attribute keeps its value from ``bind`` if ``__init__`` may have changed it, as with a client that it was given, or
if the hooks change it in a way that cannot be repeated.
"""

import contextlib
import types
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

from replikv.introspection.fields import InvalidValueError, internal
from replikv.live_settings.objects import attributes_of, clone, copied, same, set_attribute
from replikv.live_settings.tracing import trace

__all__ = ["PrivateAttributes"]


class PrivateAttributes:
    """The private attributes of one bound model that are computed from its fields, in the order of declaration."""

    def __init__(self, original: Any, live: Collection[str], run_hooks: Callable[[dict[str, Any]], Any]) -> None:
        """``run_hooks`` returns a copy of the original with these attributes, on which the hooks have run."""
        declared = internal(type(original), "__private_attributes__")
        self._fields = type(original).model_fields
        self._names = [*self._fields, *declared]
        self._factories = {
            name: one.default_factory for name, one in declared.items() if one.default_factory_takes_validated_data
        }
        # Everything that each factory has ever read. It only grows, so it is valid for every version of the object.
        self._reads: dict[str, set[str]] = {name: set() for name in self._factories}
        self.initial: dict[str, Any] = {}
        """The value of each recomputed attribute at ``bind``, before the hooks ran."""
        self.replaced: list[str] = []
        """The attributes that should follow the fields, but keep their value."""
        before_hooks = clone(original)
        for name, value in attributes_of(original).items():
            if name not in self._factories:
                continue
            self._note_reads(name, before_hooks)
            if self._reads[name].isdisjoint([*live, *self.initial]):
                continue
            with contextlib.suppress(InvalidValueError):
                made = self._compute(name, before_hooks)
                rebuilt = getattr(run_hooks(self.initial | {name: made}), name)
                if same(rebuilt, value):  # if the hooks change the factory's result, they must start from that result
                    self.initial[name] = value if same(made, value) else made
                elif not _is_used_by_init(original, name):  # it may be a pool, or a cache that has been used
                    again = getattr(run_hooks(self.initial | {name: value}), name)
                    if same(again, value):
                        self.initial[name] = value
            if name not in self.initial:
                self.replaced.append(name)
            set_attribute(before_hooks, name, self.initial.get(name, value))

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
        data |= {each: copied(data[each]) for each in self._reads[name] & self._fields.keys()}
        try:
            return self._factories[name](data)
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


def _is_used_by_init(model: Any, name: str) -> bool:
    methods = [vars(base).get("__init__") for base in type(model).__mro__]
    return any(name in each.__code__.co_names for each in methods if isinstance(each, types.FunctionType))


class _Data(Mapping[str, Any]):
    """A factory's argument during a trace, which reads each attribute only when it is asked for."""

    # This satisfies ``isinstance``. A factory that needs a real dict fails, and then counts as reading everything.
    __class__: Any = dict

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
