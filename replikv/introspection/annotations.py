"""Resolves type annotations: forward references, aliases, type variables and unions."""

import annotationlib
import contextlib
import sys
import types
import typing
from collections.abc import Mapping
from typing import Any

__all__ = [
    "alternatives",
    "annotations_of",
    "evaluated",
    "is_unresolved",
    "notes_of",
    "resolved",
    "substituted",
    "type_arguments",
]


def annotations_of(kind: type) -> dict[str, Any]:
    """Return a class's own annotations. A name that only type checkers import becomes a forward reference."""
    return annotationlib.get_annotations(kind, format=annotationlib.Format.FORWARDREF)


def evaluated(annotation: Any, owner: Any) -> Any:
    """Resolve the forward references in an annotation of a class or alias. If that fails, return it unchanged."""
    names = {one.__name__: one for one in getattr(owner, "__type_params__", ())} | {owner.__name__: owner}
    if isinstance(owner, type):
        names |= {name: value for name, value in vars(owner).items() if isinstance(value, type)}
    holder = types.SimpleNamespace(__annotations__={"it": annotation})
    if isinstance(annotation, str):  # only a class's annotation may be ``Final``
        holder.__annotations__["it"] = typing.ForwardRef(annotation, is_argument=False, is_class=True)
    with contextlib.suppress(Exception):  # evaluating an annotation runs the application's code
        return typing.get_type_hints(holder, vars(sys.modules[owner.__module__]), names, include_extras=True)["it"]
    return annotation


def is_unresolved(annotation: Any) -> bool:
    """Return whether an annotation is only a placeholder for a type."""
    return isinstance(annotation, str | typing.ForwardRef | typing.TypeVar)


def substituted(annotation: Any, arguments: Mapping[Any, Any]) -> Any:
    """Replace the type variables in an annotation."""
    if isinstance(annotation, typing.TypeVar):
        return arguments.get(annotation, annotation)
    if arguments and typing.get_origin(annotation) and (parameters := getattr(annotation, "__parameters__", ())):
        with contextlib.suppress(TypeError):
            return annotation[tuple(arguments.get(one, one) for one in parameters)]
    return annotation


def type_arguments(kind: Any) -> dict[type, dict[Any, Any]]:
    """Map a class such as ``Box[int]``, and each of its bases, to the values of its type variables."""
    origin = typing.get_origin(kind) or kind
    own = dict(zip(getattr(origin, "__parameters__", ()), typing.get_args(kind), strict=False))
    found = {origin: own}
    for base in vars(origin).get("__orig_bases__", origin.__bases__):
        if isinstance(typing.get_origin(base) or base, type):
            found = type_arguments(substituted(base, own)) | found
    return found


def _unwrapped(annotation: Any) -> tuple[Any, list[object]]:
    """Return the type behind any aliases and ``Annotated``, and the ``Annotated`` metadata."""
    notes: list[object] = []
    while True:
        alias = typing.get_origin(annotation) or annotation
        if type(alias).__name__ == "TypeAliasType":
            try:
                value = evaluated(alias.__value__, alias)
            except NameError:
                return alias.__name__, notes
            arguments = dict(zip(alias.__type_params__, typing.get_args(annotation), strict=False))
            annotation = substituted(value, arguments)
        elif alias is typing.Annotated:
            notes += annotation.__metadata__
            annotation = annotation.__origin__
        else:
            annotation, more = resolved(annotation)
            return annotation, notes + more


def _members(annotation: Any) -> list[tuple[Any, list[object]]]:
    annotation, notes = _unwrapped(annotation)
    if typing.get_origin(annotation) in (typing.Union, types.UnionType):
        return [(kind, notes + more) for member in typing.get_args(annotation) for kind, more in _members(member)]
    return [(types.NoneType if annotation is None else annotation, notes)]


def alternatives(annotation: Any) -> list[Any]:
    """Return the members of a union, or the type itself, with ``Annotated`` and similar wrappers removed."""
    return [kind for kind, _ in _members(annotation)]


def notes_of(annotation: Any) -> list[object]:
    """Return the ``Annotated`` metadata of a type, which may be optional."""
    members = [notes for kind, notes in _members(annotation) if kind is not types.NoneType]
    return members[0] if len(members) == 1 else _unwrapped(annotation)[1]


def resolved(annotation: Any) -> tuple[Any, list[object]]:
    """Strip Annotated, Final, NewType and ``type`` aliases, and return the bare type and the Annotated metadata."""
    notes: list[object] = []
    while True:
        if typing.get_origin(annotation) is typing.Annotated:
            notes += annotation.__metadata__
            annotation = annotation.__origin__
        elif typing.get_origin(annotation) is typing.Final:
            (annotation,) = typing.get_args(annotation)
        elif hasattr(annotation, "__supertype__"):
            annotation = annotation.__supertype__
        elif type(annotation).__name__ == "TypeAliasType":
            annotation = annotation.__value__
        else:
            return annotation, notes
