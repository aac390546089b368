"""A value that a user types or imports is stored as intended, or rejected with a description of the expected format."""

import dataclasses
import datetime
import decimal
import enum
import json
from typing import Annotated, Literal, NotRequired, TypedDict

import msgspec
import pydantic
import pytest
from pydantic import AfterValidator, AwareDatetime, BaseModel, BeforeValidator

from replikv import SchemaError
from replikv.cli import main

UTC = datetime.UTC
AWARE = datetime.datetime(2030, 1, 1, tzinfo=UTC)
NAIVE = AWARE.replace(tzinfo=None)


@pytest.fixture
def replikv(capsys):
    """Run a command, check its exit code, and return everything that it printed."""

    def run(*words, code=0):
        capsys.readouterr()
        exit_code, written = main([str(word) for word in words]), capsys.readouterr()
        assert code == exit_code, written
        return written.out + written.err

    return run


def model(annotation, default):
    return pydantic.create_model("Shop", x=(annotation, default))()


def dataclass(annotation, default):
    return dataclasses.make_dataclass("Shop", [("x", annotation, dataclasses.field(default_factory=lambda: default))])()


def struct(annotation, default):
    return msgspec.defstruct("Shop", [("x", annotation)])(default)


class Window(BaseModel):
    end: datetime.datetime = AWARE


Split = Annotated[str, AfterValidator(lambda text: text.split(","))]

REFUSED = [
    *[(kind, datetime.datetime, AWARE, "2031-03-05T14:30:00", "14:30Z") for kind in (model, dataclass, struct)],
    (model, datetime.datetime, AWARE, "2031-03-05", "14:30Z"),
    (model, datetime.datetime, NAIVE, "2031-03-05T14:30+01:00", "no time zone"),
    (model, datetime.time, datetime.time(9, tzinfo=UTC), "14:30", "14:30Z"),
    (model, list[datetime.datetime], [AWARE], '["2031-03-05T14:30Z", "2031-03-06T14:30"]', "14:30Z"),
    (model, Window, Window(), '{"end": "2031-03-05T14:30"}', "14:30Z"),
    *[(model, datetime.datetime | None, None, text, "like 2031-03-05T14:30") for text in ("2031", "05032031", "5.3")],
    *[(kind, datetime.datetime, AWARE, "20310305", "like 2031-03-05T14:30") for kind in (model, dataclass, struct)],
    (model, AwareDatetime, AWARE, "203103051430", "like 2031-03-05T14:30"),
    (model, AwareDatetime, AWARE, "2031-03-05T14:30", "such as Z"),
    (model, datetime.date, AWARE.date(), "20310305", "like 2031-03-05"),
    *[(kind, datetime.date, AWARE.date(), "05.03.2031", "like 2031-03-05") for kind in (model, dataclass)],
    (model, datetime.time, datetime.time(9), "1430", "like 14:30"),
    (model, int, 0, "1.000", "such as 1000"),
    (model, Split, "de,fr", '["de", "it"]', "plain text, such as a,b"),
]


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize(("kind", "annotation", "default", "text", "form"), REFUSED)
def test_a_value_that_would_be_misread_is_refused(cluster, replikv, kind, annotation, default, text, form):
    cluster.bind("s/", kind(annotation, default))
    assert form in replikv("put", "s/x", text, code=1)
    assert "s/x" not in cluster.store


InUtc = Annotated[datetime.datetime, AfterValidator(lambda time: time.replace(tzinfo=UTC))]
InDays = Annotated[datetime.date, BeforeValidator(lambda days: AWARE.date() + datetime.timedelta(days))]

ACCEPTED = [
    (model, datetime.datetime, AWARE, "2030-01-02T01:00+01:00", AWARE.replace(day=2)),
    (model, datetime.datetime, NAIVE, "2030-01-02", NAIVE.replace(day=2)),
    (model, datetime.datetime, AWARE, "1893542400", AWARE.replace(day=2)),
    (model, datetime.datetime | None, None, "2030-01-01T00:00", NAIVE),
    (model, InUtc, AWARE, "2030-01-02T00:00", AWARE.replace(day=2)),
    (model, InUtc, NAIVE, "2030-01-02T00:00", AWARE.replace(day=2)),
    (model, InDays, AWARE.date(), "30", datetime.date(2030, 1, 31)),
    (dataclass, datetime.date, AWARE.date(), "20310305", datetime.date(2031, 3, 5)),
    (model, Split, "de,fr", "de,it", ["de", "it"]),
    (model, list[str], [], '["[a]", "b"]', ["[a]", "b"]),
    (model, int, 0, "-1", -1),
    (model, float, 0, "-.5e1", -5),
    (model, str, "", "-05:00", "-05:00"),
]


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize(("kind", "annotation", "default", "text", "expected"), ACCEPTED)
def test_an_unambiguous_value_is_accepted(cluster, replikv, kind, annotation, default, text, expected):
    settings = cluster.bind("s/", kind(annotation, default))
    assert "" == replikv("put", "s/x", text)
    assert expected == settings.x


