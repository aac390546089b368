"""A write changes its field and what the class derives from it, and nothing else."""

import dataclasses
import functools
import itertools
import logging
import random
import threading
import time
import uuid
import warnings
from pathlib import Path
from typing import Annotated, Generic, TypedDict, TypeVar

import attrs
import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field, FilePath, field_validator, model_validator
from pydantic_settings import BaseSettings

from replikv import Cluster, ConfigurationError, SchemaError
from replikv.testing import override

T = TypeVar("T")


@pytest.fixture
async def cluster(autojump_clock):
    async with Cluster("a") as cluster:
        yield cluster


# -- derived values ----------------------------------------------------------------------------------------------------


@dataclasses.dataclass(frozen=True)
class Frozen:
    host: str = "a"
    port: int = 1
    debug: bool = False
    level: str = "info"
    url: str = ""
    names: list[str] = dataclasses.field(init=False, default_factory=list)

    def __post_init__(self):
        if self.debug:
            object.__setattr__(self, "level", "debug")
        object.__setattr__(self, "url", self.url or self.address)
        self.names.append(self.host)

    @property
    def address(self):
        return f"{self.host}:{self.port}"


@dataclasses.dataclass
class Converting:
    host: str = "a"
    port: int = 1
    debug: bool = False

    def __post_init__(self):
        self.port += 8000


@dataclasses.dataclass
class OwnInit:
    host: str
    port: int
    debug: bool

    def __init__(self, host="a", port=1, debug=False):
        self.host, self.port, self.debug, self.url = host, port, debug, f"{host}:{port}"


@attrs.define
class Defaults:
    host: str = "a"
    port: int = 1
    debug: bool = False
    url: str = attrs.Factory(lambda self: f"{self.host}:{self.port}", takes_self=True)
    loud: str = attrs.field(init=False, default=attrs.Factory(lambda self: self.url.upper(), takes_self=True))


class Struct(msgspec.Struct):
    host: str = "a"
    port: int = 1
    debug: bool = False
    url: str | None = None

    def __post_init__(self):
        if self.url is None:
            self.url = f"{self.host}:{self.port}"


class Base(BaseSettings, env_prefix="UNSET_"):
    host: str = "a"
    port: int = 1
    debug: bool = False


class ByFieldValidator(Base):
    url: str | None = None

    @field_validator("url", mode="before")
    @classmethod
    def assemble(cls, url, info):
        return url or f"{info.data['host']}:{info.data['port']}"


class ByInputValidator(Base):
    url: str = ""

    @model_validator(mode="before")
    @classmethod
    def assemble(cls, data):
        return {"url": f"{data.get('host', 'a')}:{data.get('port', 1)}"} | data


class ByWrapValidator(Base):
    url: str = ""

    @model_validator(mode="wrap")
    @classmethod
    def assemble(cls, data, handler):
        made = handler(data)
        made.url = made.url or f"{made.host}:{made.port}"
        return made


class ByDump(Base):
    _text: str = ""

    def model_post_init(self, context):
        self._text = self.model_dump_json()


@pydantic.dataclasses.dataclass
class Validated:
    host: str = "a"
    port: int = 1
    debug: bool = False
    url: str = ""

    @model_validator(mode="after")
    def assemble(self):
        self.url = f"{self.host}:{self.port}"
        return self


class ByRootValidator(Base):
    url: str = ""

    with warnings.catch_warnings(action="ignore"):  # pydantic 1 validators are deprecated

        @pydantic.root_validator(skip_on_failure=True)
        def assemble(cls, values):  # noqa: N805
            return values | {"url": values["host"], "port": 0 if values["debug"] else values["port"]}


class ByInputDefault(BaseModel):
    host: str = "a"
    port: int = 80
    debug: bool = False

    @model_validator(mode="before")
    @classmethod
    def assemble(cls, data):
        return {"port": 443 if "host" in data else 80} | data


class Database(BaseModel):
    name: str | None = None


