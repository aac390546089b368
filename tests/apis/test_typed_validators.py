"""On asyncio and threads, a typed map's validators run in the thread and context of their caller."""

import asyncio
import contextvars
import dataclasses
import datetime
import threading
from concurrent.futures import ThreadPoolExecutor

import attrs
import msgspec
import pydantic
import pytest
from asyncio_runs import run

from replikv import ClusterClosedError, SchemaError, aio, blocking

OWNER = contextvars.ContextVar("owner")


def check_caller(*_):
    assert OWNER.get() is threading.current_thread()


@dataclasses.dataclass
class Dataclass:
    n: int = 0
    __post_init__ = check_caller


@attrs.define
class Attrs:
    n: int = attrs.field(default=0, validator=check_caller)


class Struct(msgspec.Struct):
    n: int = 0
    __post_init__ = check_caller


class Model(pydantic.BaseModel):
    n: int = 0
    model_post_init = check_caller


every_class = pytest.mark.parametrize("record", [Dataclass, Attrs, Struct, Model])


@pytest.fixture(autouse=True)
def _owner():
    token = OWNER.set(threading.current_thread())
    yield
    OWNER.reset(token)


@pytest.fixture
def store():
    with blocking.Cluster("a") as cluster:
        yield cluster.store


def calls(typed, record):
    """Yield the expected and the actual result of each call that converts a value."""
    yield 1, typed.put("a", record(n=1))
    yield True, typed.replace("a", record(n=2), revision=1)
    yield 3, typed.update({"a": record(n=3)})
    yield record(n=3), typed.setdefault("a", record())
    yield record(n=3), typed.get("a")
    yield record(n=3), typed.pop("a")
    yield 5, typed.untyped.put("a", {"schema-version": 1})  # matches only once it has been converted
    yield True, typed.compare_and_set("a", record(), record(n=4))
    yield False, typed.compare_and_set("a", record(), record(n=5))


@every_class
def test_validators_run_in_the_calling_thread(store, record):
    typed = store.typed("", record)
    with typed.watch() as changes:
        for expected, actual in calls(typed, record):
            assert expected == actual
        assert [1, 2, 3] == [changes.take_nowait().value.n, next(changes).value.n, changes.take_nowait().value.n]
    typed["b"] = record()
    assert ("b", record()) == typed.popitem()


@every_class
def test_validators_run_in_the_calling_task(record):
    async def main():
        async with aio.Cluster("a") as cluster:
            typed = cluster.store.typed("", record)
            async with typed.watch() as changes:
                for expected, actual in calls(typed, record):
                    assert expected == await actual
                assert [1, 2] == [(await anext(changes)).value.n, changes.take_nowait().value.n]

    run(main)


def scripted(steps):
    """Return a class whose validator calls and removes the first of ``steps``, if there is one."""
    return dataclasses.make_dataclass(
        "Record", [("n", int, 0)], namespace={"__post_init__": lambda _: steps and steps.pop(0)()}
    )


def test_a_slow_validator_does_not_stall_the_peer(store):
    record, barrier = scripted(steps := []), threading.Barrier(2, timeout=60)
    value = record()
    steps.append(lambda: (barrier.wait(), barrier.wait()))
    with ThreadPoolExecutor() as pool:
        slow = pool.submit(store.typed("", record).put, "slow", value)
        barrier.wait()
        assert 1 == store.put("fast", True)
        barrier.wait()
        assert 2 == slow.result()


@pytest.mark.parametrize("timeout_s", [None, 0, 60])
def test_compare_and_set_retries_if_the_stored_form_changes_during_validation(store, timeout_s):
    record = scripted(steps := [])
    old, new = record(), record(1)
    (typed := store.typed("", record))["a"] = old
    steps += [lambda: None, lambda: store.put("a", {"schema-version": 1})]
    assert typed.compare_and_set("a", old, new, timeout_s=timeout_s)
    assert (new, 3) == (typed["a"], typed.entry("a").version)


def test_the_retries_of_compare_and_set_share_its_timeout(store):
    record = scripted(steps := [])
    old, new = record(), record(1)
    (typed := store.typed("", record))["a"] = old
    steps += [lambda: None, lambda: store.put("a", {"schema-version": 1}), lambda: threading.Event().wait(0.2)]
    with pytest.raises(TimeoutError):
        typed.compare_and_set("a", old, new, timeout_s=0.1)
    assert old == typed.get("a")


def test_an_interrupted_validator_loses_no_change(store):
    interrupts = []

    class Record(Dataclass):
        def __post_init__(self):
            check_caller()
            if interrupts:
                raise interrupts.pop()

    with (typed := store.typed("", Record)).watch() as changes:
        typed.update(a=Record(), b=Record())
        del typed["a"]
        interrupts.append(KeyboardInterrupt)
        with pytest.raises(KeyboardInterrupt):
            next(changes)
        assert ["a", "b", Record()] == [next(changes).key, next(changes).key, next(changes).previous]


@pytest.mark.parametrize("step", range(3))
def test_an_exception_that_interrupts_a_write_is_not_swallowed(store, step):
    calls = iter(range(100))

    def tick():
        if next(calls) == step:
            raise TimeoutError("time limit")

    class Record(pydantic.BaseModel):
        def model_dump(self, **options):
            tick()
            return super().model_dump(**options)

        @pydantic.model_validator(mode="after")
        def check(self):
            tick()
            return self

    with pytest.raises(SchemaError, match="time limit"):
        store.typed("", Record)["a"] = Record.model_construct()


def test_an_exception_that_interrupts_the_encoder_is_not_swallowed(store):
    interrupts = [TimeoutError("time limit")]

    class Zone(datetime.tzinfo):
        def utcoffset(self, _):
            if interrupts:
                raise interrupts.pop()
            return datetime.timedelta()

    record = dataclasses.make_dataclass("Record", [("at", datetime.datetime)])
    with pytest.raises(SchemaError, match="time limit"):
        store.typed("", record)["a"] = record(datetime.datetime(2031, 3, 5, tzinfo=Zone()))


def test_a_write_stores_the_data_that_it_validated():
    record = dataclasses.make_dataclass("Record", [("data", dict)])

    async def main():
        async with aio.Cluster("a") as cluster:
            typed, items = cluster.store.typed("", record), [1]
            write = asyncio.create_task(typed.put("a", record({"items": items})))
            await asyncio.sleep(0)
            items.clear()
            await write
            assert {"items": [1]} == typed["a"].data

    run(main)


def test_an_unstarted_cluster_is_reported_before_an_invalid_value():
    async def main():
        cluster = aio.Cluster("a")
        typed = cluster.store.typed("", Dataclass)
        with pytest.raises(ClusterClosedError):
            await typed.put("a", None)
        async with cluster:
            with pytest.raises(SchemaError):
                await typed.put("a", None)

    run(main)
