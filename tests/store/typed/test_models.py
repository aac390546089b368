"""Typed maps of msgspec Structs and pydantic models: as strict as those of dataclasses."""

import collections
import datetime
import decimal
import enum
import re
import sys
import uuid
from typing import Any

import msgspec
import pydantic
import pydantic.v1
import pytest

from replikv.errors import ConfigurationError, SchemaError
from replikv.machine.values import decode_value, encode_value
from replikv.store.typed.schema import VERSION_ENTRY, Schema


class Colour(enum.Enum):
    RED = "red"


NOW = datetime.datetime(2024, 2, 29, 12, tzinfo=datetime.UTC)


class Part(msgspec.Struct, frozen=True):
    size: int = 1


class Struct(msgspec.Struct, kw_only=True):
    name: str
    count: int = 0
    ratio: float = 0.5
    when: datetime.datetime = NOW
    id: uuid.UUID = uuid.UUID(int=5)
    price: decimal.Decimal = decimal.Decimal("1.10")
    data: bytes = b"\x00"
    colour: Colour = Colour.RED
    pair: tuple[int, str] = (1, "a")
    tags: set[str] = msgspec.field(default_factory=set)
    parts: list[Part] = msgspec.field(default_factory=list)


class SubModel(pydantic.BaseModel):
    size: int = 1


class Model(pydantic.BaseModel):
    name: str
    count: int = 0
    ratio: float = 0.5
    when: datetime.datetime = NOW
    id: uuid.UUID = uuid.UUID(int=5)
    price: decimal.Decimal = decimal.Decimal("1.10")
    data: bytes = b"\x00"
    colour: Colour = Colour.RED
    pair: tuple[int, str] = (1, "a")
    tags: set[str] = pydantic.Field(default_factory=set)
    parts: list[SubModel] = pydantic.Field(default_factory=list)


KINDS: list[tuple[Any, Any]] = [(Struct, Part), (Model, SubModel)]
kinds = pytest.mark.parametrize(("kind", "part"), KINDS, ids=["msgspec", "pydantic"])


def schema(kind: Any, **options: Any) -> Schema[Any]:
    return Schema(kind, options.get("version", 1), options.get("upgrade", {}), options.get("ignore_unknown", False))


@kinds
def test_models_round_trip(kind: Any, part: Any) -> None:
    """This covers every type. Values are stored with their types, not as text."""
    value = kind(name="a", tags={"y", "x"}, parts=[part(size=2), part()], ratio=1)
    one = schema(kind, version=2)
    plain = decode_value(encode_value(one.encode("key", value), 1000))
    assert (2, NOW, uuid.UUID(int=5), b"\x00", "red", [1, "a"]) == tuple(
        plain[name] for name in (VERSION_ENTRY, "when", "id", "data", "colour", "pair")
    )
    assert value == one.decode("key", plain)


@kinds
@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({}, "rejected the value"),
        ({"name": 5}, "rejected the value"),
        ({"name": "a", "count": "5"}, r"count|rejected the value"),
        ({"name": "a", "count": True}, r"count|rejected the value"),
        ({"name": "a", "parts": [{"size": "2"}]}, r"parts\[0\]|rejected the value"),
        ({"name": "a", "more": 1}, r"{kind}\.more: {kind} has no such field"),
        ({"name": "a", "parts": [{"more": 1}]}, r"{kind}\.parts\[0\]\.more: {kind} has no such field"),
        ({"name": "a", "when": "2024-02-29T12:00:00Z"}, r"when: expected datetime, found str|rejected the value"),
        (
            {"name": "a", "id": "00000000-0000-0000-0000-000000000005"},
            r"id: expected UUID, found str|rejected the value",
        ),
    ],
)
def test_mismatched_values_are_not_converted(kind: Any, part: Any, fields: dict[str, Any], reason: str) -> None:
    """Nothing is converted or ignored, whatever the library does by default."""
    with pytest.raises(SchemaError, match=reason.replace("{kind}", kind.__name__)) as caught:
        schema(kind).decode("key", {VERSION_ENTRY: 1, **fields})
    assert "\n" not in str(caught.value)


@kinds
def test_unknown_fields_may_be_ignored_and_versions_upgraded(kind: Any, part: Any) -> None:
    one = schema(kind, version=2, upgrade={1: lambda fields: fields | {"name": "b"}}, ignore_unknown=True)
    assert kind(name="b") == one.decode("key", {VERSION_ENTRY: 1, "more": 1})


@kinds
def test_objects_of_other_classes_are_refused(kind: Any, part: Any) -> None:
    with pytest.raises(SchemaError, match=f"'key' cannot be stored: expected {kind.__name__}, found {part.__name__}"):
        schema(kind).encode("key", part())


class Positional(msgspec.Struct, array_like=True):
    name: str


class Renamed(msgspec.Struct, rename={"version": VERSION_ENTRY}):
    version: int


class Unchecked(pydantic.BaseModel):
    name: str


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (Positional("a"), "Positional converts to list of 1, not to a dict of its fields"),
        (Unchecked.model_construct(name=5), "Unchecked rejected the value|cannot be converted to plain data"),
        (Renamed(5), "a field cannot be stored as 'schema-version'"),
    ],
)
def test_an_object_that_could_not_be_read_back_is_refused(value: Any, reason: str) -> None:
    """The put raises the error, not a later read."""
    with pytest.raises(SchemaError, match=reason):
        schema(type(value)).encode("key", value)


@pytest.mark.parametrize(("kind", "library"), [(Struct, "msgspec"), (Model, "pydantic")])
def test_the_error_for_a_missing_library_names_the_extra_to_install(
    kind: Any, library: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, library, None)
    with pytest.raises(ConfigurationError, match=rf"needs {library}, which .* install replikv\[{library}\]"):
        schema(kind)


def test_pydantic_1_models_are_refused() -> None:
    class Old(pydantic.v1.BaseModel):
        name: str

    with pytest.raises(ConfigurationError, match="Old is a pydantic 1 model"):
        schema(Old)


@pytest.mark.parametrize("item", [collections.deque([1]), collections.OrderedDict(a=1), re.compile("a")], ids=repr)
def test_a_strict_model_that_rejects_its_unstorable_data_raises_schema_error(item):
    """The message names the type that cannot be stored."""
    model = pydantic.create_model("Strict", __config__={"strict": True}, items=(dict[Colour, type(item)], ...))
    value = model(items={Colour.RED: item})
    if type(value.model_dump()["items"][Colour.RED]) is dict:
        pytest.skip("this version of pydantic dumps an OrderedDict as a dict, which can be stored")
    with pytest.raises(SchemaError, match=type(item).__name__):
        Schema(model, 1, {}, False).encode("key", value)
