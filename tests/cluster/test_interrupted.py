"""Ctrl-C raises KeyboardInterrupt only in the application's tasks, never in replikv's."""

import contextlib
import socket
import sys
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

import pytest
import trio

import replikv
from replikv import Cluster, Settings
from replikv.recipes import Lock, ServiceRegistry

OWN = str(Path(replikv.__file__).parent)
TRIO = str(Path(trio.__file__).parent)


class Roots(trio.abc.Instrument):
    """The first functions of all tasks that replikv starts, or trio for it."""

    def __init__(self) -> None:
        self.codes: set[CodeType] = set()

    def task_spawned(self, task: trio.lowlevel.Task) -> None:
        code = task.coro.cr_code
        if task.parent_nursery is not None and code.co_filename.startswith((OWN, TRIO)):
            self.codes.add(code)


@contextlib.contextmanager
def noting_unprotected(unprotected: set[str]) -> Iterator[None]:
    """Record the tasks in which trio would raise KeyboardInterrupt. Functions that a protected task calls are
    protected, too."""
    roots = Roots()

    def note(frame: FrameType, event: str, _: Any) -> None:
        if event == "call" and frame.f_code in roots.codes and not trio.lowlevel.currently_ki_protected():
            unprotected.add(f"{frame.f_code.co_filename}:{frame.f_code.co_firstlineno}")

    trio.lowlevel.add_instrument(roots)
    sys.setprofile(note)
    try:
        yield
    finally:
        sys.setprofile(None)
        trio.lowlevel.remove_instrument(roots)


def free_addresses(count: int) -> list[str]:
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{each.getsockname()[1]}" for each in sockets]


@pytest.mark.slow
async def test_no_task_of_a_peer_can_be_interrupted(tmp_path: Path) -> None:
    """This covers elections, puts, snapshots, leases, a joining peer and shutdown, on disk and over TCP. Only a
    callback can be interrupted.
    """
    unprotected: set[str] = set()
    callbacks: set[bool] = set()
    members = dict(zip("abc", free_addresses(3), strict=True))
    settings = Settings(snapshot_log_entries=50, trailing_entries=10)
    with noting_unprotected(unprotected):
        async with contextlib.AsyncExitStack() as stack:
            a, b, _ = [
                await stack.enter_async_context(
                    Cluster(name, members=members, data_dir=tmp_path / name, settings=settings)
                )
                for name in members
            ]
            a.store.subscribe(lambda _: callbacks.add(trio.lowlevel.currently_ki_protected()))
            for number in range(60):
                await a.store.put(f"{number}", number)
            await a.snapshot()
            async with Lock(b.store, "it"), ServiceRegistry(b.store).register("it", "host:1"):
                await a.transfer_leadership("b")
            (address,) = free_addresses(1)
            async with Cluster("d", address=address, join=list(members.values()), settings=settings) as d:
                await d.store.barrier()
    assert set() == unprotected
    assert {False} == callbacks
