"""Which parts of secrets and credentials are masked in error texts, and that listings hide all of them."""

import collections
import dataclasses
import json
import types
import urllib.parse
from collections.abc import Mapping
from typing import Any

import pytest
import trio
from pydantic import BaseModel, Secret, SecretStr
from structlog.testing import capture_logs

from replikv import Cluster, SchemaError
from replikv.control.operations import Operations
from replikv.masking import HIDDEN, error_text, holds_secret
from replikv.recipes import Schedule
from replikv.testing import override

KEY = "Zq81xLw0Zq81xLw0"
DSN = "postgresql://reporting_user:Zq81xLw0@db.internal.example:5432/app"
WEBHOOK = f"https://hooks.chat.example/services/T0/{KEY}"
UUID = "0b9e6c1e-7a41-4f0e-9d55-1c2b3a4d5e6f"
ORDER = '{"site":"https://shop.example","email":"ann@shop.example"}'


@dataclasses.dataclass
class Tenant:
    keys: dict[str, SecretStr] = dataclasses.field(default_factory=dict)
    pins: dict[str, int] = dataclasses.field(default_factory=dict, repr=False)


def bind(cluster, name, value, annotation=Any, **options):
    field = dataclasses.field(default_factory=lambda: value, **options)
    cluster.bind("s/", dataclasses.make_dataclass("Shop", [(name, annotation, field)])())


def masked(text, *args, **options):
    cluster = Cluster("a")
    bind(cluster, *args, **options)
    return cluster.job_host.redact(text)


HARMLESS = {
    "version": ("S3_SIGNATURE", "v4", "no IPv4 address"),
    "wildcard": ("api_origins", ["*"], "SELECT * failed"),
    "wildcard_in_json": ("api_origins", '["*"]', "SELECT * failed"),
    "api_path": ("API_V1_STR", "/api/v1", "503 for https://rates.example/api/v1/latest"),
    "strategy": ("SMTP_AUTH_STRATEGY", "STARTTLS", "STARTTLS is not supported"),
    "locations": ("tokenLocations", ["headers", "cookies"], "too many headers"),
    "other_host": ("TOKEN_URL", "https://api.partner.example/oauth/token", "https://api.rates.example/latest"),
    "other_path": ("TOKEN_URL", "https://api.partner.example/oauth/token", "https://api.partner.example/orders"),
    "host_alone": ("PARTNER_API", "https://api.partner.example:8443/", "https://api.partner.example:8443/orders"),
    "dsn": ("DB_DSN", DSN, "/app/main.py: reporting_user cannot reach postgresql://db.internal.example:5432"),
    "declared_scheme": ("database", SecretStr(DSN), "cannot reach postgresql://replica/reports"),
    "declared_https": ("hook", SecretStr("https://api.partner.example/x"), "https://api.rates.example/latest"),
    "dict_key": ("api_keys", {"openai": SecretStr(KEY), UUID: SecretStr(KEY)}, f"openai rejected {UUID}"),
    "credential_dict_key": ("api_keys", {"openai": KEY, "eu-west-1": KEY}, "openai is down in eu-west-1"),
    "nested_dict_key": ("tenants", [Tenant(keys={"openai": SecretStr(KEY)})], "openai is down"),
    "asterisks": ("api_keys", {"openai": SecretStr(KEY)}, "*" * 20),
    "at_sign_in_path": ("HOOK_SECRET", f"https://hooks.example/{KEY}@{KEY}", "cannot resolve hooks.example"),
    "api_root": ("API_ROOT", "/api/v1", "GET /api/v1/orders"),
    "api_base": ("PARTNER_API", "https://api.partner.example/v1", "503 for https://api.partner.example/v1/chat"),
    "model_key": ("api_keys", {"gpt-4o": KEY}, "gpt-4o is overloaded"),
    "json": ("discount", 0, f"422: {ORDER}"),
}


@pytest.mark.parametrize("case", HARMLESS)
async def test_an_error_that_quotes_no_secret_is_logged_unchanged(case, autojump_clock):
    name, value, message = HARMLESS[case]
    error = ConnectionError(message)
    async with Cluster("a") as cluster:
        bind(cluster, name, value)

        @Schedule(cluster).every(days=1)
        async def work():
            raise error

        with capture_logs() as logs:
            await trio.sleep(0.5)
        assert message == cluster.job_host.redact(message)
    assert [(error, None)] == [(line["exc_info"], line.get("reason")) for line in logs if "exc_info" in line]


