"""Each kind of settings class can be bound, and converts and validates values by its own rules."""

import dataclasses
import datetime
import decimal
import enum
import functools
import sys
from pathlib import Path
from typing import Annotated, Literal, NotRequired, ReadOnly, TypedDict

import attrs
import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field, SecretStr
from pydantic_settings import BaseSettings

from replikv import Cluster, ConfigurationError, SchemaError, blocking
from replikv.cli import main
from replikv.testing import override


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


def of_pydantic(base, **config):
    def make(namespace, check):
        validator = pydantic.model_validator(mode="after")(lambda self: check(self) or self)
        return type(base)("Shop", (base,), namespace | {"check": validator, "model_config": {"frozen": True, **config}})

    return make


def decorated(decorator, hook="__post_init__"):
    return lambda namespace, check: decorator(type("Shop", (), namespace | {hook: check}))


KINDS = {
    "BaseModel": of_pydantic(BaseModel),
    "strict BaseModel": of_pydantic(BaseModel, strict=True),
    "BaseSettings": of_pydantic(BaseSettings, env_prefix="SHOP_"),
    "dataclass": decorated(dataclasses.dataclass(frozen=True)),
    "dataclass with slots": decorated(dataclasses.dataclass(frozen=True, slots=True)),
    "dataclass of pydantic": decorated(pydantic.dataclasses.dataclass(frozen=True)),
    "attrs": decorated(attrs.frozen, "__attrs_post_init__"),
    "msgspec": lambda namespace, check: type(msgspec.Struct)(
        "Shop", (msgspec.Struct,), namespace | {"__post_init__": check}, frozen=True
    ),
}


@pytest.fixture(params=KINDS)
def define(request):
    """Makes a frozen class of each kind, from a check of the whole object and name=(type, default)."""

    def define(check=lambda self: None, **fields):
        namespace = {"__annotations__": {name: kind for name, (kind, _) in fields.items()}, "__module__": __name__}
        return KINDS[request.param](namespace | {name: default for name, (_, default) in fields.items()}, check)

    return define


@pytest.fixture
async def cluster(autojump_clock):
    async with Cluster("a") as cluster:
        yield cluster


CONVERSIONS = [
    (int, 0, "15", 15, "many"),
    (int, 0, 15, 15, 1.5),
    (float, 0.0, "1.10", 1.1, None),
    (float, 0.0, 2, 2.0, []),
    (bool, False, "true", True, "perhaps"),
    (bool, True, "off", False, 7),
    (str, "", 1234, "1234", None),
    (str, "", "[1]", "[1]", [1]),
    (int | None, 1, "null", None, "x"),
    (tuple[int, ...], (), "[1, 2]", (1, 2), '["x"]'),
    (list[str] | None, None, ["a"], ["a"], "a"),
    (dict[str, int] | None, None, '{"a": 1}', {"a": 1}, {"a": "x"}),
    (Colour, Colour.RED, "blue", Colour.BLUE, "green"),
    (Literal[1, 2], 1, "2", 2, 3),
    (Path, Path(), "/srv", Path("/srv"), None),
    (decimal.Decimal, decimal.Decimal(0), "1.10", decimal.Decimal("1.10"), "x"),
    (decimal.Decimal, decimal.Decimal(0), 1.5, decimal.Decimal("1.5"), None),
    (datetime.date, datetime.date.min, "2030-01-02", datetime.date(2030, 1, 2), "today"),
    (datetime.timedelta, datetime.timedelta(), "90", datetime.timedelta(seconds=90), "long"),
    (SecretStr, SecretStr(""), 1234, SecretStr("1234"), None),
]


