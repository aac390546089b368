"""A typed map reads back everything that it stores, for every kind of class."""

import dataclasses
import enum
import ipaddress
import itertools
import math
import pickle
import traceback
from datetime import UTC, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path, PureWindowsPath
from typing import Annotated, Any, Literal
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st
from pydantic import BaseModel, Field, HttpUrl, SecretStr, computed_field

from replikv import ABSENT, ConfigurationError, EncodingError, SchemaError
from replikv.machine.values import decode_value, encode_value
from replikv.store.typed.schema import VERSION_ENTRY, Schema

BERLIN = ZoneInfo("Europe/Berlin")
url = pydantic.TypeAdapter(HttpUrl).validate_python


def dataclass_with(kind):
    return dataclasses.make_dataclass("Record", [("field", kind)])


def attrs_with(kind):
    return attrs.define(type("Record", (), {"__annotations__": {"field": kind}}))


def struct_with(kind):
    return msgspec.defstruct("Record", [("field", kind)])


def model_with(kind, **config):
    return pydantic.create_model("Record", field=(kind, ...), __config__=config)


def strict_model_with(kind):
    return model_with(kind, strict=True)


every_kind = pytest.mark.parametrize(
    "class_with", [dataclass_with, attrs_with, struct_with, model_with, strict_model_with]
)


def stored(record):
    return decode_value(encode_value(Schema(type(record), 1, {}, False).encode("key", record), 2**20))


def read(record_class, fields):
    return Schema(record_class, 1, {}, False).decode("key", {VERSION_ENTRY: 1, **fields})


class Colour(enum.StrEnum):
    RED = "red"
    BLUE = "blue"


OFFSETS = st.sampled_from([None, UTC, timezone(timedelta(hours=-3, minutes=-30))])
SORTABLE = [
    (int, st.integers()),
    (str, st.text()),
    (UUID, st.uuids()),
    (Colour, st.sampled_from(Colour)),
    (timedelta, st.timedeltas()),
    (time, st.times()),
    (Path, st.text("ab/. é").map(Path)),
    (ipaddress.IPv6Address, st.ip_addresses(v=6)),
]
OTHERS = [
    (bool, st.booleans()),
    (bytes, st.binary()),
    (float, st.floats(allow_nan=False)),
    (Decimal, st.decimals(-1000, 1000, places=2)),
    (datetime, st.datetimes(timezones=OFFSETS)),
    (time, st.times(timezones=OFFSETS)),
    (HttpUrl, st.text("ab/?é").map(lambda path: url(f"https://example.org/{path}"))),
]


@st.composite
def field_types(draw, class_with, depth=3):
    """Draw an annotation, and the strategy for its values."""
    if not depth:
        return draw(st.sampled_from(SORTABLE + OTHERS))
    item, items = draw(field_types(class_with, draw(st.integers(0, depth - 1))))
    key, keys = draw(st.sampled_from(SORTABLE))
    nested = class_with(item)
    choices = [
        (item, items),
        (item | None, items | st.none()),
        (list[item], st.lists(items, max_size=3)),
        (tuple[key, item], st.tuples(keys, items)),
        (set[key], st.sets(keys, max_size=3)),
        (frozenset[key], st.frozensets(keys, max_size=3)),
        (nested, items.map(lambda value: nested(field=value))),
        (dict[key, item], st.dictionaries(keys, items, max_size=3)),
    ]
    return draw(st.sampled_from(choices))


def test_a_struct_may_have_paths_as_keys():
    record = struct_with(dict[Path, int])({Path("a"): 1})
    assert record == read(type(record), stored(record))


@pytest.mark.fast_cases(first=1)
@every_kind
@hypothesis_settings(max_examples=300)
@given(data=st.data())
def test_any_record_is_read_back_equal(class_with, data):
    kind, values = data.draw(field_types(class_with))
    record = class_with(kind)(field=data.draw(values))
    again = read(type(record), stored(record))
    assert (record, type(record.field)) == (again, type(again.field))