class Conditional(Base):
    workers: int = 4
    apps: list[str] = Field(default_factory=lambda: ["core"])
    database: Database = Field(default_factory=Database)
    _url: str | None = None
    _hosts: set = pydantic.PrivateAttr(default_factory=set)

    @model_validator(mode="after")
    def assemble(self):
        if self.debug and "port" not in self.model_fields_set:
            self.workers = 1
            self.apps.append("toolbar")
        self.database.name = self.database.name or self.host
        self._url = self._url or self.host
        self._hosts.add(self.host)
        return self


@dataclasses.dataclass
class WithSetter:
    host: str = "a"
    port: int = 1
    debug: bool = False

    def __post_init__(self):
        self.url = "/api"
        if self.debug:
            self.tracer = self.port

    url = property(fset=lambda self, path: setattr(self, "_url", self.host + path))


@dataclasses.dataclass
class Intercepting:
    host: str = "a"
    port: int = 1
    debug: bool = False

    def __setattr__(self, name, value):
        super().__setattr__(name, value.upper() if name == "host" else value)


def state(settings):
    if isinstance(settings, BaseModel):
        return settings.model_dump(), settings.__pydantic_private__
    return getattr(settings, "__dict__", settings)


CLASSES = [Frozen, Converting, OwnInit, Defaults, Struct, ByFieldValidator, ByInputValidator, ByWrapValidator, ByDump]
CLASSES += [Validated, ByRootValidator, ByInputDefault, Conditional, WithSetter, Intercepting]


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("kind", CLASSES)
@pytest.mark.parametrize("given", [{}, {"host": "given", "debug": True}], ids=["defaults", "arguments"])
async def test_a_bound_object_equals_one_built_from_the_same_values(cluster, kind, given, autojump_clock):
    """This holds after any sequence of writes and deletions, and in a process that binds later."""
    settings, stored, draw = cluster.bind("s/", kind(**given)), {}, random.Random(1)
    choices = {"host": ["a", "b", "c"], "port": [1, 2, 3], "debug": [True, False]}
    for _ in range(25):
        name = draw.choice(list(choices))
        if name in stored and draw.random() < 0.4:
            del stored[name]
            await cluster.store.delete(f"s/{name}")
        else:
            stored[name] = draw.choice(choices[name])
            await cluster.store.put(f"s/{name}", stored[name])
        assert state(kind(**given | stored)) == state(settings)
    assert (state(settings), []) == (state(cluster.bind("s/", kind(**given))), cluster.doctor())


async def test_an_explicit_value_is_not_replaced_by_a_derived_one(cluster):
    """Neither is a stored value, until it is deleted."""
    given, derived = cluster.bind("s/", Frozen(url="given")), cluster.bind("s/", Frozen())
    await cluster.store.put("s/host", "b")
    assert ("given", "b:1") == (given.url, derived.url)
    await cluster.store.update({"s/url": "stored", "s/port": 2})
    assert "stored" == given.url == derived.url
    await cluster.store.delete("s/url")
    assert ("given", "b:2") == (given.url, derived.url)


async def test_a_stored_value_that_the_class_overwrites_is_reported(cluster, autojump_clock):
    """It takes effect once the class stops overwriting it."""
    settings = cluster.bind("s/", Frozen(debug=True))
    await cluster.store.put("s/level", "error")
    assert ["s/level: Frozen computes this field"] == [problem.partition(",")[0] for problem in cluster.doctor()]
    await cluster.store.put("s/debug", False)
    assert ("error", []) == (settings.level, cluster.doctor())


async def test_a_derived_object_is_rebuilt_only_when_its_own_field_changes(cluster):
    """The object has no ``__eq__``, and the hook configures it after assigning it."""

    def derive(self):
        self.handler = handler = logging.NullHandler()
        handler.setFormatter(logging.Formatter(self.line))
        return self

    class Model(BaseModel, arbitrary_types_allowed=True):
        line: str = "old %(message)s"
        other: int = 0
        handler: logging.Handler | None = None
        check = model_validator(mode="after")(derive)

    @dataclasses.dataclass
    class Plain:
        line: str = "old %(message)s"
        other: int = 0
        handler: logging.Handler | None = None
        __post_init__ = derive

    bound = [cluster.bind("s/", kind()) for kind in (Model, Plain)]
    await cluster.store.put("s/line", "new %(message)s")
    handlers = [each.handler for each in bound]
    assert ["new x"] * 2 == [each.format(logging.makeLogRecord({"msg": "x"})) for each in handlers]
    await cluster.store.put("s/other", 1)
    assert handlers == [each.handler for each in bound]


