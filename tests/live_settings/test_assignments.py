"""``doctor()`` reports a live field that the application has assigned to."""

import copy
import dataclasses
import math
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import attrs
import msgspec
import pytest
from pydantic import BaseModel, Field, SecretStr, field_validator, model_validator

from replikv import Cluster, blocking
from replikv.cli import main
from replikv.testing import override


@pytest.fixture
async def cluster(autojump_clock):
    async with Cluster("a") as cluster:
        yield cluster


def reported(cluster):
    return [finding.partition(":")[0] for finding in cluster.doctor() if "was assigned" in finding]


class Mail(BaseModel):
    host: str = "localhost"
    port: int = 25


class Shop(BaseModel):
    maintenance: bool = False
    level: str = "INFO"
    ratio: float = math.nan
    limits: dict[str, list[float]] = Field(default_factory=dict)
    mail: Mail = Mail()
    fallback: Mail | None = None
    password: SecretStr = SecretStr("")
    api_token: str = ""
    pin: int = Field(0, repr=False)

    @field_validator("level")
    @classmethod
    def upper(cls, level):
        return level.upper()


class CheckedShop(Shop):
    @model_validator(mode="after")
    def check(self):
        assert all([self.level, self.mail.port, self.fallback or True])
        return self


@dataclasses.dataclass
class Plain:
    maintenance: bool = False


@attrs.define
class Attrs:
    maintenance: bool = False


class Struct(msgspec.Struct):
    maintenance: bool = False


@pytest.mark.parametrize("kind", [Shop, Plain, Attrs, Struct])
async def test_an_assignment_is_reported_until_the_value_is_put_in_the_map(cluster, kind, caplog):
    settings, other = cluster.bind("s/", kind()), cluster.bind("s/", kind())
    settings.maintenance = True
    (finding,) = cluster.doctor()
    assert f"{kind.__name__}.maintenance was assigned in process {os.getpid()}" in finding
    assert "cluster.store.put('s/maintenance', True)" in finding
    assert "maintenance" not in caplog.text
    await cluster.store.put("s/maintenance", True)
    assert (True, True, []) == (settings.maintenance, other.maintenance, cluster.doctor())


async def test_putting_the_unchanged_value_does_not_undo_an_assignment(cluster):
    settings = cluster.bind("s/", Shop())
    await cluster.store.put("s/level", "ERROR")
    settings.level = "DEBUG"
    await cluster.store.update({"s/level": "ERROR", "s/maintenance": True})
    assert ("DEBUG", ["s/level"]) == (settings.level, reported(cluster))
    await cluster.store.put("s/level", "warning")
    assert ("WARNING", []) == (settings.level, reported(cluster))


@pytest.mark.parametrize("kind", [Shop, CheckedShop])
@pytest.mark.parametrize("name", ["mail", "fallback"])
@pytest.mark.parametrize("assigned_at", range(7))
async def test_a_nested_field_is_reported_exactly_while_it_differs(cluster, kind, name, assigned_at):
    settings, untouched = cluster.bind("s/", kind()), cluster.bind("s/", kind())
    host, port = f"s/{name}/host", f"s/{name}/port"
    writes = [("s/level", "a"), (port, 1), ("s/level", "b"), (port, 2), (host, "mx"), (host, None), (port, None)]
    for step, (key, value) in enumerate(writes):
        if step == assigned_at and getattr(settings, name):
            getattr(settings, name).host = "assigned"
            assert [host] == reported(cluster)
        await (cluster.store.put(key, value) if value else cluster.store.delete(key))
        differs = getattr(settings, name) != getattr(untouched, name)
        assert ([host] if differs else []) == reported(cluster)


async def test_a_replaced_nested_object_is_reported_by_the_fields_that_differ(cluster):
    settings = cluster.bind("s/", Shop())
    settings.mail, settings.fallback = Mail(port=587), Mail()
    assert ["s/mail/port", "s/fallback"] == reported(cluster)
    await cluster.store.update({"s/mail/port": 587, "s/fallback": {}})
    assert [] == cluster.doctor()


