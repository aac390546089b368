"""Bound settings in a cluster: when the object is updated, and that an invalid value never takes effect."""

import asyncio
import dataclasses
import json
import queue
import threading

import pytest
import trio
from pydantic import BaseModel, Field, SecretStr, model_validator
from support.clusters import running

from replikv import ABSENT, KEEP, Cluster, Delete, Put, SchemaError, Txn, aio, blocking
from replikv.blocking.recipes import Schedule
from replikv.cli import main
from replikv.control.client import ControlClient, socket_of
from replikv.etcd.values import JSON_TEXT_PREFIX
from replikv.machine.reserved_keys import HISTORY_PREFIX


class Mail(BaseModel):
    host: str = ""
    password: SecretStr | None = None


class Shop(BaseModel):
    discount: int = Field(0, ge=0, le=90)
    low: int = 1
    high: int = 2
    mail: Mail = Mail()

    @model_validator(mode="after")
    def check(self):
        if self.low > self.high:
            raise ValueError("low is above high")
        if self.mail.password and " " in self.mail.password.get_secret_value():
            raise ValueError(f"{self.mail.password.get_secret_value()!r} has a space")
        return self


WRITES = {
    "put": lambda store, value: store.put("s/discount", value),
    "scoped": lambda store, value: store.scoped("s").scoped("/").put("discount", value),
    "update": lambda store, value: store.update({"other": 1, "s/discount": value}),
    "setdefault": lambda store, value: store.setdefault("s/discount", value),
    "increment": lambda store, value: store.increment("s/discount", value),
    "compare_and_set": lambda store, value: store.compare_and_set("s/discount", ABSENT, value),
    "replace": lambda store, value: store.replace("s/discount", value, revision=0),
    "txn": lambda store, value: store.txn([], [Txn([], [Put("s/discount", value)])]),
    "transact": lambda store, value: store.transact(lambda tx: tx.put("s/discount", value)),
}


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
async def test_every_kind_of_write_is_validated(write, autojump_clock):
    """A rejected call writes nothing. When an accepted call returns, the object already has the new value."""
    cluster = Cluster("a")
    settings = cluster.bind("s/", Shop())
    async with cluster:
        with pytest.raises(SchemaError, match=r"^s/discount: at most 90$"):
            await write(cluster.store, 95)
        assert 0 == len(cluster.store)
        await write(cluster.store, 15)
        assert 15 == settings.discount


async def test_a_write_is_validated_together_with_the_stored_values(autojump_clock):
    """Validation sees the result of an increment and the deletions in a transaction. A deletion on its own never
    raises.
    """
    async with Cluster("a") as cluster:
        settings, store = cluster.bind("s/", Shop()), cluster.store
        await store.update({"s/discount": 90, "s/high": 9, "s/low": 5})
        for write in (
            lambda: store.increment("s/discount"),
            lambda: store.put("s/discount", 91, lease=KEEP),
            lambda: store.txn([], [], [Put("s/low", 6), Delete("s/high")]),
        ):
            with pytest.raises(SchemaError):
                await write()
        await store.delete("s/high")
        assert 9 == settings.high == cluster.bind("s/", Shop()).high
        assert "The deletion is not in effect" in cluster.doctor()[0]
        await store.delete("s/low")
        assert (1, 2, []) == (settings.low, settings.high, cluster.doctor())


async def test_a_field_keeps_its_last_valid_value(autojump_clock, caplog):
    """Invalid values written by a process without the class are reported. A process that binds later gets the same
    values.
    """
    async with running() as peers:
        early, store = peers["b"].bind("s/", Shop()), peers["a"].store
        await store.put("s/discount", 15)
        await store.update({"s/discount": 95, "s/low": 5, "s/high": 6})
        await store.put("s/low", 7)
        await store.update({"s/discont": 1, "s/mail/host": "mx"})
        await peers.converge()
        late = peers["c"].bind("s/", Shop())
        assert Shop(discount=15, low=5, high=6, mail=Mail(host="mx")) == early == late
        for words in ("s/discount: at most 90", "s/low: low is above high", "the closest match is s/discount"):
            assert words in caplog.text
            assert words in " ".join(peers["b"].doctor())
        await store.compact(store.revision)
        await peers["b"].store.put("s/high", 8)
        assert (15, 7, 8) == (early.discount, early.low, early.high)
        await peers["b"].store.delete_prefix("s/")
        assert (Shop(), []) == (early, peers["b"].doctor())


