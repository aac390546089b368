"""A setting accepts values of its own type. ``multiprocess/test_setting_types.py`` has the property test."""

import asyncio
import collections
import dataclasses
import enum
import re
import traceback
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Any, Literal
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest
import trio
from pydantic import BaseModel, Field, SecretStr

from replikv import (
    ABSENT,
    KEEP,
    Cluster,
    ClusterClosedError,
    Compare,
    Delete,
    EncodingError,
    Put,
    SchemaError,
    Txn,
    ValueTooLargeError,
    aio,
    blocking,
)

HOUR = timedelta(hours=1)
Role = enum.Enum("Role", {"USER": "user", "ADMIN": "admin"})


class Mail(BaseModel):
    host: str = Field("localhost", alias="server")
    password: SecretStr = SecretStr("old")


class Live(BaseModel):
    role: Role = Role.USER
    shortest: timedelta = HOUR
    longest: timedelta = 2 * HOUR
    mail: Mail = Mail()
    api_key: str = ""
    anything: Any = None

    @pydantic.model_validator(mode="after")
    def check(self):
        assert self.shortest <= self.longest
        return self


@pytest.fixture
async def cluster(autojump_clock):
    async with Cluster("a") as cluster:
        yield cluster


@pytest.fixture
def live(cluster):
    return cluster.bind("s/", Live())


@pytest.fixture
def store(cluster, live):
    return cluster.store.scoped("s/")


WRITES = {
    "put": lambda store, key, value: store.put(key, value),
    "ttl": lambda store, key, value: store.put(key, value, ttl_s=60),
    "setdefault": lambda store, key, value: store.setdefault(key, value),
    "replace": lambda store, key, value: store.replace(key, value, revision=0),
    "compare_and_set": lambda store, key, value: store.compare_and_set(key, ABSENT, value),
    "update": lambda store, key, value: store.update({key: value}),
    "txn": lambda store, key, value: store.txn([], [Txn([], [Put(key, value)])]),
    "transact": lambda store, key, value: store.transact(lambda tx: tx.put(key, value)),
}


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
async def test_every_kind_of_write_converts_and_checks_its_value(store, live, write):
    await write(store, "role", Role.ADMIN)
    assert (Role.ADMIN, "admin") == (live.role, store["role"])
    with pytest.raises(SchemaError, match="would read as a different value"):
        await write(store, "anything", Role.ADMIN)
    assert "anything" not in store


def test_every_kind_of_write_converts_on_threads_and_asyncio():
    with blocking.Cluster("a") as cluster:
        for name, write in WRITES.items():
            live = cluster.bind(f"{name}/", Live())
            write(cluster.store, f"{name}/role", Role.ADMIN)
            assert live.role is Role.ADMIN

    async def main():
        async with aio.Cluster("a") as cluster:
            for name, write in WRITES.items():
                live = cluster.bind(f"{name}/", Live())
                await write(cluster.store, f"{name}/role", Role.ADMIN)
                assert live.role is Role.ADMIN

    asyncio.run(main())


@pytest.mark.parametrize("dump", [dict, Live.model_dump])
async def test_a_form_is_validated_and_saved_as_a_whole(store, live, dump):
    form = Live(shortest=5 * HOUR, longest=6 * HOUR, mail=Mail(server="mx", password="new"))
    with pytest.raises(SchemaError):
        await store.put("shortest", form.shortest)
    await store.update(dump(form))
    assert dict(form) == dict(live)
    await store.update(dump(Live()), lease=KEEP)
    assert dict(Live()) == dict(live)


async def test_a_comparison_matches_any_spelling_of_the_value(store, live):
    await store.put("longest", "PT3H")
    assert "PT3H" == store["longest"]
    assert not await store.txn([Compare.value("longest", "!=", 3 * HOUR)], [])
    assert not await store.compare_and_set("longest", 4 * HOUR, 5 * HOUR)
    assert await store.compare_and_set("longest", live.longest, 5 * HOUR)
    assert await store.compare_and_set("longest", 5 * HOUR, 6 * HOUR, lease=KEEP)
    with pytest.raises(EncodingError):
        await store.txn([Compare.value("longest", "<", HOUR)], [])


@dataclasses.dataclass
class Login:
    word: str = dataclasses.field(repr=False)


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("api_key", SecretStr("hunter2")),
        ("anything", [SecretStr("hunter2")]),
        ("role", Login("hunter2")),
        ("mail", {"host": SecretStr("hunter2")}),
        ("mail", {"server": SecretStr("hunter2")}),
    ],
)
async def test_a_secret_is_unwrapped_only_for_a_secret_field(store, key, value):
    with pytest.raises(SchemaError, match="contains a secret") as caught:
        await store.put(key, value)
    assert "hunter2" not in repr(caught.value) + "".join(traceback.format_exception(caught.value))
    assert key not in store


async def test_the_placeholder_of_a_nested_secret_is_refused(store):
    with pytest.raises(SchemaError, match="placeholder"):
        await store.put("mail", Mail().model_dump(mode="json"))


