"""Plain text fields whose names look like credentials are masked wherever people see them."""

import dataclasses
import datetime
import json
import re
from pathlib import Path
from typing import Annotated, Any, Literal

import attrs
import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field, SecretStr

from replikv import NOT_SECRET, Cluster, SchemaError
from replikv.control.operations import Operations
from replikv.live_settings.credentials import _CREDENTIAL, _STEM
from replikv.masking import HIDDEN


class Mail(BaseModel):
    host: str = "localhost"
    password: str = Field("hunter0-mail", alias="pw")


class Vault(BaseModel):
    stripe: str = "hunter0-stripe"


class Shop(BaseModel):
    SECRET_KEY: str = "hunter0-key"
    mail: Mail = Mail()
    credentials: Vault = Vault()
    databases: dict[str, Any] = {"default": {"HOST": "db", "PASSWORD": "hunter0-db"}}
    relays: list[Mail] = [Mail(host="a", pw="hunter0-a"), Mail(host="b", pw="hunter0-b")]
    account: str = '{"private_key": "hunter0-json", "project": "shop"}'
    headers: dict[str, str] = {}
    limit: int = 0

    def model_post_init(self, context):
        self.headers = {"X-Shop": f"Bearer {self.SECRET_KEY}"}
        if self.limit < 0:
            raise ValueError(f"invalid: {self.SECRET_KEY if self.limit == -1 else self.databases}")


@pytest.fixture
async def cluster(autojump_clock):
    async with Cluster("a") as cluster:
        yield cluster


@pytest.fixture
def peer(cluster):
    return Operations(cluster, None)


async def values(peer):
    return {row["name"]: row["value"] for row in await peer.settings()}


MASKED = [
    *[(name, str) for name in ("SECRET_KEY", "smtp_password", "DB_PASS", "apiKey", "apikey", "SENTRY_DSN", "salt")],
    *[(name, str) for name in ("github_token", "BASIC_AUTH", "webhook_signature", "STRIPE_API", "ssh_passphrase")],
    *[(name, str) for name in ("API_KEY_PROD", "SECRET_KEY_BASE", "API_KEY_BACKEND", "BASIC_AUTH_BACKEND")],
    *[(name, str) for name in ("auth_header", "primary_key", "resort_key", "secret_sort_key", "auth_backend_password")],
    ("token", bytes | None),
    ("api_keys", list[str]),
    ("api_keys", dict[str, int]),
    ("password", Any),
]
SHOWN = [
    *[(name, str) for name in ("author", "keywords", "tokenizer", "capital", "api_url", "AUTH_HOST", "passenger")],
    ("ACCESS_TOKEN_EXPIRE_MINUTES", int),
    ("require_password", bool | None),
    ("token_ttl", datetime.timedelta),
    ("key_file", Path),
    ("key_sizes", tuple[int, ...]),
    ("auth_mode", Literal["basic", "oidc"]),
]


@pytest.mark.parametrize(("name", "annotation"), MASKED + SHOWN, ids=str)
async def test_a_text_field_is_masked_if_its_name_suggests_a_credential(cluster, peer, name, annotation):
    cluster.bind("s/", dataclasses.make_dataclass("Shop", [(name, annotation, None)])())
    assert [(name, annotation) in MASKED] == [row["secret"] for row in await peer.settings()]


@pytest.mark.parametrize("name", ["sort_key", "cache_key_prefix", "SESSION_COOKIE_NAME", "auth_backend", "apiBase"])
async def test_a_harmless_name_is_shown_unless_its_value_may_contain_a_credential(cluster, peer, name):
    cluster.bind("s/", dataclasses.make_dataclass("Shop", [(name, Any, None), ("options", Any, None)])())
    shown = ["ldap", "https://example.com/v1", ["name", "age"]]
    masked = ["https://hunter@example.com", "/v1?code=hunter", "/bot/" + "a1" * 16, {"pw": "hunter"}]
    for value in shown + masked:
        await cluster.store.update({f"s/{name}": value, "s/options": {name: value}})
        expected = value if value in shown else HIDDEN
        assert {name: expected, "options": {name: expected}} == await values(peer)


@pytest.mark.parametrize(
    ("base", "decorate"),
    [
        *[(object, decorate) for decorate in (dataclasses.dataclass, attrs.define, pydantic.dataclasses.dataclass)],
        *[(base, lambda kind: kind) for base in (BaseModel, msgspec.Struct)],
    ],
)
async def test_a_field_that_is_marked_not_secret_is_shown(cluster, peer, base, decorate):
    @decorate
    class Messaging(base):
        key: Annotated[str, NOT_SECRET] = "a"
        token: Annotated[str, NOT_SECRET] | None = "b"
        columns: Annotated[list[dict[str, str]] | None, NOT_SECRET] = None
        key_2: str = "hunter"

    cluster.bind("s/", Messaging())
    await cluster.store.update({"s/key": "c", "s/columns": [{"key": "d"}]})
    assert {"key": "c", "token": "b", "columns": [{"key": "d"}], "key_2": HIDDEN} == await values(peer)
    assert "c" == (await peer.get("s/key", masked=True))["value"]


async def test_not_secret_covers_nested_fields_but_not_secrets_or_passwords_in_urls(cluster, peer):
    class Section(BaseModel):
        key: str = "a"
        dsn: str = "db://ann:hunter@db"
        declared: Annotated[SecretStr, NOT_SECRET] = SecretStr("hunter")

    cluster.bind("s/", pydantic.create_model("Shop", keys=(Annotated[Section, NOT_SECRET], Section()))())
    assert {"keys/key": "a", "keys/dsn": f"db://ann:{HIDDEN}@db", "keys/declared": HIDDEN} == await values(peer)