async def test_an_object_that_holds_a_reference_to_the_settings_sees_every_change(cluster):
    """It may read any field at any time."""

    @dataclasses.dataclass
    class Shop:
        retries: int = 1
        timeout: int = 1

        def __post_init__(self):
            self.client = functools.partial(getattr, self, "timeout") if self.retries else None

    settings = cluster.bind("s/", Shop())
    await cluster.store.put("s/retries", 2)
    await cluster.store.put("s/timeout", 9)
    assert 9 == settings.client()


async def test_a_nested_model_is_validated_once(cluster):
    """Its parent does not validate it again."""

    class Timeouts(BaseModel):
        read: int = 1
        scale = model_validator(mode="after")(lambda self: setattr(self, "read", 1000 * self.read) or self)

    settings = cluster.bind("s/", pydantic.create_model("Shop", timeouts=(Timeouts, Timeouts()))())
    await cluster.store.put("s/timeouts/read", 2)
    assert 2000 == settings.timeouts.read


async def test_a_hook_may_return_a_copy_or_read_the_clock(cluster):
    """A nested model is built from the returned copy."""

    class Window(BaseModel):
        high: int = 5
        double: int = 0

        @model_validator(mode="after")
        def complete(self):
            return self.model_copy(update={"double": 2 * self.high})

    @dataclasses.dataclass
    class Timed:
        high: int = 5

        def __post_init__(self):
            self.deadline = self.high + time.perf_counter()

    nested = cluster.bind("n/", pydantic.create_model("Shop", window=(Window, ...))(window={}))
    timed = cluster.bind("t/", Timed())
    await cluster.store.update({"n/window/high": 9, "t/high": 5000})
    assert (18, True) == (nested.window.double, timed.deadline > time.perf_counter() + 4000)


async def test_an_initially_none_object_is_updated_field_by_field(cluster, tmp_path):
    """Once it exists, neither its factories nor the validators of its other fields run again."""

    class Sale(BaseModel, extra="forbid"):
        banner: FilePath
        percent: int = 0
        id: uuid.UUID = Field(default_factory=uuid.uuid4)

    (banner := tmp_path / "banner").touch()
    await cluster.store.put("s/sale", {"banner": str(banner), "removed": 1})
    settings = cluster.bind("s/", pydantic.create_model("Shop", sale=(Sale | None, None))())
    before = settings.sale
    banner.unlink()
    await cluster.store.put("s/sale/percent", 5)
    assert vars(before) | {"percent": 5} == vars(settings.sale)


def test_a_hook_that_only_reads_a_field_never_sees_its_default():
    """The hook might have side effects, such as creating a directory with that name."""
    seen = set()
    shop = dataclasses.make_dataclass(
        "Shop", [("directory", str, "default")], namespace={"__post_init__": lambda self: seen.add(self.directory)}
    )
    Cluster("a").bind("s/", shop("given"))
    assert {"given"} == seen


async def test_default_factories_do_not_run_again(cluster):
    """A random value that a hook draws before reading any field is kept too."""
    count = itertools.count().__next__

    @dataclasses.dataclass
    class Plain:
        x: int = 0
        number: int = dataclasses.field(init=False, default_factory=count)
        lock: object = dataclasses.field(init=False, default_factory=threading.Lock)

        def __post_init__(self):
            self.token = uuid.uuid4()
            self.label = f"{self.number}-{self.x}"

    @attrs.define
    class Attrs:
        x: int = 0
        number: int = attrs.field(init=False, factory=count)

    class Model(BaseModel):
        x: int = 0
        drawn: int = Field(default_factory=count)
        _number: int = pydantic.PrivateAttr(default_factory=count)

    plain, other, model = (cluster.bind("s/", kind()) for kind in (Plain, Attrs, Model))
    before = (plain.token, plain.lock)
    await cluster.store.put("s/x", 5)
    assert ("0-5", 1, 2, 3, 4) == (plain.label, other.number, model.drawn, model._number, count())
    assert before == (plain.token, plain.lock)


