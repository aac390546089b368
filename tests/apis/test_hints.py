"""Calling a method name from another library on a map raises an error that suggests the replikv equivalent."""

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


def test_the_attribute_error_ends_with_the_suggested_call(maps: list[Any]) -> None:
    """Python does not append a misleading suggestion of its own."""
    for store in maps:
        with pytest.raises(AttributeError) as raised:
            store.set("key", 1)
        assert traceback.format_exception(raised.value)[-1].endswith("'set': use 'store.put(key, value)'\n")


def test_hinted_names_are_invisible_to_hasattr_and_dir(maps: list[Any]) -> None:
    """Feature detection, mocks and editor completion must not find them."""
    for thing in (*maps, *map(type, maps)):
        assert [] == [name for name in HINTS if hasattr(thing, name) or name in dir(thing)]


def test_the_map_has_the_suggested_methods(maps: list[Any]) -> None:
    assert set() < set(re.findall(r"store\.(\w+)", " ".join(HINTS.values()))) <= set(dir(maps[0]))
