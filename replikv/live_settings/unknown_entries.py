"""Finds the entries of a stored value that match no field, at any depth.

``conversion.unknown_fields`` decides which writes are refused. It leaves out the places where pydantic and msgspec
apply their own rules, such as the items of a list, which this module covers too.

All the rows of a table are examined together, one level at a time, which takes no function call for each row.
"""

import enum
import itertools
import typing
from collections.abc import Iterator
from typing import Any, Literal, NamedTuple

from replikv.introspection.annotations import alternatives, evaluated, extra_items_of, hints_of, is_typed_dict
from replikv.introspection.conversion import entry_types, structured
from replikv.introspection.fields import MISSING, fields_of, is_secret_class, library_of, types_in

__all__ = ["UnknownEntry", "may_have_fields", "unknown_entries"]


class UnknownEntry(NamedTuple):
    """A name that a class does not declare. A validator may still read it, or the class may keep it as an extra."""

    path: tuple[str, ...]
    """The fields that lead to the dicts, without the positions and keys of any items."""
    name: Any
    kind: Any
    """The class that the dicts stand for."""
    rows: list[dict[Any, Any]]
    """The dicts in the value that have the entry."""
    is_in_item: bool
    """Whether those dicts are items of a list or a dict, or are inside such items."""
    is_extra: bool
    """Whether the class keeps unknown entries."""


def may_have_fields(annotation: Any) -> bool:
    """Return whether a value of this type may be or contain a dict that stands for an object."""
    return any(map(_is_record, types_in(annotation)))


def unknown_entries(types: list[Any], value: Any, *, extra_items: bool) -> Iterator[UnknownEntry]:
    """Yield each distinct entry in a plain value that its type, which is one of ``types``, does not declare.

    ``extra_items`` says whether the extra items of a TypedDict count as declared.
    """
    return _find(types, [value], (), extra_items, is_in_item=False)


def _find(
    types: list[Any], values: list[Any], path: tuple[str, ...], extra_items: bool, *, is_in_item: bool
) -> Iterator[UnknownEntry]:
    """Examine all the values in one place. Each has one of the ``types``."""
    if not values or not any(map(may_have_fields, types)):
        return
    members = [member for each in types for member in _members(each)]
    if str in set(map(type, values)):
        values = [*map(structured, values)]
    lists = [value for value in values if type(value) is list]
    dicts = [value for value in values if type(value) is dict]
    item_types: list[Any] = []
    for member in itertools.filterfalse(_is_record, members):
        is_named_tuple = hasattr(member, "_fields")
        arguments = tuple(hints_of(member).values()) if is_named_tuple else typing.get_args(member)
        if is_named_tuple or (typing.get_origin(member) is tuple and Ellipsis not in arguments):
            for at, each in enumerate(arguments):
                yield from _find(
                    [each], [row[at] for row in lists if at < len(row)], path, extra_items, is_in_item=True
                )
        elif len(arguments) == 2 and Ellipsis not in arguments:
            yield from _find(
                [arguments[1]], [item for row in dicts for item in row.values()], path, extra_items, is_in_item=True
            )
        else:
            item_types += arguments[:1]
    yield from _find(item_types, [*itertools.chain.from_iterable(lists)], path, extra_items, is_in_item=True)
    records = [_Record(each, extra_items, is_in_item=is_in_item) for each in members if _is_record(each)]
    for record, rows in _by_class(records, dicts).items():
        for name in sorted(set[Any]().union(*rows), key=str):
            if (inner := record.type_of(name)) is None:
                having = [row for row in rows if name in row]
                yield UnknownEntry(path, name, record.kind, having, is_in_item, record.keeps_extras)
            elif may_have_fields(inner):
                items = [row[name] for row in rows if name in row]
                yield from _find([inner], items, (*path, name), extra_items, is_in_item=is_in_item)


def _is_record(kind: Any) -> bool:
    return bool(library_of(kind)) or is_typed_dict(kind)


def _members(annotation: Any) -> Iterator[Any]:
    """Yield the members of a union, with each pydantic RootModel or Secret replaced by its contents."""
    for each in alternatives(annotation):
        if getattr(each, "__pydantic_root_model__", False):
            yield from _members(evaluated(each.model_fields["root"].annotation, each))
        elif is_secret_class(each) and typing.get_args(each):
            yield from _members(typing.get_args(each)[0])
        elif typing.get_origin(each) is not Literal:
            yield each


class _Record:
    """A class whose instances are stored as dicts."""

    def __init__(self, kind: Any, extra_items: bool, *, is_in_item: bool) -> None:
        self.kind = kind
        origin = typing.get_origin(kind) or kind
        config = getattr(origin, "model_config", {})
        # Outside of items, a binding translates the names of fields to their aliases.
        takes_names = not is_in_item or config.get("populate_by_name") or config.get("validate_by_name")
        self._required = [{name} for name in getattr(origin, "__required_keys__", ())]
        self.keeps_extras = config.get("extra") == "allow"
        self._extra = extra_items_of(kind) if extra_items else None
        self.entries: dict[Any, Any] = entry_types(kind)
        """Maps each name that a dict may have to its type."""
        if library_of(kind):
            for name, field in fields_of(kind, settable_only=False).items():
                if not field.settable:
                    self.entries[name] = Any  # a dump of the object includes it
                elif name != field.argument and not takes_names:
                    self.entries.pop(name, None)
                if field.settable and field.default is MISSING and field.factory is None:
                    self._required.append({name, field.argument})
                choices = getattr(getattr(field.declaration, "validation_alias", None), "choices", ())
                self.entries |= {choice: field.annotation for choice in choices if isinstance(choice, str)}
            for name, computed in getattr(origin, "model_computed_fields", {}).items():
                self.entries |= {name: Any, computed.alias or name: Any}
        self._tags = {
            name: [one.value if isinstance(one, enum.Enum) else one for one in typing.get_args(each)]
            for name, each in self.entries.items()
            if typing.get_origin(each) is Literal
        }
        if (struct := getattr(origin, "__struct_config__", None)) and struct.tag_field:
            self.entries[struct.tag_field], self._tags[struct.tag_field] = Any, [struct.tag]

    def type_of(self, name: Any) -> Any:
        """Return the type of an entry, or None if the class does not declare it."""
        return self.entries.get(name, self._extra)

    def misfit(self, row: dict[Any, Any]) -> tuple[bool, bool, int]:
        """Return a measure of how badly a dict fits this class."""
        has_other_tag = any(name in row and row[name] not in tags for name, tags in self._tags.items())
        return (
            has_other_tag,
            any(names.isdisjoint(row) for names in self._required),
            len(row.keys() - self.entries.keys()) if self._extra is None else 0,
        )


def _by_class(records: list[_Record], rows: list[dict[Any, Any]]) -> dict[_Record, list[dict[Any, Any]]]:
    """Group the dicts by the member of a union that fits best."""
    if len(records) < 2:
        return dict.fromkeys(records, rows)
    groups: dict[_Record, list[dict[Any, Any]]] = {}
    for row in rows:
        groups.setdefault(min(records, key=lambda record: record.misfit(row)), []).append(row)
    return groups
