"""What the tests of watches share."""

from typing import Any

import trio
import trio.testing

from replikv.machine import commands
from replikv.machine.values import encode_value
from replikv.store.change import Change
from replikv.store.watches.hub import WatchHub
from replikv.store.watches.watch import Watch


def put(key: str, value: object) -> bytes:
    return commands.encode_put(key.encode(), encode_value(value, 1000))


def update(**items: object) -> bytes:
    return commands.encode_update({key.encode(): encode_value(value, 1000) for key, value in items.items()})


async def take(changes: Watch, count: int) -> list[tuple[str, Any, int]]:
    """The next changes as (key, value, revision). Each must be available without further calls."""
    with trio.fail_after(10):  # never reached, unless a change is missing
        taken = [await anext(changes) for _ in range(count)]
    return [(change.key, change.value, change.revision) for change in taken]


def mark(revision: int) -> Change:
    return Change("", None, None, revision, "progress")


def assert_nothing_open(hub: WatchHub) -> None:
    assert (0, []) == (hub._open, list(hub._live))
    assert hub._pin is None


async def has_nothing(changes: Watch) -> bool:
    """Whether the next step would wait."""
    taken: list[Change] = []

    async def step() -> None:
        taken.append(await anext(changes))

    async with trio.open_nursery() as tasks:
        tasks.start_soon(step)
        await trio.testing.wait_all_tasks_blocked()
        tasks.cancel_scope.cancel()
    return not taken
