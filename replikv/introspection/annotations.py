"""Reads signatures and annotations, and resolves forward references, aliases, type variables and unions.

No other module evaluates an annotation. Python defers that, so an application's annotations may use names that only
type checkers import, for which a plain ``inspect.signature`` or ``typing.get_type_hints`` raises NameError.
"""

import builtins
import contextlib
import inspect
import sys
import types
import typing
from annotationlib import Format, get_annotations
from collections.abc import Callable, Mapping
from typing import Any, Final

from replikv.introspection.dates import standard_class

__all__ = [
    "alternatives",
    "evaluated",
    "extra_items_of",
    "hints_of",
    "is_typed_dict",
    "is_unresolved",
    "members_of",
    "notes_of",
    "recursive_alias_in",
    "resolved",
    "signature_of",
    "substituted",
    "type_arguments",
]

_QUALIFIERS: Final = (typing.Final, typing.Required, typing.NotRequired, typing.ReadOnly)


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Return a callable's signature. Raise ValueError if it has none, like some C functions."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def hints_of(kind: Any) -> dict[str, Any]:
    """Return the annotations of a class and its bases. Those that cannot be resolved remain forward references."""
    origin, arguments = typing.get_origin(kind) or kind, type_arguments(kind)
    hints: dict[str, Any] = {}
    declared: dict[str, Any] = {}
    # A TypedDict has no bases in its MRO. It repeats their annotations instead, with their type variables.
    is_flattened = is_typed_dict(origin)
    for base in arguments if is_flattened else reversed(origin.__mro__):
        for name, annotation in get_annotations(base, format=Format.FORWARDREF).items():
            if not (is_flattened and name in declared and declared[name] == annotation):
                hints[name] = substituted(evaluated(annotation, base), arguments.get(base, {}))
            declared[name] = annotation
    return hints


def is_typed_dict(kind: Any) -> bool:
    """Return whether a type is a TypedDict. Unlike ``typing.is_typeddict``, this accepts that of typing_extensions."""
    return hasattr(typing.get_origin(kind) or kind, "__required_keys__")


def extra_items_of(kind: Any) -> Any:
    """Return the type of the entries that a TypedDict allows besides its own, or None if it declares no such type."""
    for base, arguments in reversed(type_arguments(kind).items()) if is_typed_dict(kind) else ():
        if getattr(base, "__closed__", None):
            break
        if (extra := getattr(base, "__extra_items__", typing.NoExtraItems)) is not typing.NoExtraItems:
            extra = substituted(evaluated(extra, base), arguments)
            return None if resolved(extra)[0] in (typing.Never, typing.NoReturn) else extra
    return None


def evaluated(annotation: Any, owner: Any) -> Any:
    """Resolve the forward references in an annotation of a class or alias. If that fails, return it unchanged."""
    if type(annotation) is type:
        return annotation
    names = {one.__name__: one for one in getattr(owner, "__type_params__", ())} | {owner.__name__: owner}
    outer = getattr(sys.modules.get(owner.__module__), "__dict__", {})
    if isinstance(owner, type):
        # A field's default must not pass for a type of the same name, as in ``date: date | None = None``.
        own = get_annotations(owner, format=Format.FORWARDREF)
        names |= {
            name: value
            for name, value in vars(owner).items()
            if isinstance(value, type)
            or not (name in outer or name in vars(builtins) or (name in own and "ClassVar" not in str(own[name])))
        }
    holder = types.SimpleNamespace(__annotations__={"it": annotation})
    if isinstance(annotation, str):  # only a class's annotation may be ``Final``
        holder.__annotations__["it"] = typing.ForwardRef(annotation, is_argument=False, is_class=True)
    with contextlib.suppress(Exception):  # evaluating an annotation runs the application's code
        return typing.get_type_hints(holder, outer, names, include_extras=True)["it"]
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
    """Map each base of a class such as ``Box[int]``, and then the class, to the values of its type variables."""
    origin = typing.get_origin(kind) or kind
    own = dict(zip(getattr(origin, "__parameters__", ()), typing.get_args(kind), strict=False))
    found = {origin: own}
    for base in vars(origin).get("__orig_bases__", origin.__bases__):
        if isinstance(typing.get_origin(base) or base, type):
            found = type_arguments(substituted(base, own)) | found
    return found


def resolved(annotation: Any) -> tuple[Any, list[object]]:
    """Strip aliases, NewType, Annotated and qualifiers such as Final. Return the type and the Annotated metadata."""
    if type(annotation) is type:
        return annotation, []
    origin, arguments = typing.get_origin(annotation) or annotation, typing.get_args(annotation)
    if arguments and origin is typing.Annotated:
        inner, notes = resolved(arguments[0])
        return inner, [*arguments[1:], *notes]
    if arguments and origin in _QUALIFIERS:
        return resolved(arguments[0])
    if isinstance(annotation, typing.NewType):
        return resolved(annotation.__supertype__)
    if _is_alias(origin):
        return resolved(_expanded(origin, arguments))
    if origin is typing.Literal and any(map(_is_alias, arguments)):
        parts = [part for each in arguments for part in (alternatives(each) if _is_alias(each) else [each])]
        return origin[*(None if part is types.NoneType else part for part in parts)], []
    return standard_class(annotation), []


def _is_alias(annotation: object) -> bool:
    return type(annotation).__name__ == "TypeAliasType"  # from typing or typing_extensions


def _value_of(alias: Any) -> Any:
    """Return what an alias stands for, or its name as a forward reference if that cannot be evaluated."""
    try:
        return evaluated(alias.__value__, alias)
    except Exception:  # evaluating an annotation runs the application's code
        return alias.__name__


def _expanded(alias: Any, arguments: tuple[Any, ...]) -> Any:
    value = _value_of(alias)
    if parameters := alias.__parameters__:
        # Subscripting a tuple that lists the parameters first makes Python match them, with defaults and ``*Ts``.
        with contextlib.suppress(TypeError):  # without arguments, the type variables remain
            return typing.get_args(types.GenericAlias(tuple, (*parameters, value))[arguments])[-1]
    return value


def recursive_alias_in(annotation: Any, within: tuple[Any, ...] = ()) -> str | None:
    """Return the name of an alias in an annotation that refers to itself, other than through a class's fields."""
    if type(annotation) is type:
        return None
    origin = typing.get_origin(annotation) or annotation
    if _is_alias(origin):
        if origin in within:
            return str(origin.__name__)
        if name := recursive_alias_in(_value_of(origin), (*within, origin)):
            return name
    parts = [annotation.__supertype__] if isinstance(annotation, typing.NewType) else typing.get_args(annotation)
    return next(filter(None, (recursive_alias_in(part, within) for part in parts)), None)


def members_of(annotation: Any) -> list[tuple[Any, list[object]]]:
    """Return the members of a union at any depth, or the type itself, each as :func:`resolved` returns it."""
    annotation, notes = resolved(annotation)
    if isinstance(annotation, types.UnionType):
        return [(kind, notes + more) for member in typing.get_args(annotation) for kind, more in members_of(member)]
    return [(types.NoneType if annotation is None else annotation, notes)]


def alternatives(annotation: Any) -> list[Any]:
    """Return the members of a union, or the type itself, with ``Annotated`` and similar wrappers removed."""
    return [kind for kind, _ in members_of(annotation)]


def notes_of(annotation: Any) -> list[object]:
    """Return the ``Annotated`` metadata of a type, which may be optional."""
    members = [notes for kind, notes in members_of(annotation) if kind is not types.NoneType]
    return members[0] if len(members) == 1 else resolved(annotation)[1]