async def test_an_assignment_lasts_until_its_own_field_changes(cluster):
    """A put then overrides the assignment, even with the value that the field had before it."""
    settings = cluster.bind("s/", Base())
    settings.debug = True
    await cluster.store.put("s/port", 2)
    assert settings.debug
    await cluster.store.put("s/debug", False)
    assert not settings.debug


async def test_fields_that_share_an_alias_are_independent(cluster):
    """The same holds if one field's name is another field's alias."""

    class Shop(BaseModel, populate_by_name=True):
        cache: str = Field("old", validation_alias="URL")
        broker: str = Field("old", validation_alias="URL")
        first: str = Field("old", alias="second")
        second: str = "old"

    for name in Shop.model_fields:
        settings = cluster.bind(f"{name}/", Shop())
        await cluster.store.put(f"{name}/{name}", "new")
        assert dict.fromkeys(Shop.model_fields, "old") | {name: "new"} == vars(settings)


# -- values that cannot be recomputed ----------------------------------------------------------------------------------


@dataclasses.dataclass
class Staged:
    enabled: bool = True
    stage: dataclasses.InitVar[str] = "dev"

    def __post_init__(self, stage):
        self.database = f"db-{stage}" if self.enabled else None


@pydantic.dataclasses.dataclass(frozen=True)
class Pooled:
    workers: int = 1
    stage: dataclasses.InitVar[str] = "dev"

    def __post_init__(self, stage):
        if self.workers < 1:
            raise ValueError("workers must be positive")
        object.__setattr__(self, "pool", f"{stage}-{self.workers}")


@attrs.define
class Relative:
    unit: int = 1
    size: int = attrs.field(default=2, converter=attrs.Converter(lambda size, self: size * self.unit, takes_self=True))


@dataclasses.dataclass
class Salted:
    password: str = ""

    def __post_init__(self):
        self.digest = self.password + uuid.uuid4().hex
        self.headers = {"Digest": self.digest}
        self.length = len(self.password)


@dataclasses.dataclass
class Scaled:
    timeout: int = 1

    def __post_init__(self):
        self.timeout *= 1000
        self.double = 2 * self.timeout


class WithInit(Base):
    _next_port: int = 0

    def __init__(self, **values):
        super().__init__(**values)
        if self.port < 0:
            raise ValueError
        self._next_port = self.port + 1


@dataclasses.dataclass
class Unresolved:
    x: int = 0
    _client: Undefined = None  # noqa: F821


@pytest.mark.parametrize(
    ("make", "name", "value", "kept"),
    [
        (lambda: Staged(stage="prod"), "enabled", False, "database"),
        (lambda: Staged(enabled=False, stage="prod"), "enabled", True, "database"),
        (lambda: Pooled(stage="prod"), "workers", 5, "pool"),
        (Salted, "password", "other", "digest"),
        (Salted, "password", "other", "headers"),
        (WithInit, "port", 5, "_next_port"),
        (Relative, "unit", 5, "size"),
    ],
)
async def test_a_value_that_cannot_be_recomputed_is_kept_and_reported(
    cluster, caplog, make, name, value, kept, autojump_clock
):
    """The other fields are live, and there is only one warning."""
    settings = cluster.bind("s/", make())
    before = {each: getattr(settings, each) for each in (name, kept)}
    await cluster.store.put(f"s/{name}", value)
    assert (value, before[kept]) == (getattr(settings, name), getattr(settings, kept))
    await cluster.store.delete(f"s/{name}")
    assert before == {each: getattr(settings, each) for each in before}
    (finding,) = cluster.doctor()
    assert finding.startswith(f"s/: {type(settings).__name__} ")
    assert kept in finding
    assert 1 == caplog.text.count("only partly live") == caplog.text.count(finding)