async def test_values_are_converted_or_refused(cluster, define):
    """Text is converted to the field's type, an invalid value changes nothing, and a deletion restores the initial
    value.
    """
    for number, (kind, default, stored, expected, wrong) in enumerate(CONVERSIONS):
        settings, key = cluster.bind(f"{number}/", define(x=(kind, default))()), f"{number}/x"
        await cluster.store.put(key, stored)
        with pytest.raises(SchemaError, match=f"^{key}: "):
            await cluster.store.put(key, wrong)
        assert (expected, type(expected), stored) == (settings.x, type(settings.x), cluster.store[key])
        await cluster.store.delete(key)
        assert default == settings.x


@pytest.mark.not_in_wine("needs the built-in frozendict")
async def test_a_frozendict_field_stays_frozen(cluster, define):
    default, key = frozendict(eur=Path("a")), "s/paths"
    settings = cluster.bind("s/", define(paths=(frozendict[str, Path], default))())
    for stored in ({"usd": "b"}, '{"usd": "b"}', frozendict(usd="b"), frozendict(usd=Path("b"))):
        await cluster.store.put(key, stored)
        assert repr(frozendict(usd=Path("b"))) == repr(settings.paths)
        await cluster.store.delete(key)
        assert repr(default) == repr(settings.paths)
    for invalid in ({"usd": None}, "", [["usd", "b"]]):
        with pytest.raises(SchemaError, match=f"^{key}: "):
            await cluster.store.put(key, invalid)
    with override(settings, paths=frozendict(usd="c")):
        assert repr(frozendict(usd=Path("c"))) == repr(settings.paths)


@pytest.mark.not_in_wine("needs the built-in frozendict")
async def test_a_frozendict_sets_some_fields_of_a_nested_object(cluster, define):
    mail = define(host=(str, "a"), port=(int, 25), tls=(bool, False))
    settings = cluster.bind("s/", define(mail=(mail, mail(tls=True)))(mail=mail(tls=True)))
    await cluster.store.put("s/mail", frozendict(host="b"))
    with override(settings, mail=frozendict(port=1)):
        assert ("b", 1, True) == (settings.mail.host, settings.mail.port, settings.mail.tls)


type Tags[T] = list[T]


class Limits[T](TypedDict, extra_items=T):
    default: int


class Tiers(TypedDict, extra_items=int):
    default: int


class MoreTiers(Tiers):
    trial: NotRequired[int]


class Fixed(TypedDict, closed=True):
    default: int


@pytest.mark.filterwarnings("ignore::pydantic.warnings.TypedDictExtraConfigWarning")  # BaseSettings forbids extras
@pytest.mark.parametrize("define", [kind for kind in KINDS if kind != "msgspec"], indirect=True)
@pytest.mark.parametrize("kind", [Tiers, MoreTiers, Limits[int]], ids=str)
async def test_a_typed_dict_keeps_and_validates_its_extra_items(cluster, define, kind):
    settings = cluster.bind("s/", define(x=(kind | None, None), tags=(Tags[kind] | None, None))())
    await cluster.store.update({"s/x": {"default": 1, "gold": 9}, "s/tags": [{"default": 1, "gold": 9}]})
    assert {"default": 1, "gold": 9} == settings.x == settings.tags[0]
    assert [] == cluster.doctor()
    for invalid in ({"default": 1, "gold": "many"}, {"gold": 9}):
        with pytest.raises(SchemaError, match=r"^s/x: "):
            await cluster.store.put("s/x", invalid)


async def test_extra_items_that_msgspec_would_drop_are_refused_or_reported(cluster):
    rule, value = msgspec.defstruct("Rule", [("tiers", Tiers | None, None)]), {"default": 1, "gold": 9}
    cluster.bind("struct/", rule())
    cluster.bind("s/", dataclasses.make_dataclass("Shop", [("rules", list[rule] | None, None)])())
    with pytest.raises(SchemaError, match=r"tiers\.gold: there is no such field"):
        await cluster.store.put("struct/tiers", value)
    await cluster.store.put("s/rules", [{"tiers": value}])
    (notice,) = cluster.doctor()
    assert "the items have no field 'tiers.gold'" in notice