def test_python_writes_are_rejected_only_if_they_cannot_be_intentional(cluster):
    """A value that is already stored also stays in effect."""
    cluster.store["s/x"] = "2030-01-01T00:00"
    settings = cluster.bind("s/", model(datetime.datetime, AWARE))
    assert NAIVE == settings.x
    for value in ("2031-03-05T14:30", 20310305):
        with pytest.raises(SchemaError, match="expected a date and time"):
            cluster.store["s/x"] = value
    for value, expected in [(60, datetime.datetime(1970, 1, 1, 0, 1, tzinfo=UTC)), (NAIVE, NAIVE)]:
        cluster.store["s/x"] = value
        assert expected == settings.x


def test_negative_numbers_mix_with_options(cluster, replikv):
    replikv("put", "--ttl", "1h", "a", "-1", "--if-revision", "0")
    replikv("put", "b", "--text", "-2")
    replikv("put", "c", "--", "--text")
    assert {"a": -1, "b": "-2", "c": "--text"} == dict(cluster.store)
    assert "No such option" in replikv("put", "a", "--txt", code=2)
    assert "requires an argument" in replikv("put", "a", "-1", "--ttl", code=2)


def test_a_value_that_a_validator_splits_is_listed_with_its_source_text(cluster, replikv):
    """That is the stored text, the default, or any other text that produces the same list."""
    trimmed = Annotated[str, AfterValidator(lambda text: [each.strip() for each in text.split(";")])]
    cluster.bind("s/", pydantic.create_model("Shop", x=(trimmed, ""))(x="a ; b"))
    cluster.store["s/x"] = "c; d"
    row = json.loads(replikv("settings", "--json"))
    assert (["c", "d"], {"value": "c; d", "initial": "a;b"}) == (row["value"], row["texts"])


def test_a_list_field_with_a_text_default_is_listed_with_its_text(cluster, replikv):
    """Its validator may not accept a list."""
    split = Annotated[list[str], BeforeValidator(lambda text: text.split(","))]
    cluster.bind("s/", pydantic.create_model("Shop", x=(split, ""))(x="a,b"))
    assert "a,b" == json.loads(replikv("settings", "--json"))["texts"]["value"]


# -- files -------------------------------------------------------------------------------------------------------------


class Mode(enum.Enum):
    ON = "on"
    OFF = "off"


@dataclasses.dataclass
class Office:
    zip: str = ""
    floor: int = 0


@dataclasses.dataclass
class Texts:
    country: str = ""
    version: str | None = ""
    opens: datetime.time = datetime.time(0)
    day: str = ""
    price: decimal.Decimal = decimal.Decimal(0)
    answer: Literal["yes", "no"] = "yes"
    mode: Mode = Mode.ON
    debug: bool = True
    note: str | None = ""
    countries: list[str] = dataclasses.field(default_factory=list)
    office: Office = dataclasses.field(default_factory=Office)
    branches: list[dict[str, Office]] = dataclasses.field(default_factory=list)


YAML = """
COUNTRY: no
version: 1.10
opens: 12:30
day: 2031-03-05
price: 9.90
answer: no
mode: off
debug: no
note: ~
countries: [de, no, 010]
office: {zip: 01234, floor: 0x10}
branches: [{no: {zip: 12:30, floor: 2}}]
"""


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("options", [[], ["--no-flatten"]])
@pytest.mark.parametrize("kind", [Texts, pydantic.dataclasses.dataclass(type("Validated", (Texts,), {}))])
def test_yaml_keeps_its_text_for_fields_that_take_text(cluster, replikv, tmp_path, kind, options):
    settings = cluster.bind("s/", kind())
    (file := tmp_path / "shop.yaml").write_text(YAML)
    replikv("import", file, "--prefix", "s/", *options)
    expected = Texts(
        *("no", "1.10", datetime.time(12, 30), "2031-03-05", decimal.Decimal("9.90"), "no", Mode.OFF, False, None),
        *(["de", "no", "010"], Office("01234", 16), [{"no": Office("12:30", 2)}]),
    )
    assert repr(dataclasses.asdict(expected)) == repr(dataclasses.asdict(settings))
    assert "0 new, 0 changed" in replikv("import", file, "--prefix", "s/", *options)


