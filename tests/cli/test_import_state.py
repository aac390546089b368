"""Jobs, queues, counters and TTLs keep working after an export is imported into a running cluster."""

import contextlib
import dataclasses
import json
from decimal import Decimal

import pytest
import trio
from support.polling import until

from replikv import Cluster, ReplikvError, Settings
from replikv.cli import main
from replikv.cli.importing.live_state import LiveState
from replikv.cli.importing.running import write
from replikv.control.client import ControlClient
from replikv.control.jobs import steer_job
from replikv.jobs.state import JobKeys
from replikv.machine.values import encode_value
from replikv.offline.restore import export_map
from replikv.recipes import Counter, Queue, Schedule

JOB = JobKeys("bill")
MARKER_KEY = "queues/mails/replikv-import"


@pytest.fixture
def running(tmp_path):
    @contextlib.asynccontextmanager
    async def running(name="live", **settings):
        async with Cluster("a", data_dir=tmp_path / name, settings=Settings(**settings)) as cluster:
            await cluster.wait_leader()
            await until((tmp_path / name / "control.sock").exists)
            yield cluster

    return running


@pytest.fixture
def export(tmp_path):
    async def export(cluster):
        await cluster.backup(tmp_path / "backup")
        return "".join(export_map(tmp_path / "backup", with_ttl=True))

    return export


@pytest.fixture
def load(tmp_path, capsys):
    """Imports a text into the cluster named "live", and returns the command's output."""

    async def load(text, *options, code=0):
        (tmp_path / "file").write_text(text, "utf-8")
        capsys.readouterr()
        words = ["import", str(tmp_path / "file"), "--data-dir", str(tmp_path / "live"), *options]
        assert code == await trio.to_thread.run_sync(main, words)
        return "".join(capsys.readouterr())

    return load


def with_ttls(**ttls):
    lines = [{"key": key, "value": 1, "ttl_s": ttl_s} for key, ttl_s in ttls.items()]
    return "\n".join(map(json.dumps, [{"format": "replikv-export", "format-version": 2}, *lines]))


async def drain(queue):
    items = []
    while queue.size:
        async with queue.take() as item:
            items.append(item)
    return items


async def declare_job(cluster):
    schedule = Schedule(cluster)

    @schedule.cron("0 0 29 2 *")
    async def bill():
        pass

    await until(lambda: JOB.state in cluster.store)
    return schedule


@pytest.mark.parametrize(("scope", "pending"), [("", ["new"]), ("tenant/", []), ("tenant:", ["new"])])
async def test_a_queue_keeps_its_state_but_other_keys_under_queues_are_imported(running, export, load, scope, pending):
    async with running() as cluster:
        store = cluster.store.scoped(scope)
        own = {"queues/mails/owner": "ann", "queues/mails/items/max": 5, "queues/help/number": "555-0100"}
        await store.update(own)
        queue = Queue(store, "mails")
        await queue.put("done")
        text = await export(cluster)
        await drain(queue)
        await queue.put_many(pending)
        await store.update(dict.fromkeys(own, "changed"))
        for options in (["--dry-run"], []):
            output = await load(text, *options)
            assert "skipped  queue 'mails'" in output
            assert "0 new, 3 changed" in output
            assert '"done"' not in output
        assert own == {key: store[key] for key in own}
        assert 2 + len(pending) == await queue.put("last")
        assert [*pending, "last"] == await drain(queue)


async def test_a_queue_without_a_counter_keeps_its_items(running, export, load):
    async with running() as cluster:
        queue = Queue(cluster.store, "mails")
        await queue.put("old")
        text = await export(cluster)
        await cluster.store.delete_prefix("queues/")
        await queue.put("new")
        await cluster.store.delete("queues/mails/number")
        assert "skipped  queue 'mails'" in await load(text)
        assert ["new"] == await drain(queue)
        await cluster.store.delete_prefix("queues/mails/")
        await load(text)
        assert ["old"] == await drain(queue)


async def test_earlier_deliveries_count_as_one_even_if_a_claim_was_given_back(running, load):
    async with running() as cluster:
        await load(json.dumps({"queues/mails": {"number": 1, f"items/{1:020}": "a", f"deliveries/{1:020}": 4}}))
        async with Queue(cluster.store, "mails").receive() as delivery:
            assert 2 == delivery.count


async def test_a_handwritten_file_can_change_a_key_that_looks_like_a_queue_counter(running, load):
    async with running() as cluster:
        await cluster.store.put("queues/help/number", 100)
        await load('{"queues": {"help": {"number": 42}}}')
        assert 42 == cluster.store["queues/help/number"]