async def test_a_subclass_of_a_generic_typed_dict_has_its_type_arguments(cluster):
    class Box[T](TypedDict, extra_items=T):
        item: T
        label: ReadOnly[object]

    class Paths(Box[Path]):
        label: str

    settings = cluster.bind("s/", dataclasses.make_dataclass("Shop", [("x", Paths | None, None)])())
    await cluster.store.put("s/x", {"item": "a", "label": 1, "more": "b"})
    assert {"item": Path("a"), "label": "1", "more": Path("b")} == settings.x


async def test_a_closed_typed_dict_refuses_other_entries(cluster, define):
    cluster.bind("s/", define(x=(Fixed | None, None))())
    with pytest.raises(SchemaError, match="gold"):
        await cluster.store.put("s/x", {"default": 1, "gold": 9})


@pytest.mark.parametrize("decorator", [dataclasses.dataclass, attrs.define])
async def test_a_read_only_entry_has_its_inner_type(cluster, decorator):
    class Entries(TypedDict, extra_items=ReadOnly[Path]):
        size: ReadOnly[int]
        unit: NotRequired[Annotated[ReadOnly[Colour], "a note"]]

    @decorator
    class Shop:
        x: Entries | None = None

    settings = cluster.bind("s/", Shop())
    await cluster.store.put("s/x", {"size": "2", "unit": "red", "home": "srv"})
    assert {"size": 2, "unit": Colour.RED, "home": Path("srv")} == settings.x


def ordered(self):
    if self.low > self.high:
        raise ValueError("low is above high")


async def test_fields_are_checked_together(cluster, define):
    """One update can change several fields, even if one of its values would be invalid on its own."""
    settings = cluster.bind("s/", define(ordered, low=(int, 1), high=(int, 2))())
    with pytest.raises(SchemaError, match=r"^s/low: low is above high$"):
        await cluster.store.put("s/low", 5)
    await cluster.store.update({"s/low": 5, "s/high": 6})
    assert (5, 6) == (settings.low, settings.high)


async def test_nested_fields_map_to_nested_keys(cluster, define):
    """This includes objects that are initially None. A dict sets several fields, a deeper key takes precedence, and the
    class's defaults are not modified.
    """
    inner = define(host=(str, "here"), port=(int, 1))
    outer = define(db=(inner, inner(host="given")), cache=(inner | None, None))
    settings = cluster.bind("s/", outer())
    await cluster.store.update({"s/db/port": "2", "s/cache/port": 3})
    assert (inner(host="given", port=2), inner(port=3)) == (settings.db, settings.cache)
    await cluster.store.put("s/db", '{"host": "there", "port": 9}')
    assert (inner(host="there", port=2), 1) == (settings.db, outer().db.port)
    for key, value in (("s/db/port", "x"), ("s/db", {"hots": "x"}), ("s/db", 5), ("s/cache/port", "x")):
        with pytest.raises(SchemaError, match=f"^{key}: "):
            await cluster.store.put(key, value)


async def test_no_thread_sees_half_of_an_update(cluster, define):
    """The object is consistent before every bytecode instruction, which is where a thread switch can happen."""
    settings, seen, former = cluster.bind("s/", define(a=(int, 0), b=(int, 0))()), set(), sys.gettrace()

    def look(frame, event, argument):
        frame.f_trace_opcodes = True
        seen.add((settings.a, settings.b))
        return look

    await cluster.wait_leader()
    sys.settrace(look)
    try:
        await cluster.store.update({"s/a": 1, "s/b": 1})
    finally:
        sys.settrace(former)
    assert {(0, 0), (1, 1)} == seen