async def test_a_partly_live_class_still_validates_and_derives_its_other_values(cluster, autojump_clock):
    salted = cluster.bind("a/", Salted())
    cluster.bind("b/", pydantic.create_model("Outer", inner=(Pooled, Pooled(stage="prod")))())
    await cluster.store.put("a/password", "four")
    assert 4 == salted.length
    with pytest.raises(SchemaError, match="must be positive"):
        await cluster.store.put("b/inner/workers", 0)
    assert "does not recompute pool" in cluster.doctor()[1]


async def test_an_in_place_conversion_is_repeated_only_for_a_stored_value(cluster, autojump_clock):
    settings = cluster.bind("s/", Scaled(timeout=2))
    await cluster.store.put("s/timeout", 5)
    assert (5000, 10000) == (settings.timeout, settings.double)
    await cluster.store.delete("s/timeout")
    assert (2000, 4000) == (settings.timeout, settings.double)
    assert "does not recompute double" in cluster.doctor()[0]


async def test_a_fully_live_class_is_bound_without_a_warning(cluster, autojump_clock):
    """An InitVar that only affects checks derives nothing, and an unresolved annotation only affects its own field."""

    @dataclasses.dataclass
    class Checked:
        x: int = 0
        strict: dataclasses.InitVar[bool] = True

        def __post_init__(self, strict):
            assert not strict or self.x >= 0

    bound = [cluster.bind("a/", Checked()), cluster.bind("b/", Unresolved())]
    await cluster.store.update({"a/x": 1, "b/x": 1})
    assert ([1, 1], []) == ([each.x for each in bound], cluster.doctor())
    for key, reason in {"a/x": "AssertionError", "b/_client": "cannot be resolved"}.items():
        with pytest.raises(SchemaError, match=reason):
            await cluster.store.put(key, -1)


def test_a_class_whose_hooks_require_an_init_var_is_rejected():
    """The argument is not kept, so the hooks could not validate any change."""

    @dataclasses.dataclass
    class Required:
        stage: dataclasses.InitVar[str]

        def __post_init__(self, stage):
            self.database = stage

    with pytest.raises(ConfigurationError, match="need the argument stage"):
        Cluster("a").bind("s/", Required("prod"))


def test_an_init_that_only_logs_a_field_is_accepted():
    """``debug`` is also the name of the logger's method."""

    class Shop(Base):
        def __init__(self):
            super().__init__()
            logging.getLogger("shop").debug("using %s", self.host)

    assert not Cluster("a").bind("s/", Shop()).debug


async def test_an_init_var_that_evidently_has_its_default_is_accepted(cluster):
    """Any other value would be visible in the object's attributes."""
    settings = cluster.bind("s/", Staged())
    for enabled, database in ((False, None), (True, "db-dev")):
        await cluster.store.put("s/enabled", enabled)
        assert database == settings.database


async def test_a_value_whose_input_is_lost_is_not_guessed(cluster):
    """The class has overwritten the input that it would combine with the changed field."""

    @dataclasses.dataclass
    class Prefixed:
        prefix: str = "a/"
        queue: str = "default"

        def __post_init__(self):
            self.queue = self.prefix + self.queue

    settings = cluster.bind("s/", Prefixed(queue="given"))
    with pytest.raises(SchemaError, match="set queue too"):
        await cluster.store.put("s/prefix", "b/")
    await cluster.store.update({"s/prefix": "b/", "s/queue": "mail"})
    assert "b/mail" == settings.queue


# -- values that have become invalid -----------------------------------------------------------------------------------


def exists(path):
    if not path.exists():
        raise ValueError("does not exist")
    return path


class ByType(BaseModel):
    path: FilePath
    x: int = Field(0, le=9)


