"""How the control socket describes each setting, and how it parses the text that a user types."""

import dataclasses
import datetime
import decimal
import enum
import ipaddress
import itertools
from pathlib import Path
from typing import Annotated, Literal

import attrs
import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field
from pydantic_settings import BaseSettings

from replikv import Cluster, ConfigurationError
from replikv.control.operations import Operations


class Colour(enum.Enum):
    RED = "red"
    ONE = "1"


class Mail(BaseModel):
    host: str = "localhost"
    port: int = 25


@pytest.fixture
async def cluster(autojump_clock):
    async with Cluster("a") as cluster:
        yield cluster


async def rows(cluster, *names):
    found = await Operations(cluster, None).settings()
    return {row["name"]: tuple(row[name] for name in names) for row in found}


@attrs.define
class Attrs:
    x: int = attrs.field(
        default=1, validator=[attrs.validators.ge(0), attrs.validators.le(9)], metadata={"description": "Text"}
    )


class Struct(msgspec.Struct):
    x: Annotated[int, msgspec.Meta(ge=0, le=9, description="Text")] = 1


class Model(BaseModel):
    x: int = Field(1, ge=0, le=9, description="Text")


class Optional(BaseModel):
    x: Annotated[int, Field(ge=0, le=9, description="Text")] | None = 1


@pydantic.dataclasses.dataclass
class Validated:
    x: int = Field(1, ge=0, le=9, description="Text")


@dataclasses.dataclass
class Plain:
    x: Annotated[int, Field(le=9)] = dataclasses.field(default=1, metadata={"help": "Text"})


@pytest.mark.parametrize("kind", [Attrs, Struct, Model, Optional, Validated, Plain])
async def test_bounds_and_descriptions_come_from_the_class(cluster, kind):
    """A dataclass does not enforce bounds, so it has none."""
    cluster.bind("s/", kind())
    bounds = {} if kind is Plain else {"ge": 0, "le": 9}
    assert {"x": ("int", 1, bounds, "Text")} == await rows(cluster, "kind", "default", "bounds", "description")


TYPED = [
    (bool, False, "bool", "bool", "true", True),
    (float | None, None, "float | None", "float", "1.5", 1.5),
    (str, "", "str", "text", "null", "null"),
    (Colour, Colour.RED, "Colour", "enum", "1", "1"),
    (Literal[1, 2], 1, "1 | 2", "enum", "2", 2),
    (decimal.Decimal, decimal.Decimal(0), "Decimal", "text", "1.10", "1.10"),
    (Path, Path(), "Path", "text", "/srv", str(Path("/srv"))),
    (datetime.date, datetime.date.min, "date", "text", "2030-01-02", "2030-01-02"),
    (datetime.timedelta, datetime.timedelta(), "timedelta (seconds)", "text", "90", 90),
    (ipaddress.IPv4Network | None, None, "IPv4Network | None", "text", "127.0.0.0/8", "127.0.0.0/8"),
    (frozenset[str], frozenset(), "frozenset[str]", "json", '["b", "a"]', ["a", "b"]),
    (tuple[Mail, ...], (), "tuple[Mail, ...]", "json", '[{"port": 1}]', [{"host": "localhost", "port": 1}]),
]


@pytest.mark.parametrize(("annotation", "default", "name", "kind", "text", "shown"), TYPED)
async def test_user_input_is_parsed_according_to_the_field_type(cluster, annotation, default, name, kind, text, shown):
    """The displayed value can be saved again."""
    cluster.bind("s/", pydantic.create_model("Shop", x=(annotation, default))())
    for change in ({"text": text}, {"value": shown}):
        assert "revision" in await Operations(cluster, None).change_settings({"s/x": change})
        assert {"x": (name, kind, shown)} == await rows(cluster, "type", "kind", "value")