@every_kind
@pytest.mark.parametrize(
    ("kind", "value", "text"),
    [
        (timedelta, timedelta(0), "P0D"),
        (timedelta, timedelta(seconds=90), "PT90S"),
        (timedelta, -timedelta(days=1, seconds=0.5), "-P1DT0.5S"),
        (timedelta, timedelta.max, "P999999999DT86399.999999S"),
        (time, time(3), "03:00:00"),
        (Path, Path("a.txt"), "a.txt"),
        (HttpUrl, url("https://example.org/a"), "https://example.org/a"),
        (ipaddress.IPv4Network, ipaddress.ip_network("127.0.0.0/8"), "127.0.0.0/8"),
    ],
)
def test_every_kind_of_class_stores_the_same_text(class_with, kind, value, text):
    record = class_with(kind)(field=value)
    assert text == stored(record)["field"]
    assert record == read(type(record), {"field": text})
    for invalid in [5, None, *([] if kind is Path else ["P"])]:
        with pytest.raises(SchemaError, match="field"):
            read(type(record), {"field": invalid})


class Cat(BaseModel):
    colour: Literal[Colour.RED] = Colour.RED


class Dog(BaseModel):
    colour: Literal[Colour.BLUE] = Colour.BLUE
    nap: timedelta = Field(timedelta(hours=1), alias="napTime")
    password: SecretStr = Field(SecretStr(""), exclude=True)


@pytest.mark.parametrize(
    ("class_with", "kind", "value"),
    [
        (dataclass_with, ZoneInfo, BERLIN),
        (dataclass_with, timedelta | int, timedelta(1)),
        (model_with, Annotated[Cat | Dog, Field(discriminator="colour")], Dog(napTime=5)),
        (model_with, pydantic.Json[list[int]], "[1]"),
        (model_with, pydantic.JsonValue, {"a": [1]}),
        (model_with, pydantic.PostgresDsn, "postgres://localhost/shop"),
        (model_with, SecretStr | None, None),
    ],
)
def test_other_everyday_fields_are_read_back_equal(class_with, kind, value):
    record = class_with(kind)(field=value)
    assert record == read(type(record), stored(record))


def test_a_validator_can_restore_the_zone_in_the_ambiguous_daylight_saving_hour():
    model = model_with(Annotated[datetime, pydantic.AfterValidator(lambda value: value.astimezone(BERLIN))])
    record = model(field=datetime(2030, 10, 27, 2, 30, tzinfo=BERLIN))
    assert record == read(model, stored(record))


def test_a_strict_model_stays_strict():
    with pytest.raises(SchemaError, match="expected int 5, found str '5'"):
        read(strict_model_with(tuple[int]), {"field": ["5"]})


# -- refusals ----------------------------------------------------------------------------------------------------------


@every_kind
def test_a_path_in_an_untyped_field_is_refused(class_with):
    with pytest.raises(EncodingError, match="Path"):
        stored(class_with(Any)(field=Path("a")))


@pytest.mark.parametrize(
    ("class_with", "kind", "value", "reason"),
    [
        (model_with, str | Path, Path("a"), "read back as a different value"),
        (model_with, time, time(3, tzinfo=BERLIN), "store the zone in another field"),
        (model_with, Annotated[int, Field(exclude=True)], 1, "whether it is excluded"),
        (model_with, Annotated[int, Field(serialization_alias="other")], 1, "check the field's aliases"),
        (dataclass_with, time, time(3, tzinfo=BERLIN), "store the zone in another field"),
        (dataclass_with, Path, PureWindowsPath("a"), "expected Path"),
        (dataclass_with, Annotated[datetime, BERLIN], datetime.max.replace(tzinfo=UTC), "cannot be expressed"),
    ],
)
def test_a_value_that_would_not_round_trip_is_rejected(class_with, kind, value, reason):
    with pytest.raises(SchemaError, match=reason):
        stored(class_with(kind)(field=value))


@every_kind
async def test_no_write_stores_a_record_that_its_class_rejects(store, class_with):
    @dataclasses.dataclass
    class Meeting:
        start: datetime

        def __post_init__(self):
            if self.start.tzinfo is not BERLIN:  # true only of the stored form
                raise ValueError("not in Berlin")

    record = class_with(Meeting)(field=Meeting(datetime(2030, 1, 1, tzinfo=BERLIN)))
    typed = store.typed("records/", type(record))
    for write in (
        lambda: typed.put("key", record),
        lambda: typed.update({"key": record}),
        lambda: typed.setdefault("key", record),
        lambda: typed.replace("key", record, revision=0),
        lambda: typed.compare_and_set("key", ABSENT, record),
    ):
        with pytest.raises(SchemaError, match="not in Berlin"):
            await write()
    assert "key" not in typed