async def test_an_interrupted_import_of_a_queue_can_be_finished(running, export, load):
    async with running("old") as old:
        await Queue(old.store, "mails").put_many(range(12))
        header, *lines = (await export(old)).splitlines()
    text = "\n".join([header, *reversed(lines)])
    async with running(operations_per_command_max=10, keys_max=22) as cluster:
        await cluster.store.update({f"filler/{n}": n for n in range(10)})
        assert "at least 10 of 13 keys were written" in await load(text, code=1)
        await cluster.store.delete_prefix("filler/")
        queue = Queue(cluster.store, "mails", max_deliveries=1)
        assert await queue.put(12) == 13
        with contextlib.suppress(KeyError):
            async with queue.take():
                raise KeyError
        assert "skipped" not in await load(text)
        assert await drain(queue) == list(range(13))
        assert MARKER_KEY not in cluster.store
        assert cluster.store.count("_replikv/") == 0
        assert "skipped  queue 'mails'" in await load(text)


@pytest.fixture
def interrupted(running, export, load):
    """Yields a cluster with the first 10 of these 12 items, and the lines of their export without the header."""

    @contextlib.asynccontextmanager
    async def interrupted(items):
        async with running("old") as old:
            await Queue(old.store, "mails").put_many(items)
            lines = (await export(old)).splitlines()[1:]
        async with running(operations_per_command_max=10, keys_max=22) as cluster:
            await cluster.store.update({f"filler/{n}": n for n in range(10)})
            await load(as_export(lines), code=1)
            await cluster.store.delete_prefix("filler/")
            assert 10 == Queue(cluster.store, "mails").size
            yield cluster, lines

    return interrupted


def as_export(lines):
    return "\n".join([json.dumps({"format": "replikv-export", "format-version": 1}), *lines])


async def test_an_interrupted_import_can_be_finished_with_fewer_items_and_with_nan(interrupted, load):
    async with interrupted([Decimal("NaN"), *range(1, 12)]) as (cluster, lines):
        assert "skipped" not in await load(as_export(line for line in lines if f"{11:020}" not in line))
        assert [*range(1, 10), 11] == (await drain(Queue(cluster.store, "mails")))[1:]


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize(
    "items", [{1: 0}, {13: 12}, {n + 1: "other" for n in range(12)}, {n + 1: n for n in range(2, 12)}]
)
async def test_another_file_does_not_continue_an_interrupted_import(interrupted, load, items):
    text = as_export(json.dumps({"key": f"queues/mails/items/{n:020}", "value": item}) for n, item in items.items())
    async with interrupted(range(12)) as (cluster, _):
        queue = Queue(cluster.store, "mails")
        await queue.put("own")
        assert f"the key {MARKER_KEY!r} to keep it" in await load(text, code=1)
        await cluster.store.delete(MARKER_KEY)
        is_already_there = items == {1: 0}
        assert is_already_there != ("skipped  queue 'mails'" in await load(text))
        assert [*range(10), "own"] == await drain(queue)


@pytest.mark.portable
async def test_a_purge_ends_an_interrupted_import(interrupted, load):
    async with interrupted(range(12)) as (cluster, lines):
        await cluster.store.delete_prefix("")
        queue = Queue(cluster.store, "mails")
        for _ in range(13):
            await queue.put("own")
            await drain(queue)
        assert "skipped  queue 'mails'" in await load(as_export(lines))
        assert not queue.size


async def test_settings_named_like_a_queue_counter_are_imported_together(running, load):
    @dataclasses.dataclass
    class Desk:
        number: int = 0
        limit: int = 0

        def __post_init__(self):
            if self.number != self.limit:
                raise ValueError("they must be equal")

    async with running() as cluster:
        desk = cluster.bind("app/queues/desk/", Desk())
        for value in (20, 5):
            await load(as_export(json.dumps({"key": f"app/queues/desk/{key}", "value": value}) for key in vars(Desk())))
            assert (value, value) == (desk.number, desk.limit)


async def test_a_rejected_import_leaves_the_counter_of_an_empty_queue_alone(running, load):
    async with running(keys_max=2) as cluster:
        await cluster.store.put("queues/desk/number", 3)
        await load(as_export(json.dumps({"key": key, "value": 7}) for key in ("queues/desk/number", "a", "b")), code=1)
        assert {"queues/desk/number": 3} == dict(cluster.store.items())


async def test_an_exported_marker_is_not_imported(running, load):
    async with running() as cluster:
        await load(as_export(json.dumps({"key": key, "value": 5}) for key in (MARKER_KEY, "tasks/replikv-import")))
        assert ["tasks/replikv-import"] == list(cluster.store)