@pytest.mark.parametrize(
    ("name", "text"),
    [("a.toml", "version = 1.10"), ("a.json", '{"version": 1.10}'), ("a.json", '[{"key": "version", "value": 1.10}]')],
)
def test_other_formats_keep_the_digits_of_a_number(cluster, replikv, tmp_path, name, text):
    """Outside a bound prefix, it is a number."""
    settings = cluster.bind("s/", Texts())
    (file := tmp_path / name).write_text(text)
    for prefix in ("s/", "other/"):
        replikv("import", file, "--prefix", prefix)
    assert ("1.10", 1.1) == (settings.version, cluster.store["other/version"])


def test_yaml_keeps_its_text_for_an_optional_key_of_a_typed_dict(cluster, replikv, tmp_path):
    class Address(TypedDict):
        zip: NotRequired[str]

    settings = cluster.bind("s/", dataclass(Address, {}))
    (file := tmp_path / "shop.yaml").write_text("x: {zip: 01234}")
    replikv("import", file, "--prefix", "s/", "--no-flatten")
    assert {"zip": "01234"} == settings.x


def test_a_dry_run_masks_credentials(cluster, replikv, tmp_path):
    cluster.bind("s/", pydantic.create_model("Shop", api_key=(str, ""), db=(dict, {}))())
    cluster.store["s/api_key"] = "hunter1"
    (file := tmp_path / "a.yaml").write_text("api_key: hunter2\ndb: {host: db, password: hunter3}")
    output = replikv("import", file, "--prefix", "s/", "--no-flatten", "--dry-run")
    assert '"host": "db"' in output
    assert "hunter" not in output + replikv("settings") + replikv("settings", "history", "api_key")
    assert "hunter1\n" == replikv("get", "s/api_key")
    assert "stand for a hidden credential" in replikv("put", "s/db", '{"password": "**********"}', code=1)


# -- writes without an effect ------------------------------------------------------------------------------------------


class Mail(BaseModel):
    host: str = ""


class Shop(BaseModel):
    discount: int = 0
    total: int = 0
    mail: Mail = Mail()

    def model_post_init(self, context):
        self.total = 100 - self.discount


LOOKALIKES = [
    "discount",
    "DISCOUNT",
    "settings.discount",
    "setting/discount",
    "/settings/discount",
    "Settings/discount",
]
LOOKALIKES += ["settingsdiscount", "settngs/discount", "shop/settings/discount", "settings.discont"]


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("key", [*LOOKALIKES, "mail.host", "MAIL__HOST"])
def test_a_key_that_resembles_a_setting_is_written_with_a_warning(cluster, replikv, key):
    cluster.bind("settings/", Shop())
    meant = "discount" if key in LOOKALIKES else "mail/host"
    assert f"replikv put: warning: {key} is not a setting; did you mean settings/{meant}?\n" == replikv("put", key, 15)
    assert 15 == cluster.store[key]


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("key", ["settings/discount", "users/42/discount", "nodiscount", "motd", "host", "/"])
def test_other_keys_are_written_silently(cluster, replikv, key):
    cluster.bind("settings/", Shop())
    assert "" == replikv("put", key, 15)


def test_a_write_to_a_computed_field_gets_a_warning(cluster, replikv):
    cluster.bind("settings/", Shop())
    assert "computes settings/total, so the stored value has no effect" in replikv("put", "settings/total", 15)


@pytest.mark.parametrize("options", [[], ["--prefix", "settings"], ["--prefix", "settings.", "--dry-run"]])
def test_an_import_with_the_wrong_prefix_gets_warnings(cluster, replikv, tmp_path, options):
    cluster.bind("settings/", pydantic.create_model("Shop", **{f"x{number}": (int, 0) for number in range(12)})())
    (file := tmp_path / "shop.env").write_text("".join(f"X{number}=1\n" for number in range(12)))
    output = replikv("import", file, *options)
    assert "did you mean settings/x0?" in output
    assert "3 more keys" in output
    assert (0 if "--dry-run" in options else 12) == len(cluster.store)