async def test_each_value_has_a_source(cluster, monkeypatch):
    """A nested object is listed only while its own key is in use."""

    class Shop(BaseSettings, env_prefix="SHOP_"):
        plain: int = 0
        variable: int = 0
        argument: int = 0
        stored: int = 0
        double: int = 0
        mail: Mail = Mail(host="mx")

        def model_post_init(self, context):
            self.double = 2 * self.stored

    monkeypatch.setenv("SHOP_VARIABLE", "1")
    cluster.bind("s/", Shop(argument=2))
    assert "mail" not in await rows(cluster)
    await cluster.store.update({"s/stored": 3, "s/mail": {"port": 1}})
    assert {
        "plain": (0, 0, "default", None),
        "variable": (1, 0, "environment", None),
        "argument": (2, 0, "application", None),
        "stored": (3, 0, "cluster", "s/stored"),
        "double": (6, 0, "derived", None),
        "mail": ({"host": "mx", "port": 1}, {"host": "mx", "port": 25}, "cluster", "s/mail"),
        "mail/host": ("mx", "mx", "default", None),
        "mail/port": (1, 25, "cluster", "s/mail"),
    } == await rows(cluster, "value", "default", "source", "source_key")


async def test_an_optional_object_can_be_created_and_removed(cluster):
    """Setting one of its fields creates it, and setting its own key to null removes it."""
    settings = cluster.bind("s/", pydantic.create_model("Shop", a=(Mail | None, None), b=(Mail | None, Mail()))())
    assert dict.fromkeys(["a/host", "a/port", "b", "b/host", "b/port"], ("default",)) == await rows(cluster, "source")
    await Operations(cluster, None).change_settings({"s/a/port": {"text": "1"}, "s/b": {"value": None}})
    assert (Mail(port=1), None) == (settings.a, settings.b)


async def test_rejected_values_and_errors_are_given_per_field(cluster):
    """Nothing is written if one of the values is invalid."""
    await cluster.store.put("s/x", 10)
    cluster.bind("s/", pydantic.create_model("Shop", __base__=Model, y=(int, Field(0, le=5)), z=(int, 0))())
    assert (1, {"reason": "at most 9", "value": 10}) == (await rows(cluster, "value", "rejected"))["x"]
    peer = Operations(cluster, None)
    changes = {f"s/{name}": {"text": "11"} for name in "xyz"}
    assert {"errors": {"s/x": "at most 9", "s/y": "at most 5"}} == await peer.change_settings(changes)
    await peer.change_settings({"s/x": {"reset": True}})
    assert not cluster.store.scoped("s/")
    for wrong in ({}, {"s/w": {"reset": True}}, {"s/x": "1"}, {"s/x": {"text": 1}}):
        with pytest.raises(ConfigurationError):
            await peer.change_settings(wrong)


@pytest.mark.parametrize("by_name", [False, True])
@pytest.mark.parametrize("target", ["variable", "alias", "all"])
async def test_the_source_is_the_environment_only_if_the_class_reads_the_variable(
    cluster, monkeypatch, target, by_name
):
    class Shop(BaseSettings, env_prefix="SHOP_", env_prefix_target=target, validate_by_name=by_name):
        plain: int = 0
        named: int = Field(0, validation_alias="ALIAS")
        either: int = Field(0, validation_alias=pydantic.AliasChoices("FIRST", "SECOND"))

    for number, (prefix, name) in enumerate(itertools.product(["", "SHOP_"], ["PLAIN", "NAMED", "ALIAS", "SECOND"])):
        with monkeypatch.context() as patch:
            patch.setenv(prefix + name, "5")
            shop = cluster.bind(f"s/{number}/", Shop())
            found = await Operations(cluster, None).settings()
        sources = {row["name"]: row["source"] for row in found if row["key"].startswith(f"s/{number}/")}
        assert {field: "environment" if value else "default" for field, value in shop} == sources


async def test_a_plain_model_may_have_the_configuration_of_settings(cluster):
    cluster.bind("s/", pydantic.create_model("Mail", __config__={"env_prefix": "MAIL_"}, port=(int, 25))())
    assert {"port": ("default",)} == await rows(cluster, "source")