async def test_a_nested_object_is_refused_if_a_deeper_key_would_override_it(store, live):
    await store.put("mail/host", "deeper")
    for value in Mail(server="mx"), Mail(server="mx").model_dump():
        with pytest.raises(SchemaError, match="s/mail/host would take precedence"):
            await store.put("mail", value)
    await store.put("mail", Mail(server="deeper"))
    await store.put("mail", {"password": SecretStr("new")})
    await store.txn([], [Put("mail", Mail(server="mx")), Delete("mail/host")])
    assert "mx" == live.mail.host


class Encoded(BaseModel):
    text: pydantic.Base64Str


class Cat(BaseModel, frozen=True):
    kind: Literal["cat"] = "cat"


class Dog(BaseModel, extra="allow"):
    kind: Literal["dog"] = "dog"


@pytest.mark.parametrize(
    ("kind", "first", "second"),
    [
        (int | timedelta, 1, HOUR),
        (timedelta, HOUR, timedelta.max),
        (Annotated[timedelta, pydantic.Strict()], HOUR, 2 * HOUR),
        (re.Pattern, "a", "b+"),
        (ZoneInfo, "UTC", "Europe/Berlin"),
        (pydantic.ByteSize, 1, "2 KiB"),
        (pydantic.PostgresDsn, "postgres://a/db", "postgres://user:word@b/db"),
        (pydantic.RootModel[list[Role]], [], ["admin"]),
        (collections.deque[Role], [], ["admin"]),
        (collections.OrderedDict[str, int], {}, {"b": 1, "a": 2}),
        (Encoded, {"text": ""}, {"text": "YWJjZA=="}),
        (Cat | Dog, Cat(), Dog()),
        (set[Cat], [], [Cat()]),
        (list[Dog], [], [Dog(name="Rex")]),
        (list[Mail], [], [Mail(server="mx")]),
    ],
)
async def test_pydantic_field_types_round_trip(cluster, kind, first, second):
    model = pydantic.create_model("Record", field=(kind, ...))
    live = cluster.bind("s/", model(field=first))
    await cluster.store.put("s/field", model(field=second).field)
    assert model(field=second) == live


async def test_tagged_and_renamed_structs_round_trip(cluster):
    get, post = (msgspec.defstruct(name, [("max_age", timedelta)], tag=True, rename="camel") for name in ("G", "P"))
    live = cluster.bind("s/", msgspec.defstruct("Routes", [("routes", list[get | post], [])])())
    await cluster.store.put("s/routes", [post(HOUR), get(HOUR)])
    assert [post(HOUR), get(HOUR)] == live.routes


async def test_a_converter_may_normalize_a_value_but_not_misread_it(cluster):
    @attrs.define
    class Converting:
        path: Path = attrs.field(default="a", converter=lambda path: Path(path).with_suffix(".log"))
        wait: timedelta = attrs.field(default=HOUR, converter=lambda n: n if type(n) is timedelta else n * HOUR)

    live = cluster.bind("s/", Converting())
    await cluster.store.put("s/path", Path("b"))
    with pytest.raises(SchemaError):
        await cluster.store.put("s/wait", 2 * HOUR)
    assert Converting("b.log") == live


async def test_unbound_keys_unknown_fields_and_unstorable_values_are_rejected(cluster, store):
    with pytest.raises(EncodingError, match="not plain data"):
        await cluster.store.put("unbound", HOUR)
    with pytest.raises(EncodingError, match="not plain data"):
        await store.put("anything", object())
    with pytest.raises(SchemaError, match="closest match is s/longest"):
        await store.put("longets", HOUR)
    cycle = collections.deque()
    cycle.append(cycle)
    for value in cycle, collections.deque([HOUR] * 2**21):
        with pytest.raises(ValueTooLargeError):
            await store.put("anything", value)


async def test_set_members_that_convert_alike_count_once_towards_the_size_limit(cluster):
    live = cluster.bind("t/", pydantic.create_model("Files", files=(frozenset[Path], frozenset()))())
    names = {letter * 300_000 for letter in "abc"}
    await cluster.store.put("t/files", {*names, *map(Path, names)})
    assert set(map(Path, names)) == live.files
    with pytest.raises(ValueTooLargeError):
        await cluster.store.put("t/files", {Path(letter * 300_000) for letter in "abcd"})


async def test_an_expired_value_returns_to_the_default(autojump_clock, store, live):
    await store.put("longest", 3 * HOUR, ttl_s=60)
    await store.put("longest", 4 * HOUR, ttl_s=5)
    await trio.sleep(10)
    assert 2 * HOUR == live.longest


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (str | Path, Path("a")),
        (Size := enum.Enum("Size", {"SMALL": (1, 2)}), Size.SMALL),
        (Pair := collections.namedtuple("Pair", "a b"), Pair(1, 2)),
        (re.Pattern, re.compile("a")),
        (re.RegexFlag, re.IGNORECASE | re.DOTALL),
    ],
)
async def test_a_value_without_a_stored_form_is_refused(cluster, kind, value):
    cluster.bind("s/", dataclasses.make_dataclass("Record", [("field", kind)])(value))
    with pytest.raises(SchemaError, match="as plain data"):
        await cluster.store.put("s/field", value)


async def test_writing_an_enum_to_a_closed_cluster_raises_cluster_closed_error():
    cluster = Cluster("a")
    cluster.bind("s/", Live())
    with pytest.raises(ClusterClosedError):
        await cluster.store.put("s/role", Role.ADMIN)
