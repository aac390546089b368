"""Recipes reject invalid arguments when they are created."""

import enum
from collections.abc import Callable
from typing import Any

import pytest
import trio

from replikv import Cluster, ConfigurationError
from replikv.recipes import Barrier, Counter, Election, Lock, Queue, ReadWriteLock, Semaphore, ServiceRegistry

Make = Callable[[Any, Any], object]

TEXT: Any = "10"
HALF: Any = 0.5

RECIPES: dict[str, Make] = {
    "barriers": lambda store, name: Barrier(store, name, 2),
    "counters": Counter,
    "elections": Election,
    "locks": Lock,
    "queues": Queue,
    "read-write-locks": ReadWriteLock,
    "semaphores": lambda store, name: Semaphore(store, name, 2),
    "services": lambda store, name: ServiceRegistry(store).resolve(name),
}


@pytest.mark.parametrize("recipe", RECIPES)
async def test_invalid_names_and_stores_are_refused(recipe: str, autojump_clock: trio.abc.Clock) -> None:
    """A name is a non-empty string without a slash. The store must be a Store, not the Cluster."""
    async with Cluster("a") as cluster:
        for name in (5, "", "a/b"):
            with pytest.raises(ConfigurationError, match=f"names of {recipe} must be non-empty strings.*not {name!r}"):
                RECIPES[recipe](cluster.store, name)
        with pytest.raises(
            ConfigurationError, match=r"first argument of a recipe must be a store \(cluster\.store\), not <.*Cluster"
        ):
            RECIPES[recipe](cluster, "name")


@pytest.mark.parametrize(
    ("make", "match"),
    [
        (lambda store: Lock(store, "a", ttl_s=TEXT), "ttl_s must be a number of seconds, not '10'"),
        (lambda store: Election(store, "a", ttl_s=-1), "ttl_s must be greater than 0, not -1"),
        (lambda store: Queue(store, "a", visibility_s=True), "visibility_s must be a number of seconds, not True"),
        (lambda store: Queue(store, "a", max_deliveries=TEXT), "max_deliveries must be an int of at least 1, not '10'"),
        (lambda store: Semaphore(store, "a", HALF), "limit must be an int of at least 1, not 0.5"),
        (lambda store: Barrier(store, "a", 0), "parties must be an int of at least 1, not 0"),
        (lambda store: ServiceRegistry(store, ttl_s=float("inf")), "ttl_s must be a number of seconds, not inf"),
        (lambda store: ServiceRegistry(store).balancer("a", retry_after_s=-1), "retry_after_s must be at least 0"),
    ],
)
async def test_invalid_numbers_are_refused(
    make: Callable[[Any], object], match: str, autojump_clock: trio.abc.Clock
) -> None:
    """Durations must be finite numbers, and counts must be ints. The error names the argument and its value."""
    async with Cluster("a") as cluster:
        with pytest.raises(ConfigurationError, match=match):
            make(cluster.store)


class Job(str, enum.Enum):  # noqa: UP042  # formatted, this one is not its value
    REPORTS = "reports"


async def test_a_str_enum_member_can_be_used_as_a_name(autojump_clock: trio.abc.Clock) -> None:
    """It is treated as its value, so the plain string names the same lock, queue, leadership and service."""
    async with Cluster("a") as cluster:
        store = cluster.store
        async with Lock(store, Job.REPORTS), cluster.leading(Job.REPORTS), Election(store, Job.REPORTS).campaign():
            with pytest.raises(trio.WouldBlock):
                async with Lock(store, "reports").acquire_nowait():
                    pass
            assert {"reports"} == {key.split("/")[-2] for key in store}
        await Queue(store, Job.REPORTS).put(1)
        async with Queue(store, "reports").take() as item:
            assert 1 == item
        registry = ServiceRegistry(store)
        async with registry.register(Job.REPORTS, "x:1"):
            assert ["reports"] == [endpoint.service for endpoint in registry.resolve("reports")] == registry.services()
