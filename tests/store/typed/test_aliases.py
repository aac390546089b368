"""In a typed map, an alias stands for its type."""

import dataclasses
from datetime import datetime
from typing import TYPE_CHECKING, Annotated, Literal, NewType, TypedDict
from zoneinfo import ZoneInfo

import pydantic
import pytest

from replikv.errors import ConfigurationError, SchemaError
from replikv.store.typed.schema import Schema

if TYPE_CHECKING:
    from logging import Logger

BERLIN = ZoneInfo("Europe/Berlin")

type Tags[T] = list[T]
type Table[V, K = str] = dict[K, Tags[V]]
type Names[T = str] = list[T]
type Row[*Ts] = tuple[int, *Ts]
type Same[T] = T
type Maybe[T] = T | None
type Id = int | str
type Ratio = float | None
type Colour = Literal["red", "blue"]
type Local = Annotated[datetime, BERLIN]
type Branches = list[Tree]

type Json = int | list[Json] | dict[str, Json]
type Even = list[Odd]
type Odd = list[Even]
type Deeper[T] = T | list[Deeper[list[T]]]
type Itself = Itself
type Quoted = "list[Quoted]"
type Hidden = list[Logger]


@dataclasses.dataclass
class Tree:
    branches: Branches


def schema_of(annotation):
    return Schema(dataclasses.make_dataclass("Record", [("item", annotation)]), 1, {}, False)


@pytest.mark.parametrize(
    ("annotation", "valid", "invalid"),
    [
        (Tags[str], ["a"], [1]),
        (Tags[Tags[int]], [[1]], [1]),
        (Table[int], {"a": [1]}, {1: [1]}),
        (Table[int, int], {1: [1]}, {"a": [1]}),
        (Names, ["a"], [1]),
        (Row[str, bytes], (1, "a", b"b"), (1, "a")),
        (Same[Same[int]], 1, "a"),
        (Maybe[Id], "a", 1.5),
        (Id | int | None, 1, 1.5),
        (int | Ratio, 1, "a"),
        (Literal[Colour, "green"], "blue", "black"),
        (Maybe[Local], datetime(2030, 7, 1, tzinfo=BERLIN), 1),
        (Branches, [Tree([Tree([])])], [Tree([1])]),
    ],
    ids=str,
)
def test_an_alias_is_as_strict_as_its_type(annotation, valid, invalid):
    schema = schema_of(annotation)
    assert repr(valid) == repr(schema.decode("key", schema.encode("key", schema.record_class(valid))).item)
    with pytest.raises(SchemaError):
        schema.encode("key", schema.record_class(invalid))


@pytest.mark.parametrize(
    ("annotation", "name"),
    [
        (Json, "Json"),
        (Tags[Json] | None, "Json"),
        (NewType("Document", Json), "Json"),
        (Even, "Even"),
        (Deeper[int], "Deeper"),
        (Itself, "Itself"),
        (Quoted, "Quoted"),
    ],
    ids=str,
)
def test_a_recursive_alias_is_refused(annotation, name):
    with pytest.raises(ConfigurationError, match=rf"^Record\.item: the alias {name} refers to itself.*use Any"):
        schema_of(annotation)


def test_an_alias_that_cannot_be_evaluated_is_refused():
    with pytest.raises(ConfigurationError, match=r"^Record\.item: the annotation cannot be read"):
        schema_of(Hidden)


def test_an_annotation_in_quotes_can_use_the_names_in_its_class():
    @dataclasses.dataclass
    class Order:
        type Number = int
        Note = str | None
        ZONE = BERLIN

        number: "Number"  # noqa: UP037
        note: "Note"  # noqa: UP037
        datetime: "Annotated[datetime, ZONE] | None" = None  # noqa: UP037

    schema, order = Schema(Order, 1, {}, False), Order(1, None, datetime(2030, 7, 1, tzinfo=BERLIN))
    assert repr(order) == repr(schema.decode("key", schema.encode("key", order)))


def test_a_model_may_have_recursive_aliases_and_extra_items():
    class Limits(TypedDict, extra_items=int):
        default: int

    model = pydantic.create_model("Record", document=Json, limits=Limits)
    schema, record = Schema(model, 1, {}, False), model(document={"a": [1]}, limits={"default": 1, "gold": 9})
    assert record == schema.decode("key", schema.encode("key", record))