async def test_the_last_valid_value_survives_compaction(autojump_clock):
    """Its saved copy is kept even if another release accepts the stored value, and is deleted once the key is valid
    again.
    """

    class Newer(Shop):
        discount: int = 0

    async with running() as peers:
        store = peers["a"].store
        peers["a"].bind("s/", Newer())
        peers["b"].bind("s/", Shop())
        for value in (15, 95, 96):
            await store.put("s/discount", value)
            await trio.sleep(1)
        await trio.sleep(3)  # for the records of the changes
        await store.compact(revision := store.revision)
        await trio.sleep(3)
        assert 1 == len(peers["c"].store._keyspace().versions("s/discount", 9))
        assert (15, revision) == (peers["c"].bind("s/", Shop()).discount, store.revision)
        await store.put("s/discount", 20)
        await trio.sleep(1)
        assert ["s/discount"] == [key for key in store if not key.startswith(HISTORY_PREFIX)]


async def test_system_exit_in_a_validator_only_rejects_the_value(autojump_clock):
    @dataclasses.dataclass
    class Strict:
        x: int = 0

        def __post_init__(self):
            if self.x:
                raise SystemExit("no x")

    async with running() as peers:
        settings = peers["b"].bind("s/", Strict())
        await peers["a"].store.put("s/x", 1)
        assert (1, 0) == (await peers["b"].store.get("s/x"), settings.x)
        assert "s/x: SystemExit: no x" in peers["b"].doctor()[0]


async def test_settings_are_loaded_at_startup_without_a_leader(autojump_clock, tmp_path):
    """The object starts with the last valid value on disk."""
    async with running(disks=tmp_path) as peers:
        await peers["a"].store.put("s/discount", 15)
        await peers["a"].store.put("s/discount", 95)
        for name in "abc":
            await peers.shutdown(name)
        alone = peers.make("a")
        settings = alone.bind("s/", Shop())
        async with alone:
            assert (15, None) == (settings.discount, alone.status().leader)


async def test_installing_a_snapshot_updates_the_bound_object(autojump_clock):
    """The peer missed puts and deletions whose history has been compacted, and still ends up with the latest values."""
    async with running(snapshot_log_entries=10, trailing_entries=1) as peers:
        leader, (behind, _) = await peers.leader(), await peers.followers()
        settings = behind.bind("s/", Shop())
        await behind.store.put("s/high", 9)
        keyspace = behind.store._keyspace()
        peers.network.isolate(behind.status().node_id)
        await trio.sleep(5)
        await leader.store.delete("s/high")
        for number in range(50):
            await leader.store.compact(await leader.store.put("s/discount", number))
        await leader.snapshot()
        peers.network.heal()
        await peers.converge()
        assert keyspace is not behind.store._keyspace()
        assert Shop(discount=49) == settings


def test_the_object_is_updated_before_put_returns_or_callbacks_run_on_asyncio():
    async def run():
        cluster, seen = aio.Cluster("a"), asyncio.Queue()
        settings = cluster.bind("s/", Shop())
        async with cluster:
            cluster.store.subscribe(lambda change: seen.put_nowait(settings.discount), prefix="s/")
            for number in range(90):
                await cluster.store.put("s/discount", number)
                assert number == settings.discount == await seen.get()
            assert 89 == cluster.bind("s/", Shop()).discount

    asyncio.run(run())


def test_settings_and_jobs_survive_a_restart_of_the_cluster_object(tmp_path):
    """After each start, the bound object follows the new replica and the jobs run again."""
    cluster, seen = blocking.Cluster("a", data_dir=tmp_path), queue.Queue()
    settings = cluster.bind("s/", Shop())
    Schedule(cluster).every(seconds=0.05)(lambda: seen.put(settings.discount))
    for number in (1, 2):
        with cluster:
            assert number - 1 == settings.discount
            cluster.store["s/discount"] = number
            assert number in iter(lambda: seen.get(timeout=60), None)


# -- from outside ------------------------------------------------------------------------------------------------------


