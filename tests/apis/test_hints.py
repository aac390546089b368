"""A map answers the names of other libraries with the call to use."""

from __future__ import annotations

import asyncio
import dataclasses
import re
import traceback
from typing import Any

import pytest
import trio

from replikv import Cluster, aio, blocking
from replikv.store.hints import HINTS


@dataclasses.dataclass
class User:
    name: str


@pytest.fixture(params=["trio", "asyncio", "threads"])
def maps(request: pytest.FixtureRequest) -> list[Any]:
    """A plain and a typed map."""

    async def enter(cluster: Any) -> list[Any]:
        async with cluster:
            return [cluster.store, cluster.store.typed("users/", User)]

    if request.param == "threads":
        with blocking.Cluster("a") as cluster:
            return [cluster.store, cluster.store.typed("users/", User)]
    return trio.run(enter, Cluster("a")) if request.param == "trio" else asyncio.run(enter(aio.Cluster("a")))


def test_the_error_ends_with_the_call_to_use(maps: list[Any]) -> None:
    """Python adds no wrong guess to it."""
    for store in maps:
        with pytest.raises(AttributeError) as raised:
            store.set("key", 1)
        assert traceback.format_exception(raised.value)[-1].endswith("'set': use 'store.put(key, value)'\n")


def test_the_names_remain_missing(maps: list[Any]) -> None:
    """Programs that look for a name, mocks and the completion of editors do not find them."""
    for thing in (*maps, *map(type, maps)):
        assert [] == [name for name in HINTS if hasattr(thing, name) or name in dir(thing)]


def test_the_map_has_the_suggested_methods(maps: list[Any]) -> None:
    """No hint leads to another error."""
    assert set() < set(re.findall(r"store\.(\w+)", " ".join(HINTS.values()))) <= set(dir(maps[0]))