@pytest.mark.parametrize(
    ("name", "value", "text", "expected"),
    [
        ("pin", SecretStr("1"), "127.0.0.1 refused", "127.0.0.# refused"),
        ("DB_PASSWORD", SecretStr("postgres"), "unknown host postgres", "unknown host #"),
        ("SECRET_KEY", "test", "latest", "la#"),
        ("AUTH_STRATEGY", SecretStr("TLS"), "TLS failed", "# failed"),
        ("AUTH_STRATEGY", KEY, f"bad {KEY}", "bad #"),
        ("AUTH_STRATEGY", "ann:letmein", "bad ann:letmein", "bad #"),
        ("AUTH_STRATEGY", {"basic": "letmein"}, "bad letmein", "bad #"),
        ("model", {"api_key": "letmein"}, "bad letmein", "bad #"),
        *[(name, "letmein", "bad letmein", "bad #") for name in ("SECRET_KEY_BASE", "API_KEY_V2", "auth_header")],
        ("WEBHOOK_SECRET", WEBHOOK, WEBHOOK, "https://hooks.chat.example#"),
        ("WEBHOOK_SECRET", WEBHOOK, f"url: /services/T0/{KEY}", "url: #"),
        ("WEBHOOK_SECRET", WEBHOOK, urllib.parse.quote_plus(WEBHOOK), "https%3A%2F%2Fhooks.chat.example#"),
        ("ALERT_KEY", "https://push.example/k8Zq/", "https://push.example/k8Zq", "https://push.#"),
        ("MAPS_API", "https://maps.example?code=letmein", "/?code=letmein", "/#"),
        ("SENTRY_DSN", f"https://{KEY}@sentry.example", f"bad key {KEY}", "bad key #"),
        ("GIT_AUTH", f"https://{KEY}:x@git.example", f"https://{KEY}:x@git.example", "https://#:#@git.example"),
        ("DB_DSN", DSN, "bad password Zq81xLw0", "bad password #"),
        ("DB_DSN", "sqlserver://db;password=letmein", "sqlserver://db;password=letmein", "sqlserver://db#"),
        ("database", SecretStr(DSN), f"{DSN} Zq81xLw0", "postgresql://# #"),
        ("hook", SecretStr("https://k8zq.hooks.example/x"), "no host k8zq.hooks.example", "no host #"),
        *[(name, "letmein", "bad letmein", "bad #") for name in ("PASSWORD_API_V2", "TOKEN_API_V2", "SMS_API")],
        ("TOKEN_EU_REGION", "let$me!in", "bad let$me!in", "bad #"),
        ("GIT_DSN", "https://Xt64HL/glhs@git.example", "https://Xt64HL/glhs@git.example", "https://#git.example"),
        ("NOTIFY_DSN", f"pbul://o.{KEY}", f"pbul://o.{KEY}", "pbul://o.#"),
        ("DB_DSN", "pg://app:86753/Zq@db", "pg://app:86753/Zq@db", "pg://app:#@db"),
        ("discount", 0, 'pg://"app":letmein@db', 'pg://"app":#@db'),
        ("api_keys", {KEY: "ann"}, f"bad {KEY}", "bad #"),
        ("api_keys", {"qwhz-kfnr-ptld": "ann"}, "bad qwhz-kfnr-ptld", "bad #"),
        ("clients", {"xQ3-vT9_kLm2-pRz7_wBn4": SecretStr(KEY)}, "bad xQ3-vT9_kLm2-pRz7_wBn4", "bad #"),
        ("clients", {f"sk_{KEY}": SecretStr("letmein")}, f"bad sk_{KEY}", "bad #"),
        ("quotas", {SecretStr("letmein"): 1}, "bad letmein", "bad #"),
        ("quotas", Secret[dict]({"letmein": 1}), "bad letmein", "bad #"),
        ("tenants", [Tenant(pins={"letmein": 1})], "bad letmein", "bad #"),
    ],
)
def test_secrets_and_real_credentials_are_masked(name, value, text, expected):
    assert expected.replace("#", HIDDEN) == masked(text, name, value)


@pytest.mark.parametrize("options", [{"repr": False}, {"annotation": "Undefined"}], ids=str)
def test_the_keys_of_a_field_that_is_secret_as_a_whole_are_masked(options):
    assert f"bad {HIDDEN}" == masked("bad letmein", "quotas", {"letmein": 1}, **options)