@pytest.mark.portable
def test_the_host_peer_uses_the_settings_class_that_its_worker_has_bound(tmp_path):
    """With ``workers=True``, the host's peer serves the CLI. It validates writes and hides secrets, but runs
    no jobs.
    """
    transport, ran = blocking.MemoryTransport(blocking.MemoryNetwork()), threading.Event()
    cluster = blocking.Cluster("a", address="a:1", data_dir=tmp_path, workers=True, transport=transport)
    Schedule(cluster, ttl_s=60).every(hours=1)(ran.set)
    with cluster, ControlClient(socket_of(tmp_path)) as peer:
        settings = cluster.bind("s/", Shop())
        with pytest.raises(SchemaError, match="at most 90"):
            peer.call("put", key="s/discount", value=95)
        peer.call("update", values={"s/discount": 15, "s/mail/password": "hunter2"})
        cluster.store.barrier()
        ran.wait()
        assert (15, "**********") == (settings.discount, peer.call("get", key="s/mail/password")["value"])
        assert [(1, "a.1")] == [(job["processes"], job["last"]["node"]) for job in peer.call("jobs")]
    fresh = cluster.bind("s/", Shop())
    with cluster:
        assert 15 == fresh.discount


@pytest.fixture
def shop(tmp_path, monkeypatch):
    """The settings of a process that the shell reaches."""
    monkeypatch.setenv("REPLIKV_DATA_DIR", str(tmp_path / "a"))
    with blocking.Cluster("a", data_dir=tmp_path / "a") as cluster:
        yield cluster.bind("s/", Shop())


def test_the_cli_reports_an_invalid_value(shop, capfd):
    """The running process validates the write against its bound class."""
    assert [0, 1, 1] == [main(["put", *words.split()]) for words in ("s/discount 15", "s/discount 95", "s/mail/hots x")]
    expected = ["s/discount: at most 90", "s/mail/hots: Shop has no such field; the closest match is s/mail/host"]
    assert (expected, 15) == (capfd.readouterr().err.splitlines(), shop.discount)


def test_an_env_file_is_imported_whole_or_not_at_all(shop, tmp_path, capfd):
    """Each variable is written to the key of its field. A dry run also validates, and shows no secrets."""
    file = tmp_path / "shop.env"
    words = ["import", str(file), "--prefix", "s/", "--data-dir", str(tmp_path / "a")]
    file.write_text("DISCOUNT=95\nHIGH=7\n")
    assert (1, 1, Shop()) == (main([*words, "--dry-run"]), main(words), shop)
    assert 2 == capfd.readouterr().err.count("s/discount: at most 90; nothing was imported")
    file.write_text("DISCOUNT=15\nMAIL__PASSWORD=hunter2\n")
    assert (0, 0) == (main([*words, "--dry-run"]), main(words))
    assert Shop(discount=15, mail=Mail(password="hunter2")) == shop
    assert "hunter2" not in capfd.readouterr().out


def test_no_cli_or_dashboard_call_reveals_a_secret(shop, tmp_path):
    """Validator messages do not reveal it either, and its placeholder cannot be written back by mistake."""
    key = "s/mail/password"
    with ControlClient(socket_of(tmp_path / "a")) as peer:
        peer.call(
            "update", values={key: "hunter1", "s/mail": {"password": "hunter0"}, JSON_TEXT_PREFIX + key: '"hunter1"'}
        )
        revision = peer.call("put", key=key, value="hunter2")
        answers = [peer.call(name, key=key) for name in ("get", "history")]
        answers += [peer.call("search"), peer.call("changes"), list(peer.items("list"))]
        for wrong in ("hunter 3", answers[0]["value"]):
            with pytest.raises(SchemaError) as caught:
                peer.call("put", key=key, value=wrong)
            answers.append(str(caught.value))
        answers.append(next(filter(None, peer.items("watch", since=revision - 1))))
    assert all(key in json.dumps(answer) and "hunter" not in json.dumps(answer) for answer in answers)
    assert "hunter2" == shop.mail.password.get_secret_value()


async def test_the_log_shows_no_secret(autojump_clock, caplog):
    """An invalid secret that is already stored is reported by its key only."""
    async with Cluster("a") as cluster:
        await cluster.store.put("s/mail/password", "hunter 2")
        cluster.bind("s/", Shop())
        for text in (caplog.text, cluster.doctor()[0]):
            assert "s/mail/password" in text
            assert "hunter" not in text
