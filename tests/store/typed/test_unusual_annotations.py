"""Typed maps accept unions of IP types, and any annotation that pydantic accepts."""

import dataclasses
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Address, IPv6Interface, IPv6Network
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, ClassVar

import attrs
import pydantic
import pytest

from replikv.errors import ConfigurationError, SchemaError
from replikv.store.typed.schema import VERSION_ENTRY, Schema

if TYPE_CHECKING:
    from logging import Logger


def dataclass_of(annotation):
    return dataclasses.make_dataclass("Record", [("item", annotation)])


def attrs_of(annotation):
    return attrs.define(type("Record", (), {"__annotations__": {"item": annotation}}))


def model_of(annotation):
    return pydantic.create_model("Record", item=(annotation, ...))


def schema_of(record):
    return Schema(record, 1, {}, False)


def round_trip(record, item):
    """Check that an item is read back unchanged, and return its stored form."""
    stored = schema_of(record).encode("key", record(item=item))
    assert item == schema_of(record).decode("key", stored).item
    return stored["item"]


@pytest.mark.parametrize("class_of", [dataclass_of, attrs_of, model_of])
@pytest.mark.parametrize(
    ("four", "six"),
    [
        (IPv4Address("127.0.0.1"), IPv6Address("::ffff:127.0.0.1")),
        (IPv4Network("10.0.0.0/8"), IPv6Network("fd00::/8")),
        (IPv4Interface("10.0.0.1/8"), IPv6Interface("fd00::1/8")),
    ],
)
def test_a_field_holds_either_ip_version(class_of, four, six):
    either = type(four) | type(six)
    assert [str(four), str(six), None] == round_trip(class_of(list[either | None]), [four, six, None])
    assert {str(four): 4, str(six): 6} == round_trip(class_of(dict[either, int]), {four: 4, six: 6})


@pytest.mark.parametrize("other", [str, Path, IPv4Interface, IPv6Address | str, IPv6Address | Path])
def test_other_unions_of_text_are_refused(other):
    with pytest.raises(ConfigurationError, match="both stored as str"):
        schema_of(dataclass_of(IPv4Address | other))


def test_a_union_of_ip_addresses_is_strict():
    record = dataclass_of(IPv4Address | IPv6Address)
    for invalid in ("::1", 1, IPv4Interface("10.0.0.1/8")):
        with pytest.raises(SchemaError, match="IPv4Address or IPv6Address"):
            schema_of(record).encode("key", record(invalid))
    with pytest.raises(SchemaError, match="not a valid IPv4Address or IPv6Address"):
        schema_of(record).decode("key", {VERSION_ENTRY: 1, "item": "localhost"})


@dataclasses.dataclass
class Box[T]:
    size: T


class Incomparable:
    """Metadata that behaves like a NumPy array."""

    __hash__ = None

    def __eq__(self, other):
        raise ValueError("the truth value is ambiguous")


@dataclasses.dataclass
class Graded:
    size: int
    low: list[Annotated[int, Incomparable()]] = dataclasses.field(default_factory=list)
    high: list[Annotated[int, Incomparable()]] = dataclasses.field(default_factory=list)


@dataclasses.dataclass
class Parcel:
    size: int
    log: ClassVar[Logger]


READABLE = [Box[Annotated[int, {"unit": "cm"}]], Parcel]


class Doubled(pydantic.BaseModel, extra="allow"):
    n: int = 1

    @pydantic.computed_field
    def twice(self) -> int:
        return 2 * self.n


@pytest.mark.parametrize("nested", [*READABLE, Graded])
def test_a_model_is_readable_whatever_a_nested_dataclass_is_annotated_with(nested):
    assert 1 == round_trip(model_of(nested), nested(1))["size"]
    round_trip(model_of(tuple[nested, Doubled]), (nested(1), Doubled()))


def test_an_excluded_field_can_refer_to_its_own_model():
    class Node(Doubled):
        root: object = pydantic.Field(None, exclude=True)

        def model_post_init(self, _):
            self.root = self

    node = schema_of(Node).decode("key", schema_of(Node).encode("key", Node()))
    assert node is node.root


@pytest.mark.parametrize("nested", READABLE)
def test_an_unusual_annotation_does_not_make_errors_vague(nested):
    with pytest.raises(SchemaError, match="found str '1'"):
        schema_of(model_of(nested)).decode("key", {VERSION_ENTRY: 1, "item": {"size": "1"}})


def test_errors_quote_no_value_if_a_class_cannot_be_searched_for_secrets():
    record = model_of(tuple[Graded, pydantic.SecretStr])
    with pytest.raises(SchemaError) as raised:
        schema_of(record).decode("key", {VERSION_ENTRY: 1, "item": [{}, "hunter2"]})
    assert "hunter2" not in repr(raised.value)