def test_a_password_is_masked_in_json_after_a_url_without_one():
    text = '{"site":"https://shop.example","db":"pg://ann:%s@db"}'
    assert text % HIDDEN == error_text(text % "letmein")


async def test_the_same_parts_of_a_replaced_credential_are_masked(autojump_clock):
    async with Cluster("a") as cluster:
        bind(cluster, "WEBHOOK_SECRET", "")
        for value in WEBHOOK, "v4", "":
            await cluster.store.put("s/WEBHOOK_SECRET", value)
        assert f"IPv4 https://hooks.chat.example{HIDDEN}" == cluster.job_host.redact(f"IPv4 {WEBHOOK}")


async def test_a_listing_hides_what_is_not_masked_in_errors(autojump_clock):
    class Shop(BaseModel):
        API_V1_STR: str = "/api/v1"
        password: str = "xyz"
        PARTNER_API: str = "https://api.partner.example"
        api_keys: dict[str, SecretStr] = {"openai": SecretStr(KEY)}
        summary: str = ""

        def model_post_init(self, context):
            self.summary = " ".join([self.API_V1_STR, self.password, self.PARTNER_API, *self.api_keys])

    async with Cluster("a") as cluster:
        cluster.bind("s/", Shop())
        listing = json.dumps(await Operations(cluster, None).settings())
    assert [] == [text for text in ("/api/v1", "xyz", "api.partner", "openai") if text in listing]


MAPPINGS = [dict, frozendict, types.MappingProxyType, collections.OrderedDict, collections.ChainMap]


@pytest.mark.parametrize("annotation", [Any, Mapping[str, SecretStr]], ids=str)
@pytest.mark.parametrize("kind", [*MAPPINGS, lambda entries: collections.deque(entries.values())])
def test_a_secret_is_masked_in_any_container(kind, annotation):
    value = kind({"eu": SecretStr("swordfish")})
    assert f"{HIDDEN} in eu" == masked("swordfish in eu", "regions", value, annotation)
    assert f"{HIDDEN} in eu" == masked("swordfish in eu", "regions", [kind({"a": value})], annotation)


@pytest.mark.parametrize("kind", MAPPINGS)
def test_credentials_and_hidden_fields_are_masked_in_any_mapping(kind):
    text, expected = "swordfish for ann", f"{HIDDEN} for ann"
    assert expected == masked(text, "mail", kind({"user": "ann", "password": "swordfish"}))
    assert expected == masked(text, "pins", kind({"door": "swordfish"}), repr=False)
    assert expected == masked(text, "pins", Secret[Any](kind({"door": "swordfish"})))


@pytest.mark.not_in_wine("needs the built-in frozendict")
async def test_a_secret_that_is_written_to_a_frozendict_is_not_logged_or_listed(autojump_clock):
    class Shop(BaseModel):
        regions: frozendict[str, SecretStr] = frozendict()

    async with Cluster("a") as cluster:
        shop = cluster.bind("s/", Shop())
        await cluster.store.put("s/regions", frozendict(eu="swordfish"))
        with capture_logs() as logs:

            @Schedule(cluster).every(seconds=1)
            async def charge():
                raise OSError(f"{shop.regions['eu'].get_secret_value()} was rejected")

            await trio.sleep(3)
        shown = repr([logs, list(cluster.store.items("_replikv/")), await Operations(cluster, None).settings()])
    assert f"{HIDDEN} was rejected" in shown
    assert "swordfish" not in shown


def test_a_rejected_override_does_not_show_a_credential_in_a_frozendict():
    shop = dataclasses.make_dataclass("Shop", [("mail", frozendict[str, int], frozendict())])()
    with pytest.raises(SchemaError) as caught, override(shop, mail=frozendict(password="swordfish")):
        pass
    assert "swordfish" not in repr([caught.value, caught.value.value])


def test_a_credential_in_a_deque_is_masked():
    assert HIDDEN == masked("swordfish", "servers", collections.deque([{"password": "swordfish"}]))


def test_a_secret_is_found_in_a_value_that_contains_itself():
    value = collections.OrderedDict()
    value["self"] = value
    assert not holds_secret(value)
    value["token"] = SecretStr("swordfish")
    assert holds_secret(value)