# -- computed fields ---------------------------------------------------------------------------------------------------


def ageing_model(extra="ignore", ages=None):
    ages = itertools.count() if ages is None else ages

    class Session(BaseModel, extra=extra):
        score: float = 0.0

        @computed_field(alias="ageSeconds")
        def age(self) -> int:
            return next(ages)

    return Session


@pytest.mark.parametrize("extra", ["ignore", "allow", "forbid"])
def test_a_computed_field_may_change_between_reads(extra):
    session = ageing_model(extra)
    for record in (session(), model_with(dict[Colour, list[session]])(field={Colour.RED: [session()]})):
        assert record == read(type(record), stored(record))
    assert (extra != "forbid") == ("ageSeconds" in stored(session()))


def test_a_computed_field_that_starts_to_fail_does_not_prevent_a_read():
    assert 2 == read(ageing_model(ages=iter([])), {"score": 2.0, "ageSeconds": 1}).score


@pytest.mark.parametrize("invalid", [{"score": "1"}, {"unknown": 1}])
def test_the_fields_next_to_a_computed_one_are_still_checked(invalid):
    with pytest.raises(SchemaError) as caught:
        read(ageing_model(), {"ageSeconds": -1, **invalid})
    assert [caught.value.field] == list(invalid)


@pytest.mark.parametrize("score", [1.0, math.nan])
def test_comparisons_ignore_computed_fields(score):
    session = ageing_model()
    schema, data = Schema(session, 1, {}, False), stored(session(score=score))
    assert schema.matches("key", data, schema.encode("key", session(score=score)))
    assert not schema.matches("key", data, schema.encode("key", session(score=2)))


def test_comparisons_respect_a_field_that_is_stored_through_a_computed_one():
    class Price(BaseModel):
        raw: int = Field(0, alias="cents", exclude=True)

        @computed_field
        def cents(self) -> int:
            return self.raw

    assert not Schema(Price, 1, {}, False).matches("key", stored(Price(cents=1)), stored(Price(cents=2)))


# -- secrets -----------------------------------------------------------------------------------------------------------

PASSWORD = "correct-horse"


def everything_shown_for(error):
    return repr(error) + "".join(traceback.format_exception(error))


@every_kind
def test_a_secret_is_refused_with_the_reason(class_with):
    with pytest.raises((ConfigurationError, SchemaError), match="does not store secrets") as caught:
        stored(class_with(list[SecretStr])(field=[SecretStr(PASSWORD)]))
    assert PASSWORD not in everything_shown_for(caught.value)


class Login(BaseModel):
    user: str
    password: SecretStr

    @pydantic.field_serializer("password")
    def reveal(self, password):
        return password.get_secret_value().strip()


def test_a_secret_is_stored_if_its_serializer_reveals_it():
    login = Login(user="ann", password=PASSWORD)
    assert login == read(Login, stored(login))


@pytest.mark.parametrize(
    ("model", "fields"),
    [
        (Login, {"password": PASSWORD}),
        (Login, {"user": "ann", "password": f" {PASSWORD}"}),
        (model_with(SecretStr), {"field": PASSWORD}),
    ],
)
def test_a_failed_read_does_not_quote_a_secret(model, fields):
    with pytest.raises(SchemaError) as caught:
        read(model, fields)
    assert PASSWORD not in everything_shown_for(caught.value)
    assert {VERSION_ENTRY: 1, **fields} == pickle.loads(pickle.dumps(caught.value)).value


def test_a_failed_write_does_not_quote_text_that_was_assigned_to_a_secret_field(recwarn):
    record = model_with(SecretStr)(field="")
    record.field = PASSWORD
    with pytest.raises(SchemaError) as caught:
        stored(record)
    assert PASSWORD not in everything_shown_for(caught.value) + str([each.message for each in recwarn])


@every_kind
def test_a_message_does_not_quote_the_password_in_a_url(class_with):
    with pytest.raises(SchemaError) as caught:
        read(class_with(HttpUrl), {"field": f"https://ann:{PASSWORD}@"})
    assert PASSWORD not in str(caught.value)