async def test_credentials_are_masked_in_everything_that_is_displayed(cluster, peer, autojump_clock):
    """Only the calls behind ``replikv get`` return them."""
    await cluster.store.update({"s/OLD_TOKEN": "hunter1", "s/credentials/stripe": ["hunter1-rejected"]})
    cluster.bind("s/", Shop())
    for number in "23":
        await cluster.store.update(
            {
                "s/SECRET_KEY": f"hunter{number}-key",
                "s/mail": {"host": "mx", "pw": f"hunter{number}-mail"},
                "s/mail/password": int(f"471147{number}"),
                "s/databases": json.dumps({"default": {"HOST": "db", "PASSWORD": f"hunter{number}-db"}}),
            }
        )
    keys = [*cluster.store, *cluster.store.keys("_replikv/")]
    answers = [await peer.settings(), await peer.search(), await peer.changes(), await peer.doctor()]
    answers += [await peer.setting_history(row["key"]) for row in await peer.settings()]
    answers += [[await peer.get(key, masked=True), await peer.history(key)] for key in keys]
    answers += [await peer.bindings(), await peer.undo_settings(["s/SECRET_KEY", "s/databases"])]
    assert "hunter" not in json.dumps(answers)
    assert "471147" not in json.dumps(answers)
    shown = await values(peer)
    assert ("mx", {"default": {"HOST": "db", "PASSWORD": HIDDEN}}) == (shown["mail/host"], shown["databases"])
    assert {"private_key": HIDDEN, "project": "shop"} == json.loads(shown["account"])
    assert "hunter3-key" == (await peer.get("s/SECRET_KEY"))["value"]


async def test_an_undo_can_reset_a_credential_but_not_bring_one_back(cluster, peer):
    settings = cluster.bind("s/", Shop())
    await peer.change_settings({"s/SECRET_KEY": {"text": "first"}})
    await peer.undo_settings(["s/SECRET_KEY"])
    assert "hunter0-key" == settings.SECRET_KEY
    for text in ("second", "third"):
        await peer.change_settings({"s/SECRET_KEY": {"text": text}})
    assert "credentials are not recorded" in (await peer.undo_settings(["s/SECRET_KEY"]))["errors"]["s/SECRET_KEY"]
    assert "third" == settings.SECRET_KEY


@pytest.mark.parametrize(
    "changes",
    [
        {"s/limit": -1},
        {"s/limit": -2},
        {"s/limit": -1, "s/SECRET_KEY": "hunter1"},
        {"s/databases": {"default": {"PASSWORD": "hunter1"}}, "s/limit": -2},
        {"s/SECRET_KEY": {"hunter1": 1}},
        {"s/mail": {"password": "hunter1", "prot": 25}},
    ],
)
async def test_errors_and_logs_do_not_quote_credentials(cluster, caplog, changes, autojump_clock):
    await cluster.store.update(changes)
    cluster.bind("s/", Shop())
    with pytest.raises(SchemaError) as caught:
        await cluster.store.update(changes)
    assert cluster.doctor()
    assert "hunter" not in repr([caught.value, caught.value.value, caplog.text, cluster.doctor()])


async def test_replaced_credentials_are_still_redacted(cluster):
    """A job or a callback may fail while it is using an old one."""
    cluster.bind("s/", Shop())
    for number in "12":
        await cluster.store.put("s/databases", {"default": {"PASSWORD": f"hunter{number}-db"}})
    assert f"db {HIDDEN} {HIDDEN} {HIDDEN}" == cluster.job_host.redact("db hunter0-db hunter1-db hunter2-db")


async def test_asterisks_in_an_edited_value_keep_the_credential(cluster, peer):
    settings = cluster.bind("s/", Shop())
    shown = await values(peer)
    shown["databases"]["default"]["HOST"] = "other"
    await peer.change_settings(
        {"s/databases": {"value": shown["databases"]}, "s/relays": {"value": shown["relays"][1:]}}
    )
    assert {"default": {"HOST": "other", "PASSWORD": "hunter0-db"}} == settings.databases
    assert "hunter0-b" == cluster.store["s/relays"][0]["password"]


async def test_a_listing_examines_the_secrets_only_once(cluster, peer):
    """Its cost therefore does not grow with the number of changes."""
    calls = []

    class Counted(SecretStr):
        def get_secret_value(self):
            calls.append(self)
            return super().get_secret_value()

    texts = {f"text_{number}": (str, "") for number in range(10)}
    validators = {"lower": pydantic.model_validator(mode="before")(lambda data: data)}
    server = pydantic.create_model(
        "Server", __validators__=validators, limit=(int, 0), login=(Any, Counted("x")), **texts
    )
    cluster.bind("s/", pydantic.create_model("Shop", server=(server, server()))())
    counts = []
    for number in range(1, 6):
        await cluster.store.put("s/server/limit", number)
        calls.clear()
        await peer.settings()
        counts.append(len(calls))
    assert 0 < counts[0] == counts[-1] < len(texts)


def test_the_prefilter_matches_every_credential_name():
    """The names are built from the pattern itself, so a word that is added to it is covered too."""
    words = re.findall("[a-z]+", _CREDENTIAL.pattern)
    parts = {"", *words, *(word[:-1] for word in words)}
    names = {first + gap + second for first in parts for gap in ("", "_") for second in parts}
    credentials = set(filter(_CREDENTIAL.search, names))
    assert {"key", "passphrase", "api"} <= credentials
    assert set() == {name for name in credentials if not _STEM.search(name)}
