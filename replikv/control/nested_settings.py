"""Locates the secrets inside a nested setting's value, which ``replikv import`` cannot tell from its key."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from replikv.introspection.annotations import alternatives
from replikv.introspection.conversion import structured
from replikv.introspection.fields import fields_of, is_secret, library_of
from replikv.machine.json_values import to_json

if TYPE_CHECKING:
    from replikv.live_settings.binding import Binding

__all__ = ["find_secrets"]


def find_secrets(binding: Binding, key: str, value: Any, was_secret: bool = False) -> Iterator[list[str]]:
    """Yield the path to each field with a secret or credential in a field's plain value. Thread-safe.

    An entry that matches no field may be a secret of another class or release, so it counts if the object has any,
    or if the history says that it had (``was_secret``).
    """
    if value is None:
        return
    one = binding.fields.get(key)
    if one is not None and one.may_hold_object and isinstance(entries := structured(value), dict):
        aliases = {each.field.argument: at for at, each in binding.fields.items() if each.path[:-1] == one.path}
        for name, item in entries.items():
            for path in find_secrets(binding, aliases.get(name, f"{key}/{name}"), item, was_secret):
                yield [str(name), *path]
    elif (
        _is_declared_secret(binding, key)
        or (was_secret and (one is None or next(one.unknown_entries(value), None) is not None))
        or to_json(binding.credentials.masked(key, value)) != to_json(value)
    ):
        yield []


def _is_declared_secret(binding: Binding, key: str) -> bool:
    above, _, name = key.rpartition("/")
    is_shown = all(one.field.shown for at, one in binding.fields.items() if key.startswith(f"{at}/"))
    if key not in binding.fields and is_shown and (parent := binding.fields.get(above)):
        members = filter(library_of, alternatives(parent.field.annotation))
        if found := [
            field for each in members for at, field in fields_of(each).items() if name in (at, field.argument)
        ]:
            return any(not field.shown or is_secret(field.annotation) for field in found)
    return binding.hides(key)