@pytest.mark.parametrize(
    ("scope", "live", "expected"), [("", 0, 4100), ("", 9000, 9000), ("call_", 0, 4100), ("call_", 9000, 4100)]
)
async def test_an_import_avoids_rewinding_a_key_only_if_it_looks_like_a_queue_counter(
    running, export, load, scope, live, expected
):
    async with running() as cluster:
        await cluster.store.put(key := f"{scope}queues/help/number", 4100)
        text = await export(cluster)
        await cluster.store.put(key, live)
        await load(text)
        assert expected == cluster.store[key]


@pytest.mark.parametrize(("produced", "following"), [(2, 4), (10, 11)])
async def test_an_empty_queue_in_the_file_does_not_rewind_a_producer(running, tmp_path, produced, following):
    items = {"queues/mails/number": encode_value(3, 100)}

    def import_beside_producer():
        with ControlClient(tmp_path / "live" / "control.sock") as peer:
            live = LiveState(peer, items, (), {}, is_export=True)
            trio.from_thread.run(queue.put_many, range(produced))
            write(peer, items, {}, peer.call("limits"), live)

    async with running() as cluster:
        queue = Queue(cluster.store, "mails")
        await trio.to_thread.run_sync(import_beside_producer)
        assert list(range(produced)) == await drain(queue)
        assert following == await queue.put("next")


async def test_an_import_stops_if_a_producer_starts_to_use_the_queue(running, tmp_path):
    items = {f"queues/mails/items/{1:020}": encode_value("imported", 100)}

    def import_beside_producer():
        with ControlClient(tmp_path / "live" / "control.sock") as peer:
            live = LiveState(peer, items, (), {}, is_export=True)
            trio.from_thread.run(queue.put, "produced")
            write(peer, items, {}, peer.call("limits"), live)

    async with running() as cluster:
        queue = Queue(cluster.store, "mails")
        with pytest.raises(ReplikvError, match="started to use queue 'mails'"):
            await trio.to_thread.run_sync(import_beside_producer)
        assert ["produced"] == await drain(queue)


async def test_a_job_keeps_its_runs_and_stays_resumed(running, export, load):
    async with running() as cluster:
        store, schedule = cluster.store, await declare_job(cluster)
        await steer_job(store, "bill", "pause")
        text = await export(cluster)
        await steer_job(store, "bill", "resume")
        await until(lambda: not store[JOB.state]["resumed"])
        assert "skipped  job 'bill', which is paused only in the file" in await load(text)
        assert not store[JOB.state]["paused"]
        await schedule.run_now("bill")
        text = await export(cluster)
        await schedule.run_now("bill")
        assert "skipped  job 'bill'" in await load(text)
        assert {"done": 2} == store[JOB.history]["counts"]


async def test_a_job_moves_into_a_new_cluster_that_has_only_declared_it(running, export, load):
    async with running("old") as old:
        await (await declare_job(old)).run_now("bill")
        await steer_job(old.store, "bill", "pause")
        text = await export(old)
    async with running() as cluster:
        await declare_job(cluster)
        assert "skipped" not in await load(text)
        assert cluster.store[JOB.state]["paused"]
        assert {"done": 1} == cluster.store[JOB.history]["counts"]


async def test_a_job_moves_into_a_new_cluster_where_it_has_no_valid_schedule_yet(running, export, load):
    async with running("old") as old:
        await declare_job(old)
        await steer_job(old.store, "bill", "pause")
        text = await export(old)
    async with running() as cluster:
        Schedule(cluster).cron(lambda: "", name="bill")(print)
        await until(lambda: JOB.state in cluster.store)
        assert "skipped" not in await load(text)
        assert cluster.store[JOB.state]["paused"]


@pytest.mark.portable
async def test_a_job_whose_schedule_is_a_setting_catches_up_on_missed_runs_after_an_import(running, export, load):
    @dataclasses.dataclass
    class Shop:
        cron: str = "0 3 29 2 *"

    hourly, runs = "0 * * * *", []
    async with running("old") as old:
        schedule = Schedule(old)
        schedule.cron(hourly, name="bill")(print)
        await until(lambda: JOB.state in old.store)
        await schedule.stop()
        state = old.store[JOB.state]
        owed = [state["next"] - 3600 * hours for hours in (3, 2, 1)]
        orders = {f"orders/{number}": number for number in range(200)}
        await old.store.update({JOB.state: state | {"next": owed[0]}, **orders, "shop/cron": hourly})
        text = await export(old)
    async with running(operations_per_command_max=16) as cluster:
        shop = cluster.bind("shop/", Shop())

        @Schedule(cluster).cron(lambda: shop.cron, name="bill", missed="all")
        async def bill(run):
            runs.append(run.due.timestamp())

        await until(lambda: JOB.state in cluster.store)
        await load(text)
        await until(lambda: len(runs) >= len(owed))
        assert owed == runs[: len(owed)]


