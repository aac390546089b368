"""Classes of the package protobuf, made from declarations in Python that type checkers understand.

::

    class Member(Message):
        id: Annotated[int, 1, UNSIGNED, Named("ID")] = 0
        peer_urls: Annotated[Sequence[str], 3] = ()
        parent: Annotated[Member, 4] = EMPTY

Code that protoc generates needs a certain version of protobuf, and claims its names in the descriptor pool of the whole
process, where etcd's Python clients have theirs. These classes have a pool of their own, and work with any version.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple, dataclass_transform, get_args, get_origin, get_type_hints

try:
    from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
    from google.protobuf.message import DecodeError
except ImportError as exc:
    raise ImportError("replikv.etcd needs the package protobuf: pip install protobuf") from exc

if TYPE_CHECKING:
    from google.protobuf.message import Message as _Base
else:
    _Base = object

__all__ = ["EMPTY", "UINT32", "UNSIGNED", "DecodeError", "JsonName", "Message", "OneOf", "build_messages"]

PACKAGE: Final = "replikv.etcd"

_Field = descriptor_pb2.FieldDescriptorProto

UNSIGNED: Final = _Field.TYPE_UINT64
UINT32: Final = _Field.TYPE_UINT32
"""Marks of integers that are not int64. An IntEnum is such a mark, too."""

EMPTY: Final[Any] = None
"""The default of a message within a message. It reads as an empty one: ``HasField`` tells whether it was sent."""

_SCALARS: Final = {int: _Field.TYPE_INT64, bool: _Field.TYPE_BOOL, str: _Field.TYPE_STRING, bytes: _Field.TYPE_BYTES}


class OneOf(NamedTuple):
    """The oneof that a field is a member of. A message has one at most."""

    name: str


class JsonName(NamedTuple):
    """The name of a field in JSON, where that is not its name in Python."""

    name: str


@dataclass_transform(kw_only_default=True)
class Message(_Base):
    """The base of all declarations."""


def build_messages(namespace: Mapping[str, Any]) -> dict[str, type[Any]]:
    """Name -> protobuf's class, for each declaration in a module."""
    file = descriptor_pb2.FileDescriptorProto(name="replikv/etcd.proto", package=PACKAGE, syntax="proto3")
    names = []
    for name, declared in namespace.items():
        bases = getattr(declared, "__bases__", ())
        if enum.IntEnum in bases:  # within a message: names of values must be unique in the scope around their enum
            values = file.message_type.add(name=name).enum_type.add(name="Values").value
            for member in declared:
                values.add(name=member.name, number=member.value)
        elif Message in bases:
            names.append(name)
            message = file.message_type.add(name=name)
            for field, hint in get_type_hints(declared, include_extras=True).items():
                _add_field(message, field, *get_args(hint))
    pool = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(file.SerializeToString())
    factory: Any = message_factory
    make = getattr(factory, "GetMessageClass", None) or factory.MessageFactory(pool).GetPrototype  # before 4.22
    return {name: make(pool.FindMessageTypeByName(f"{PACKAGE}.{name}")) for name in names}


def _add_field(message: descriptor_pb2.DescriptorProto, name: str, kind: Any, number: int, *markers: Any) -> None:
    field = message.field.add(name=name, json_name=name, number=number, label=_Field.LABEL_OPTIONAL)
    if get_origin(kind) is Sequence:
        field.label, kind = _Field.LABEL_REPEATED, get_args(kind)[0]
    if kind in _SCALARS:
        field.type = _SCALARS[kind]
    else:
        field.type, field.type_name = _Field.TYPE_MESSAGE, f".{PACKAGE}.{kind.__name__}"
    for marker in markers:
        if isinstance(marker, JsonName):
            field.json_name = marker.name
        elif isinstance(marker, OneOf):
            if not message.oneof_decl:
                message.oneof_decl.add(name=marker.name)
            field.oneof_index = 0
        elif isinstance(marker, enum.EnumType):
            field.type, field.type_name = _Field.TYPE_ENUM, f".{PACKAGE}.{marker.__name__}.Values"
        else:
            field.type = marker