async def test_the_map_wins_over_the_environment(cluster, monkeypatch):
    """The key is named after the field, not its alias. The environment is read only once, when the application creates
    the object.
    """

    class Shop(BaseSettings):
        discount: int = Field(0, ge=0, le=90, alias="SHOP_OFF")
        shop_name: str = "default"

    monkeypatch.setenv("SHOP_OFF", "5")
    settings = cluster.bind("s/", Shop())
    monkeypatch.setenv("SHOP_NAME", "later")
    await cluster.store.put("s/discount", 15)
    assert {"discount": 15, "shop_name": "default"} == settings.model_dump()
    with pytest.raises(SchemaError, match=r"^s/discount: at most 90$"):
        await cluster.store.put("s/discount", 95)
    await cluster.store.delete("s/discount")
    assert 5 == settings.discount


async def test_a_value_is_converted_once(cluster):
    """Changing one field does not convert the others again, which matters for conversions that are not idempotent."""

    class Model(BaseModel):
        hosts: Annotated[list[str], pydantic.BeforeValidator(lambda text: text.split(","))]
        ms: Annotated[int, pydantic.AfterValidator(lambda seconds: seconds * 1000)]
        other: int = None

    @attrs.define
    class Attrs:
        hosts: list[str] = attrs.field(converter=lambda text: text.split(","))
        ms: int = attrs.field(converter=lambda seconds: seconds * 1000)
        other: int = 0

    bound = [cluster.bind("s/", kind(hosts="a,b", ms=1)) for kind in (Model, Attrs)]
    await cluster.store.put("s/other", 1)
    assert [(["a", "b"], 1000)] * 2 == [(each.hosts, each.ms) for each in bound]
    await cluster.store.update({"s/hosts": "c,d", "s/ms": 2})
    assert [(["c", "d"], 2000)] * 2 == [(each.hosts, each.ms) for each in bound]


async def test_changing_a_field_runs_the_validators_that_depend_on_it(cluster):
    """This also works in a recursive model."""

    class Range(BaseModel):
        low: int = 1
        high: int = 2
        inner: Range | None = None

        @pydantic.field_validator("high")
        @classmethod
        def above(cls, high, info):
            if high < info.data["low"]:
                raise ValueError("is below low")
            return high

    settings = cluster.bind("s/", Range())
    with pytest.raises(SchemaError, match=r"^s/low: high: is below low$"):
        await cluster.store.put("s/low", 3)
    await cluster.store.update({"s/low": 2, "s/inner/high": 7})
    assert Range(low=2, inner=Range(high=7)) == settings


async def test_attrs_and_msgspec_bounds_are_enforced(cluster):
    """The error carries the library's own message."""

    @attrs.define
    class Attrs:
        x: int = attrs.field(default=0, validator=attrs.validators.le(90))

    class Struct(msgspec.Struct):
        x: Annotated[int, msgspec.Meta(le=90)] = 0

    for kind in (Attrs, Struct):
        cluster.bind(f"{kind.__name__}/", kind())
        with pytest.raises(SchemaError, match="<= 90"):
            await cluster.store.put(f"{kind.__name__}/x", "95")


async def test_computed_attributes_follow_changes(cluster):
    """Cached properties and derived private attributes are recomputed. Attributes that the application set are kept."""

    class Shop(BaseModel):
        x: int = 1
        _double: int = 0
        _client: str = ""

        def model_post_init(self, context):
            self._double = 2 * self.x

        @functools.cached_property
        def triple(self):
            return 3 * self.x

    settings = cluster.bind("s/", Shop())
    settings._client = "connected"
    assert 3 == settings.triple
    await cluster.store.put("s/x", 2)
    assert (4, 6, "connected") == (settings._double, settings.triple, settings._client)


def test_an_invalid_binding_fails_at_once(define):
    """``bind`` rejects a class instead of an instance, a dict, a prefix without a separator, and a second prefix for
    one object.
    """
    cluster, kind = Cluster("a"), define(x=(int, 0))
    bound = cluster.bind("s/", kind())
    for prefix, settings, words in (
        ("s/", kind, r"write Shop\(\)"),
        ("s/", {}, "not a dict"),
        ("s", kind(), "separator"),
        ("t/", bound, "already"),
    ):
        with pytest.raises(ConfigurationError, match=words):
            cluster.bind(prefix, settings)


