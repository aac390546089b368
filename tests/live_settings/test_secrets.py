"""Which fields are secret, and that their values appear nowhere."""

import dataclasses
import json
from typing import Annotated, Any, Literal, NamedTuple, NewType, Optional, TypedDict

import pydantic
import pytest
from pydantic import BaseModel, Secret, SecretStr
from support.clusters import running

from replikv import Cluster, SchemaError
from replikv.control.operations import Operations
from replikv.masking import without_passwords

type Hidden[T] = Secret[T]
type Many[T] = list[T]
type Later = "list[Login]"
type Tree = "dict[str, Tree] | int"
Token = NewType("Token", SecretStr)


class Server(BaseModel):
    login: Login | None = None


class Login(BaseModel):
    password: SecretStr


@dataclasses.dataclass
class Box[T]:
    item: T


class Pair(NamedTuple):
    login: Login


class Broken(TypedDict):
    login: Undefined  # noqa: F821


class Tokens(TypedDict, extra_items=SecretStr):
    count: int


class MoreTokens(Tokens):
    pass


@dataclasses.dataclass
class Shadowed:
    Dsn: "Optional[Dsn]" = None  # noqa: UP037, UP045


SECRET = [
    Shadowed,
    Tokens,
    MoreTokens,
    frozendict[str, SecretStr],
    list[Server],
    Hidden[str],
    Many[SecretStr],
    Later,
    Token,
    Box[SecretStr],
    Box,
    Pair,
    Broken,
    list["Undefined"],  # noqa: F821
    *Box.__type_params__,
]
PUBLIC = [Many[int], Tree, Box[int], Literal["Login"], Annotated[str, "a note"], pydantic.JsonValue, Any]


@pytest.mark.parametrize("annotation", SECRET + PUBLIC, ids=str)
def test_a_type_is_secret_if_it_may_contain_a_secret(annotation):
    """A type that cannot be resolved is also treated as secret."""
    cluster = Cluster("a")
    cluster.bind("s/", dataclasses.make_dataclass("Shop", [("x", annotation, None)])())
    assert (annotation in SECRET) == cluster._runner.registrations.bindings.secrecy("s/x").hides()


def refuse_short(tokens):
    for name in tokens:
        if len(str(name)) < 10:
            raise ValueError(f"{name} is too short")
    return tokens


class Shop(BaseModel):
    quotas: dict[SecretStr, int] = {}
    users: Secret[Annotated[dict[str, int], pydantic.AfterValidator(refuse_short)]] | None = None
    login: Login | None = None
    extras: Any = (SecretStr("hunter0"),)
    database: str = "postgres://shop:hunter0@db/shop"


@pytest.mark.parametrize(
    ("key", "value"),
    [("s/quotas", {"hunter2": "x"}), ("s/users", {"hunter2": 1}), ("s/users", '{"hunter2hunter2": "x"}')],
)
async def test_the_keys_of_a_secret_dict_are_secret(autojump_clock, caplog, key, value):
    """They do not appear in the error, the log or ``doctor()``."""
    async with Cluster("a") as cluster:
        await cluster.store.put(key, value)
        cluster.bind("s/", Shop())
        with pytest.raises(SchemaError) as caught:
            await cluster.store.put(key, value)
        for text in (repr(caught.value), caplog.text, *cluster.doctor()):
            assert key in text
            assert "hunter" not in text


async def test_secrets_are_neither_listed_nor_recorded(autojump_clock):
    """The same goes for the password in a URL. An undo can remove a secret, but cannot bring one back."""
    async with Cluster("a") as cluster:
        peer = Operations(cluster, None)
        await cluster.store.put("s/quotas", {"hunter1": "rejected"})
        settings = cluster.bind("s/", Shop())
        for number in "23":
            values = {"s/login/password": f"hunter{number}", "s/database": f"redis://:hunter{number}@cache"}
            await cluster.store.update(values)
        assert "hunter" not in json.dumps([await peer.settings(), dict(cluster.store.scoped("_replikv/history/"))])
        assert values.keys() == (await peer.undo_settings(list(values)))["errors"].keys()
        assert "errors" in await peer.change_settings({"s/database": {"text": "redis://:**********@other"}})
        await cluster.store.put("s/extras", "hunter4")
        assert "revision" in await peer.undo_settings(["s/extras"])
        assert Shop().extras == settings.extras


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("postgres://shop:hunter/2@db/shop", "postgres://shop:**********@db/shop"),
        ("smtp://shop@example.com:hunter2@mx:587", "smtp://shop@example.com:**********@mx:587"),
        ("http://alerts:9093/ops@example.com", "http://alerts:9093/ops@example.com"),
    ],
)
def test_only_the_password_of_a_url_is_hidden(text, expected):
    """A port is not a password."""
    assert expected == without_passwords(text)


async def test_a_secret_stays_hidden_in_derived_fields_and_error_messages(autojump_clock):
    """An error may quote only part of it. A key that only another release knows also stays hidden."""

    class Deriving(BaseModel):
        token: SecretStr = SecretStr("1:hunter2hunter2")
        dsn: str = ""
        login: Login | None = None

        def model_post_init(self, context):
            int(self.token.get_secret_value().partition(":")[0])
            self.dsn = f"password={self.token.get_secret_value()}"

    async with Cluster("a") as cluster:
        await cluster.store.put("s/login/passphrase", "hunter3")
        cluster.bind("s/", Deriving())
        with pytest.raises(SchemaError) as caught:
            await cluster.store.put("s/token", "hunter4hunter4:1")
        peer = Operations(cluster, None)
        assert "hunter" not in json.dumps([str(caught.value), await peer.settings(), await peer.search()])


async def test_a_field_that_has_become_secret_hides_its_old_records(autojump_clock, tmp_path):
    """An earlier release of the application recorded the value in plain text."""
    async with running("a", disks=tmp_path) as peers:
        peers["a"].bind("s/", pydantic.create_model("Old", token=(str, ""))())
        await peers["a"].store.put("s/token", "hunter2")
        await peers.shutdown("a")
        cluster = await peers.restart("a")
        cluster.bind("s/", pydantic.create_model("New", token=(SecretStr, ""))())
        peer = Operations(cluster, None)
        answers = [await peer.setting_history("s/token"), await peer.settings(), await peer.search("history")]
        assert all("s/token" in text and "hunter" not in text for text in map(json.dumps, answers))
