"""Python and type checkers detect a forgotten ``await``.

That requires native coroutine functions. A custom awaitable could raise an error when it is used as a condition, but it
would be invisible to ``inspect.iscoroutinefunction`` and to trio's view of what a task is waiting for.
"""

import inspect
import re
from pathlib import Path

import pytest

from replikv import Cluster, Store, TypedStore

PROGRAM = """
from replikv import Store, TypedStore

async def main(store: Store, users: TypedStore[int]) -> None:
    if store.get("flag"): ...
    if store.scoped("flags/").compare_and_set("a", 1, 2): ...
    if not users.get("ann"): ...
    store.put("flag", True)
    users.put("ann", 1)
    if await store.get("flag"): ...
    await store.put("flag", True)
"""


@pytest.mark.parametrize(
    "function",
    [
        *(getattr(Store, name) for name in ("get", "put", "delete", "increment", "compare_and_set", "txn", "barrier")),
        *(getattr(TypedStore, name) for name in ("get", "put", "delete", "compare_and_set", "barrier")),
        *(getattr(Cluster, name) for name in ("wait_leader", "wait_ready", "propose", "outcome", "backup", "snapshot")),
    ],
    ids=lambda function: function.__qualname__,
)
def test_every_awaitable_call_is_a_coroutine_function(function: object) -> None:
    """Python then warns if the call is never awaited."""
    assert inspect.iscoroutinefunction(function)


@pytest.mark.slow
def test_mypy_finds_a_forgotten_await(tmp_path: Path) -> None:
    """It finds a call without ``await`` by default, and one in a condition with ``truthy-bool``."""
    api = pytest.importorskip("mypy.api")
    program = tmp_path / "program.py"
    program.write_text(PROGRAM, "utf-8")
    said, _, _ = api.run(["--config-file=", "--enable-error-code=truthy-bool", str(program)])
    found = re.findall(r"program.py:(\d+): error: .*\[(.*)\]", said)
    assert [*((line, "truthy-bool") for line in "567"), *((line, "unused-coroutine") for line in "89")] == found, said
