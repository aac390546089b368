"""An application's annotations may use names that only type checkers import, or that fail when they are evaluated."""

import asyncio
import dataclasses
import functools
import importlib
import inspect
import threading
from typing import TYPE_CHECKING, ClassVar

import attrs
import pytest
import trio
from support.polling import wait_until
from support.public_modules import PUBLIC, public_names_of

import replikv
from replikv import ConfigurationError, SchemaError, aio, blocking, recipes

if TYPE_CHECKING:
    from logging import Logger

    from replikv import Change, Leadership
    from replikv.recipes import Run


def plain(receive):
    def function(argument: Run | Change | Leadership) -> Logger:
        return receive(argument)

    return function


def decorated(receive):
    function = plain(receive)
    return functools.wraps(function)(lambda *args: function(*args))


def with_bound_argument(receive):
    def function(log: Logger | None, argument: Run) -> None:
        return receive(argument)

    return functools.partial(function, None)


def callable_object(receive):
    class Handler:
        def __call__(self, argument: Run) -> None:
            return receive(argument)

    return Handler()


def unevaluable(receive):
    def function(argument: threading.Event[int]) -> threading.Missing:
        return receive(argument)

    return function


@pytest.mark.parametrize("shape", [plain, decorated, with_bound_argument, callable_object, unevaluable])
def test_functions_get_their_argument_on_threads(shape):
    expected = {recipes.Run, replikv.Change, blocking.Leadership}
    with blocking.Cluster("a") as cluster:
        schedule, seen = blocking.recipes.Schedule(cluster), set()

        def receive(argument):
            seen.update(kind for kind in expected if isinstance(argument, kind))

        schedule.every(seconds=0.05, name="job")(shape(receive))
        cluster.on_change("key")(shape(receive))
        cluster.store.put("key", 1)
        cluster.lead("work", shape(receive))
        wait_until(lambda: seen == expected)


async def use_async_api(api, event):
    ran, changed = event(), event()
    async with api.Cluster("a") as cluster:

        @(aio.recipes if api is aio else recipes).Schedule(cluster).forever()
        async def consume(run: Run) -> None:
            ran.set()
            await event().wait()

        @cluster.on_change("key")
        async def follow(change: Change) -> None:
            changed.set()

        async def work(leadership: Leadership) -> Logger:
            return leadership

        await cluster.store.put("key", 1)
        await ran.wait()
        await changed.wait()
        assert api.Leadership is type(await cluster.lead("work", work))


def test_functions_get_their_argument_on_asyncio():
    asyncio.run(use_async_api(aio, asyncio.Event))


async def test_functions_get_their_argument_on_trio(autojump_clock):
    await use_async_api(replikv, trio.Event)


@pytest.mark.parametrize("define", [dataclasses.dataclass, attrs.define])
async def test_only_a_field_that_is_stored_needs_its_type(autojump_clock, define):
    @define
    class Order:
        total: int = 0
        log: ClassVar[Logger]

    @define
    class Shop:
        limit: int = 1
        log: Logger | None = None

    async with replikv.Cluster("a") as cluster:
        orders, shop = cluster.store.typed("orders/", Order), cluster.bind("shop/", Shop())
        await orders.put("1", Order(5))
        await cluster.store.put("shop/limit", "2")
        assert (Order(5), 2) == (orders["1"], shop.limit)
        with pytest.raises(SchemaError, match=r"^shop/log: "):
            await cluster.store.put("shop/log", "root")
        with pytest.raises(ConfigurationError, match=r"Shop\.log: the annotation cannot be read.*TYPE_CHECKING"):
            cluster.store.typed("shops/", Shop)


def public_functions(module):
    for value in (getattr(module, name) for name in public_names_of(module)):
        members = inspect.getmembers_static(value) if inspect.isclass(value) else [("", value)]
        for name, member in members:
            function = member.fget if isinstance(member, property) else getattr(member, "__func__", member)
            is_public = name == "__init__" or not name.startswith("_")
            if is_public and inspect.isfunction(function) and function.__module__.startswith("replikv"):
                yield function


@pytest.mark.parametrize("name", [name for name in PUBLIC if name != "replikv.web.django"])
def test_the_public_api_can_be_inspected(name):
    """Frameworks and decorators call ``inspect.signature``, which evaluates the annotations.

    An annotation of a public function therefore needs quotes if it uses a name that only type checkers import.
    """
    unreadable = []
    for function in public_functions(importlib.import_module(name)):
        try:
            inspect.signature(function)
        except Exception as exc:
            unreadable.append(f"{function.__qualname__}: {exc}")
    assert [] == unreadable
