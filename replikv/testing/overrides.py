"""Temporarily changes the fields of a settings object in a test."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, TypeVar

from replikv.cluster.cluster import Cluster
from replikv.cluster.instances import instances
from replikv.store.bound.binding import Binding
from replikv.store.bound.bindings import Bindings

__all__ = ["override"]

T = TypeVar("T")


class override(Generic[T]):  # noqa: N801  # used like a function, as contextlib.suppress is
    """A context manager that gives fields of a settings object other values, and yields the object.

    ::

        with override(settings, discount=15):
            assert price() == 85

    Values are converted and validated like those in the map. Pass a dict to change some fields of a nested object.

    It makes no difference whether the cluster is running, and nothing is written to the map. Inside the block, the
    overridden fields ignore the map and the other fields keep following it. Blocks can be nested.

    Raises:
        SchemaError: The class has no such field, or rejects a value. Nothing is changed.
        ConfigurationError: The object is not one that ``Cluster.bind`` accepts.
    """

    def __init__(self, settings: T, /, **values: Any) -> None:
        self._settings = settings
        self._values = values
        self._undo: list[Callable[[], None]] = []

    def __enter__(self) -> T:
        bindings, binding = _binding_of(self._settings)
        values = dict(self._values)
        _call(bindings, lambda: binding.add_override(values))
        self._undo.append(lambda: _call(bindings, lambda: binding.remove_override(values)))
        return self._settings

    def __exit__(self, *_: object) -> None:
        self._undo.pop()()


def _binding_of(settings: object) -> tuple[Bindings | None, Binding]:
    """Return the object's binding, preferring that of a running cluster. An unbound object gets a temporary one."""
    clusters = [each for each in list(instances) if isinstance(each, Cluster)]
    for cluster in sorted(clusters, key=lambda each: not each._running):
        if (binding := cluster._bindings.find(settings)) is not None:
            return cluster._bindings, binding
    return None, Binding("/", settings)


def _call(bindings: Bindings | None, function: Callable[[], None]) -> None:
    """Call the function in the peer's thread if there is one, so that it does not race with a change in the map."""
    if bindings is None or not bindings.call_in_loop(function):
        function()