class ByContextualValidator(BaseModel):
    x: int = Field(0, le=9)
    path: Annotated[Path, pydantic.AfterValidator(lambda path, info: exists(path))]


class ByModelValidator(BaseModel):
    path: Path
    x: int = Field(0, le=9)
    check = model_validator(mode="after")(lambda self: exists(self.path) and self)


@attrs.define
class ByAttrsValidator:
    path: Path = attrs.field(validator=lambda self, attribute, path: exists(path))
    x: int = attrs.field(default=0, validator=attrs.validators.le(9))


@pytest.mark.parametrize("kind", [ByType, ByContextualValidator, ByModelValidator, ByAttrsValidator])
@pytest.mark.parametrize("is_stored", [False, True], ids=["initial", "stored"])
async def test_a_value_that_has_become_invalid_does_not_block_other_fields(
    cluster, tmp_path, kind, is_stored, autojump_clock
):
    """It stays in effect, and the other fields are still validated."""
    paths = [tmp_path / "initial", tmp_path / "stored"]
    for path in paths:
        path.touch()
    settings = cluster.bind("s/", kind(path=paths[0]))
    if is_stored:
        await cluster.store.put("s/path", str(paths[1]))
    for path in paths:
        path.unlink()
    await cluster.store.put("s/x", 5)
    assert (5, paths[is_stored]) == (settings.x, settings.path)
    with pytest.raises(SchemaError, match=r"^s/x: .*9"):
        await cluster.store.put("s/x", 10)
    await cluster.store.delete("s/x")
    assert (0, []) == (settings.x, cluster.doctor())


# -- cached properties -------------------------------------------------------------------------------------------------


class late_cached_property:  # noqa: N801
    """Like Django's, it looks up ``__dict__`` only once it has the value."""

    def __init__(self, function):
        self.function = function

    def __get__(self, settings, owner=None):
        if settings is None:
            return self
        value = settings.__dict__[self.function.__name__] = self.function(settings)
        return value


@pytest.mark.parametrize(
    ("define", "cache"),
    [
        (dataclasses.dataclass, functools.cached_property),
        (dataclasses.dataclass, late_cached_property),
        (attrs.define, functools.cached_property),
    ],
)
async def test_a_value_computed_during_an_update_is_not_cached(cluster, define, cache):
    """A value computed at any other time is cached as usual."""
    started, updated, calls = threading.Event(), threading.Event(), []

    @define
    class Shop:
        host: str = "old"

        @cache
        def client(self):
            calls.append(host := self.host)
            started.set()
            updated.wait()
            return host

    settings = cluster.bind("s/", Shop())
    thread = threading.Thread(target=lambda: settings.client)
    thread.start()
    started.wait()
    await cluster.store.put("s/host", "new")
    updated.set()
    thread.join()
    assert (["new", "new"], ["old", "new"]) == ([settings.client, settings.client], calls)
    await cluster.store.put("s/host", "newer")
    assert "newer" == settings.client


async def test_an_update_does_not_break_an_iteration(cluster):
    """``repr`` iterates over the ``__dict__`` of a model, from which an update removes the cached values."""

    class Shop(Base):
        started = functools.cached_property(lambda self: time.time())

    settings = cluster.bind("s/", Shop())
    assert settings.started
    parts = iter(settings.__repr_args__())
    assert ("host", "a") == next(parts)
    await cluster.store.put("s/port", 2)
    assert [("port", 1), ("debug", False)] == list(parts)


# -- nested and generic classes ----------------------------------------------------------------------------------------


class Limits(TypedDict):
    rate: int


