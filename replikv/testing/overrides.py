"""Temporarily changes the fields of a settings object in a test."""

from collections.abc import Callable
from typing import Any, cast

from replikv.cluster.cluster import Cluster
from replikv.cluster.instances import instances
from replikv.introspection.fields import library_of
from replikv.live_settings.binding import Binding
from replikv.live_settings.bindings import Bindings

__all__ = ["override"]


class override[T]:  # noqa: N801  # used like a function, as contextlib.suppress is
    """A context manager that gives fields of a settings object other values, and yields the object.

    ::

        with override(settings, discount=15):
            assert price() == 85

    Values are converted and validated like those in the map. Pass a dict to change some fields of a nested object.

    It makes no difference whether the cluster is running, and no setting is written to the map. Inside the block, the
    overridden fields ignore the map and the other fields keep following it. Blocks can be nested. An override does
    not trigger ``on_change`` callbacks, but a job's live schedule follows it.

    Raises:
        SchemaError: The class has no such field, or rejects a value. Nothing is changed.
        ConfigurationError: The object is not one that ``Cluster.bind`` accepts.
    """

    def __init__(self, settings: T, /, **values: Any) -> None:
        self._settings = settings
        self._values = values
        self._undo: list[Callable[[], None]] = []

    def __enter__(self) -> T:
        bindings, binding, path = _binding_of(self._settings)
        values = dict(self._values)
        for name in reversed(path):
            values = {name: values}
        _call(bindings, lambda: binding.add_override(values))
        self._undo.append(lambda: _call(bindings, lambda: binding.remove_override(values)))
        return cast("T", binding.value_at(path))

    def __exit__(self, *_: object) -> None:
        self._undo.pop()()


def _binding_of(settings: object) -> tuple[Bindings | None, Binding, tuple[str, ...]]:
    """Return the binding that contains the object, preferring that of a running cluster, and the path within it.

    An unbound object gets a temporary binding.
    """
    lifecycles = [each._lifecycle for each in list(instances) if isinstance(each, Cluster)]
    for lifecycle in sorted(lifecycles, key=lambda each: not each.is_running):
        for binding in lifecycle.registrations.bindings:
            for path in ((), *(one.path for one in binding.fields.values())):
                if binding.value_at(path) is settings and library_of(type(settings)):
                    return lifecycle.registrations.bindings, binding, path
    return None, Binding("/", settings), ()


def _call(bindings: Bindings | None, function: Callable[[], None]) -> None:
    """Call the function in the peer's thread if there is one, so that it does not race with a change in the map."""

    def change(bindings: Bindings) -> None:
        function()
        bindings.signal_change()

    if bindings is None or not bindings.call_in_loop(lambda: change(bindings)):
        function()
