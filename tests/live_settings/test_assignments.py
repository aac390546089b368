"""``doctor()`` reports a live field that the application has assigned to, and a write undoes the assignment."""

import copy
import dataclasses
import math
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import attrs
import msgspec
import pytest
import trio
from pydantic import BaseModel, Field, SecretStr, field_validator, model_validator
from support.clusters import id_of, peer_of, running
from support.polling import until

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


@pytest.mark.parametrize("kind", [Shop, Plain, Attrs, Struct])
@pytest.mark.parametrize("is_nested", [False, True])
async def test_a_write_undoes_an_assignment_even_if_the_stored_value_is_unchanged(cluster, kind, is_nested):
    root = dataclasses.make_dataclass("Root", [("inner", kind)])(kind()) if is_nested else kind()
    key = "s/inner/maintenance" if is_nested else "s/maintenance"
    cluster.bind("s/", root)
    for write in [lambda: cluster.store.put(key, False)] * 2 + [lambda: cluster.store.delete(key)]:
        (root.inner if is_nested else root).maintenance = True
        await write()
        assert (False, []) == ((root.inner if is_nested else root).maintenance, reported(cluster))


async def test_a_write_to_another_key_leaves_an_assignment_alone(cluster):
    settings = cluster.bind("s/", Shop())
    await cluster.store.put("s/level", "ERROR")
    settings.level = "DEBUG"
    await cluster.store.put("s/maintenance", True)
    assert ("DEBUG", ["s/level"]) == (settings.level, reported(cluster))


@pytest.mark.parametrize("kind", [Shop, CheckedShop])
@pytest.mark.parametrize("name", ["mail", "fallback"])
@pytest.mark.parametrize("key", ["", "/host"])
async def test_a_write_undoes_assignments_above_and_below_its_key_for_good(cluster, kind, name, key):
    settings, untouched = cluster.bind("s/", kind()), cluster.bind("s/", kind())
    key, value, constant = f"s/{name}{key}", "localhost" if key else {}, Mail(host="constant")
    for assign in (
        lambda: setattr(getattr(settings, name) or Mail(), "host", "x"),
        lambda: setattr(settings, name, constant),
    ):
        for _ in range(2):
            assign()
            await cluster.store.put(key, value)
            assert untouched.model_dump(exclude={"ratio"}) == settings.model_dump(exclude={"ratio"})
    await cluster.store.put(f"s/{name}/port", 1)
    await cluster.store.delete(key)
    await cluster.store.delete(f"s/{name}/port")
    assert (getattr(untouched, name), "constant") == (getattr(settings, name), constant.host)


async def test_a_write_restores_a_stored_dict_that_was_modified_in_place(cluster):
    settings = cluster.bind("s/", Shop())
    await cluster.store.put("s/limits", {"a": [1.0]})
    settings.limits |= {"b": []}
    await cluster.store.put("s/limits", {"a": [1.0]})
    assert {"a": [1.0]} == (limits := settings.limits)
    await cluster.store.put("s/limits", {"a": [1.0]})
    assert limits is settings.limits


async def test_a_write_restores_what_was_derived_from_the_assigned_value(cluster):
    class Upstream(BaseModel, validate_assignment=True):
        host: str = "localhost"
        mail: Mail = Mail()
        _url: str

        @model_validator(mode="after")
        def derive(self):
            self._url = f"{self.host}:{self.mail.port}"
            return self

    settings = cluster.bind("s/", Upstream())
    await cluster.store.update({"s/host": "a", "s/mail/port": 1})
    settings.host = "b"
    await cluster.store.put("s/host", "a")
    assert "a:1" == settings._url
    settings.mail.port = 2
    await cluster.store.put("s/host", "c")
    await cluster.store.put("s/mail/port", 1)
    assert "c:1" == settings._url


async def test_a_write_that_arrives_in_a_snapshot_undoes_only_its_own_fields_assignment(autojump_clock):
    async with running(snapshot_log_entries=20, trailing_entries=5) as peers:
        leader, (behind, _) = await peers.leader(), await peers.followers()
        settings = behind.bind("s/", Shop())
        values = {"s/level": "ERROR", "s/mail/port": 1}
        await behind.store.update(values | {"s/maintenance": False, "s/pin": 0})
        settings.level, settings.mail.port, settings.maintenance, settings.pin = "DEBUG", 2, True, 7
        keyspace = peer_of(behind).replica.keyspace
        peers.network.isolate(id_of(behind))
        await leader.store.update(values)
        await leader.store.delete("s/pin")
        await leader.store.compact(leader.store.revision)
        for number in range(40):
            await leader.store.put("other", number)
        await trio.sleep(1)
        peers.network.heal()
        await until(lambda: behind.store.revision >= leader.store.revision)
        assert keyspace is not peer_of(behind).replica.keyspace
        assert ("ERROR", 1, True, 0) == (settings.level, settings.mail.port, settings.maintenance, settings.pin)


async def test_a_write_does_not_undo_an_override(cluster):
    settings = cluster.bind("s/", Shop())
    await cluster.store.put("s/level", "ERROR")
    with override(settings, level="DEBUG"):
        await cluster.store.put("s/level", "ERROR")
        assert "DEBUG" == settings.level
    assert "ERROR" == settings.level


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


async def test_a_put_undoes_an_assignment_in_an_optional_model_after_other_changes(autojump_clock):
    class Size(BaseModel):
        x: int = 0
        y: int = 0

    class Window(BaseModel):
        size: Size | None = None

    async with Cluster("a") as cluster:
        settings = cluster.bind("s/", Window())
        await cluster.store.put("s/size/y", 0)
        settings.size.y = 105
        for name, value in [("x", 1), ("x", 2), ("y", 0)]:
            await cluster.store.put(f"s/size/{name}", value)
        assert Size(x=2) == settings.size


async def test_a_deletion_from_before_the_start_does_not_undo_an_assignment(tmp_path):
    async with Cluster("a", data_dir=tmp_path) as cluster:
        await cluster.store.put("s/maintenance", False)
        await cluster.store.delete("s/maintenance")
    cluster = Cluster("a", data_dir=tmp_path)
    settings = cluster.bind("s/", Plain())
    settings.maintenance = True
    async with cluster:
        await cluster.store.barrier()
        assert settings.maintenance