@pytest.mark.parametrize("define", [dataclasses.dataclass(frozen=True), pydantic.dataclasses.dataclass(frozen=True)])
async def test_a_dropped_field_leaves_the_rest_of_a_dict_in_effect(cluster, define, autojump_clock):
    """It is reported. A new write with an unknown field is refused, because that is usually a typo."""

    @define
    class Mail:
        host: str = "localhost"
        port: int = 25

    shop = dataclasses.make_dataclass(
        "Shop", [("mail", Mail, Mail()), ("relays", tuple[Mail, ...], ()), ("limits", Limits | None, None)]
    )
    old = {"host": "mx", "legacy": True}
    await cluster.store.update({"s/mail": old, "s/relays": [old], "s/limits": {"rate": "1", "legacy": 2}})
    settings = cluster.bind("s/", shop())
    await cluster.store.put("s/mail/port", 587)
    assert shop(Mail("mx", 587), (Mail("mx"),), {"rate": 1}) == settings
    assert ["s/mail", "s/relays", "s/limits"] == [problem.partition(":")[0] for problem in cluster.doctor()]
    with pytest.raises(SchemaError, match=r"^s/mail: mail.hots: there is no such field$"):
        await cluster.store.put("s/mail", {"hots": "x"})


@dataclasses.dataclass(frozen=True)
class Range(Generic[T]):  # noqa: UP046  # applications still use this syntax
    low: T
    steps: tuple[T, ...] = ()


@dataclasses.dataclass(frozen=True)
class Ports(Range[int]):
    pass


@dataclasses.dataclass
class Ranges:
    one: Range[float] = Range(0.0)
    optional: Range[int] | None = None
    many: tuple[Range[int], ...] = ()


async def test_generic_dataclasses_convert_to_their_type_arguments(cluster):
    """Without a type argument, a field has the type of its value at ``bind``."""
    ports, bare, ranges = cluster.bind("p/", Ports(1)), cluster.bind("b/", Range(1)), cluster.bind("r/", Ranges())
    await cluster.store.update({"p/low": "2", "p/steps": ["3"], "b/low": "4"})
    await cluster.store.update({"r/one/low": "1.5", "r/optional/low": "5", "r/many": [{"low": "6"}]})
    assert (Ports(2, (3,)), Range(4), Ranges(Range(1.5), Range(5), (Range(6),))) == (ports, bare, ranges)
    for key in ("p/low", "b/low", "r/optional/low"):
        with pytest.raises(SchemaError, match="expected int"):
            await cluster.store.put(key, "many")


# -- fields= -----------------------------------------------------------------------------------------------------------


class Mail(BaseModel):
    host: str = "localhost"
    port: int = 25


class Site(BaseModel):
    discount: int = 0
    database_url: str = "postgres://real"
    mail: Mail = Mail()
    relay: Mail = Mail()


async def test_only_the_named_fields_are_live(cluster, autojump_clock):
    """A write to another field is refused, and a value that is stored already is ignored and reported."""
    await cluster.store.put("s/database_url", "postgres://stored")
    settings = cluster.bind("s/", Site(), fields=["discount", "mail.port", "relay"])
    await cluster.store.update({"s/discount": 5, "s/mail/port": 1, "s/relay/host": "mx"})
    assert Site(discount=5, mail=Mail(port=1), relay=Mail(host="mx")) == settings
    for key, value in (("s/database_url", "x"), ("s/mail/host", "x"), ("s/mail", {"host": "x"})):
        with pytest.raises(SchemaError, match=f"^{key}: this field of Site is not live"):
            await cluster.store.put(key, value)
    assert ["s/database_url"] == [problem.partition(":")[0] for problem in cluster.doctor()]
    with override(settings, database_url="sqlite://"):
        assert "sqlite://" == settings.database_url
    await cluster.store.delete("s/database_url")
    assert ([], "postgres://real") == (cluster.doctor(), settings.database_url)


def test_the_fields_argument_must_list_existing_fields():
    """Problems with the fields that are left out do not matter."""
    cluster = Cluster("a")
    for fields, words in ((["discont"], "closest match is 'discount'"), ("discount", "must list"), ([], "must list")):
        with pytest.raises(ConfigurationError, match=words):
            cluster.bind("s/", Site(), fields=fields)
    cluster.bind("u/", Unresolved(), fields=["x"])
    settings = cluster.bind("w/", WithInit(), fields=["debug"])
    with pytest.raises(ConfigurationError, match="other fields"):
        cluster.bind("w/", settings, fields=["host"])