async def test_a_restored_or_equal_value_is_not_reported(cluster):
    settings = cluster.bind("s/", Shop())
    await cluster.store.update({"s/level": "debug", "s/limits": {"a": [math.nan], "b": []}})
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(settings, "maintenance", True)
        patch.setattr(settings.mail, "port", 1)
        assert {"s/maintenance", "s/mail/port"} == set(reported(cluster))
    settings.ratio, settings.limits = float("nan"), {"b": [], "a": [float("nan")]}
    settings.mail, settings.password = Mail(), SecretStr("")
    assert [] == cluster.doctor()


async def test_an_override_is_not_reported(cluster):
    settings = cluster.bind("s/", Shop())
    with override(settings, maintenance=True), override(settings.mail, port=1):
        await cluster.store.put("s/mail/host", "mx")
        assert [] == cluster.doctor()
    assert [] == cluster.doctor()


async def test_a_field_that_no_put_can_set_is_not_reported(cluster):
    @dataclasses.dataclass
    class Upstream:
        host: str = "localhost"
        url: str = ""
        local: int = 0

        def __post_init__(self):
            self.url = f"https://{self.host}/"

    settings = cluster.bind("s/", Upstream(), fields=["host", "url"])
    settings.url, settings.local = "other", 1
    assert [] == cluster.doctor()


async def test_a_nested_field_that_a_hook_sets_is_not_reported(cluster):
    class Derived(Shop):
        @model_validator(mode="after")
        def derive(self):
            self.mail.port = 1 if self.maintenance else 2
            return self

    cluster.bind("s/", Derived())
    for key, value in [("s/maintenance", True), ("s/mail/host", "mx"), ("s/maintenance", False)]:
        await cluster.store.put(key, value)
        assert [] == cluster.doctor()


async def test_a_nested_object_may_have_its_own_binding(cluster):
    cluster.bind("mail/", cluster.bind("s/", Shop()).mail)
    await cluster.store.put("mail/port", 1)
    assert [] == cluster.doctor()


async def test_credentials_are_not_shown(cluster):
    settings = cluster.bind("s/", Shop())
    settings.password, settings.api_token, settings.pin = SecretStr("horse"), "horse", 987654321
    settings.mail.host = "smtp://ann:horse@localhost"
    assert 4 == len(reported(cluster))
    assert not any(secret in str(cluster.doctor()) for secret in ("horse", "987654321"))


async def test_only_the_start_of_a_large_value_is_compared(cluster):
    settings = cluster.bind("s/", Shop(limits={"a": [0.0] * 2000}))
    settings.limits = copy.deepcopy(settings.limits)
    settings.limits["a"][-1] = 1.0
    assert [] == reported(cluster)
    settings.limits["a"].append(1.0)
    assert ["s/limits"] == reported(cluster)


def test_an_update_during_the_check_is_not_reported():
    checked, updated = threading.Event(), threading.Event()

    class Pausing(str):
        __slots__ = ()

        def __del__(self):  # runs when an update has changed the object, but has not finished
            updated.set()
            checked.wait(60)

    with blocking.Cluster("a") as cluster, ThreadPoolExecutor(1) as pool:
        settings = cluster.bind("s/", Shop())
        settings.level = Pausing("INFO")
        put = pool.submit(cluster.store.put, "s/level", "debug")
        assert updated.wait(60)
        found = cluster._lifecycle.registrations.notices()  # doctor() would first wait for the paused peer
        checked.set()
        put.result()
        assert [] == found


@pytest.mark.posix("uses control sockets")
def test_the_cli_doctor_reports_assignments_in_worker_processes(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("REPLIKV_DATA_DIR", str(tmp_path))
    first, second = (blocking.Cluster.from_env() for _ in range(2))
    with first, second:
        first.bind("first/", Plain()).maintenance = True
        second.bind("second/", Plain()).maintenance = True
        for path, key in [
            (tmp_path, "first/"),
            (tmp_path, "second/"),
            (tmp_path / "workers/2/control.sock", "second/"),
        ]:
            assert 0 == main(["doctor", "--data-dir", str(path)])
            assert f"{key}maintenance" in capsys.readouterr().out