async def test_a_pydantic_dataclass_may_have_aliases(cluster):
    """Its ``__init__`` ignores an aliased field that is passed by name, and would use the default instead."""

    @pydantic.dataclasses.dataclass
    class Shop:
        discount: int = Field(0, le=90, alias="DISCOUNT")

    shop = cluster.bind("s/", Shop(DISCOUNT=5))
    await cluster.store.put("s/discount", 15)
    with pytest.raises(SchemaError, match="at most 90"):
        await cluster.store.put("s/discount", 95)
    assert 15 == shop.discount


async def test_a_field_that_is_converted_only_once_still_validates_other_fields(cluster):
    """Its validator can reject a change to another field. A field that is always derived is recomputed."""

    class Site(BaseModel):
        debug: bool = False
        hosts: Annotated[list[str], pydantic.BeforeValidator(lambda text: text.split(","))]
        url: str = ""

        @pydantic.field_validator("hosts")
        @classmethod
        def private(cls, hosts, info):
            if info.data["debug"] and "*" in hosts:
                raise ValueError("no debug in public")
            return hosts

        @pydantic.model_validator(mode="after")
        def derive(self):
            self.url = f"//{self.hosts[0]}"
            return self

    site = cluster.bind("s/", Site(hosts="a,*"))
    with pytest.raises(SchemaError, match=r"^s/debug: hosts: no debug in public$"):
        await cluster.store.put("s/debug", True)
    await cluster.store.update({"s/debug": True, "s/hosts": "b"})
    assert (True, "//b") == (site.debug, site.url)


async def test_an_untyped_attrs_field_takes_the_type_of_its_initial_value(cluster):
    """Left as a string, "false" would be truthy."""
    settings = cluster.bind("s/", attrs.make_class("Shop", ["open", "count", "wait", "free"])(True, 1, 1, None))
    await cluster.store.update({"s/open": "false", "s/count": "5", "s/wait": "0.5", "s/free": "5"})
    with pytest.raises(SchemaError, match="true or false"):
        await cluster.store.put("s/open", "perhaps")
    assert (False, 5, 0.5, "5") == attrs.astuple(settings)


def test_the_cli_stores_json_verbatim_in_a_str_field(tmp_path):
    """An int field still rejects the same input."""
    with blocking.Cluster("a", data_dir=tmp_path) as cluster:
        shop = cluster.bind("s/", pydantic.create_model("Shop", text=(str, ""), number=(int, 0))())
        for word in ('{"a":1.10}', "null"):
            assert [0, 1] == [main(["put", key, word, "--data-dir", str(tmp_path)]) for key in ("s/text", "s/number")]
            assert word == shop.text


async def test_a_dict_can_select_a_different_class_of_a_union(cluster):
    """The dict may have fields that the current class lacks."""
    cat = pydantic.create_model("Cat", kind=(Literal["cat"], "cat"))
    dog = pydantic.create_model("Dog", kind=(Literal["dog"], "dog"), tag=(str, ""))
    home = cluster.bind("s/", pydantic.create_model("Home", pet=(cat | dog, cat()))())
    await cluster.store.put("s/pet", {"kind": "dog", "tag": "Rex"})
    assert dog(tag="Rex") == home.pet


async def test_a_short_secret_hides_only_the_error_messages_that_quote_it(cluster):
    """The secret is "0", and "at most 90" does not count as quoting it."""

    def refuse(pin):
        raise ValueError(f"pin{pin} is wrong")

    class Shop(BaseModel):
        x: int = Field(0, le=90)
        pin: Annotated[str, pydantic.AfterValidator(refuse)] = Field("0", repr=False)

    cluster.bind("s/", Shop())
    for key, words in (("s/x", "at most 90"), ("s/pin", "hidden")):
        with pytest.raises(SchemaError, match=words):
            await cluster.store.put(key, "95")