async def test_the_last_valid_value_of_a_bound_setting_is_not_imported(running, load):
    @dataclasses.dataclass
    class Shop:
        discount: int = 0

    async with running() as cluster:
        cluster.bind("shop/", Shop())
        assert "0 new" in await load('{"_replikv/last-right/shop/discount": 50}')


@pytest.mark.parametrize(
    ("in_file", "current", "expected"),
    [(1, 5, 5), (9, 5, 9), (9, None, 9), (-1, -5, -5), (-9, -5, -9), (-9, 5, 5), (0, 5, 5), (-9, 0, -9)],
)
async def test_an_export_never_moves_a_counter_back(running, export, load, in_file, current, expected):
    async with running() as cluster:
        orders = Counter(cluster.store.scoped("shop/"), "orders")
        await orders.increment(in_file)
        text = await export(cluster)
        await orders.reset()
        if current is not None:
            await orders.increment(current)
        for options in ["--dry-run"], []:
            is_skipped = "skipped  counter 'orders' in scope 'shop/'" in await load(text, *options)
            assert (expected != in_file) == is_skipped
        assert expected == await orders.get()
        await load(json.dumps({"shop/counters/orders": in_file}))
        assert in_file == await orders.get()


@pytest.mark.parametrize(("steps", "expected"), [([1, 100], 101), ([1] * 20, 30)], ids=["overtakes", "always-changes"])
async def test_a_counter_that_changes_during_the_import_does_not_go_back(running, tmp_path, steps, expected):
    remaining = steps[::-1]
    items = {f"counters/{number}": encode_value(30, 100) for number in range(20)}

    def import_beside_application():
        with ControlClient(tmp_path / "live" / "control.sock") as peer:
            live, limits, call = LiveState(peer, items, (), {}, is_export=True), peer.call("limits"), peer.call

            def call_after_an_increment(name, **arguments):
                if name == "update" and remaining and "counters/7" in arguments["values"]:
                    trio.from_thread.run(busy.increment, remaining.pop())
                return call(name, **arguments)

            peer.call = call_after_an_increment
            write(peer, items, {}, limits | {"operations_per_command_max": 16}, live)

    async with running() as cluster:
        busy = Counter(cluster.store, "7")
        await trio.to_thread.run_sync(import_beside_application)
        assert dict.fromkeys(items, 30) | {"counters/7": expected} == dict(cluster.store.items())


async def test_changed_lifetimes_are_reported(running, export, load):
    async with running() as cluster:
        store = cluster.store
        await store.put("discount", 0)
        await store.put("ban", True, ttl_s=3600)
        text = await export(cluster)
        await store.put("discount", 10, ttl_s=3600)
        await store.put("ban", True)
        for options in (["--dry-run"], []):
            output = await load(text, *options)
            assert "permanent in the file: discount" in output
            assert "have a TTL in the file: ban" in output
        assert store.entry("discount").lease is None
        assert store.entry("ban").lease


@pytest.mark.portable
async def test_keys_get_their_ttl_even_if_it_is_below_the_minimum(running, load):
    async with running() as cluster:
        text = with_ttls(token=3600, brief=0.001)
        assert "app/token: 1 (expires in 3600 s)" in await load(text, "--prefix", "app/", "--dry-run")
        assert "2 new" in await load(text, "--prefix", "app/")
        assert 3600 == (await cluster.store.time_to_live(cluster.store.entry("app/token").lease)).ttl_s
        await until(lambda: "app/brief" not in cluster.store)


async def test_a_full_ttl_quota_stops_the_import_without_making_keys_permanent(running, load):
    async with running(leases_max=3) as cluster:
        store, text = cluster.store, with_ttls(a=3600, b=3600, c=3600)
        await store.put("filler", 1, ttl_s=3600)
        assert "at least 2 of 3 keys were written" in await load(text, code=1)
        assert "c" not in store
        await store.delete("filler")
        assert "1 new, 0 changed, 2 unchanged" in await load(text)
        assert all(store.entry(key).lease for key in "abc")


@pytest.mark.slow
async def test_a_new_cluster_that_would_start_with_a_full_ttl_quota_is_reported(load):
    text = with_ttls(**{str(n): 60 for n in range(Settings().leases_max)})
    assert "a higher leases_max" in await load(text, "--node-id", "a")


async def test_an_import_does_not_rewind_a_rate_limit(running, export, load):
    key = "_replikv/limits/1/yearly/fixed"
    async with running() as cluster:
        await cluster.store.update({key: 1, "other": 1})
        text = await export(cluster)
        assert key in text
        await cluster.store.update({key: 2, "other": 2})
        await load(text)
        assert (2, 1) == (await cluster.store.get(key), cluster.store["other"])
