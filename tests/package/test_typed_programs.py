"""Programs with bound settings and jobs pass ``mypy --strict``."""

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
from typing import assert_type

from openfeature import api
from pydantic import Field
from pydantic_settings import BaseSettings

from replikv.openfeature import ReplikvProvider
from FACE import Cluster
from FACE.recipes import Run, Schedule

class Settings(BaseSettings):
    discount: int = Field(default=0, ge=0, le=90)

cluster = Cluster("a")
assert_type(cluster.bind("settings/", Settings()), Settings)
api.set_provider(ReplikvProvider(cluster))
schedule = Schedule(cluster)

@schedule.every(minutes=5)
async def refresh() -> None: ...

@schedule.cron("0 3 * * *", zone="Europe/Berlin", missed="all")
def report(run: Run) -> int:
    return assert_type(report(run), int) + run.token

@schedule.every(minutes=5)  # type: ignore[type-var]
def wrong(text: str) -> None: ...
"""

BOTH_APIS = """
from typing import assert_type

from replikv import aio, blocking, testing

async def use(cluster: aio.Cluster) -> None:
    assert_type(cluster.blocking, blocking.Cluster)
    assert_type(cluster.blocking.store.put("key", 1), int)
    assert_type(await cluster.blocking.aio.store.put("key", 1), int)
    async with testing.isolated(cluster), cluster.connect() as connected:
        assert_type(connected, aio.Cluster)
    with cluster.blocking.connect() as other, testing.override(ValueError(), args=()) as settings:
        assert_type(other, blocking.Cluster)
        assert_type(settings, ValueError)
"""

SENTINELS = """
from dataclasses import dataclass
from typing import Annotated, assert_type

from replikv import ABSENT, KEEP, NOT_SECRET, Change, TypedChange, aio, blocking

@dataclass
class Order:
    routing_key: Annotated[str, NOT_SECRET]

def use(store: blocking.Store, old: Order | ABSENT) -> None:
    orders = store.typed("orders/", Order)
    orders.compare_and_set("1", old, ABSENT, lease=KEEP)
    orders.put("1", Order(""), lease=ABSENT)  # type: ignore[arg-type]
    orders.compare_and_set("1", KEEP, old)  # type: ignore[arg-type]
    if (found := orders.get("1", ABSENT)) is not ABSENT:
        assert_type(found, Order)

def covariant(watch: aio.Watch[TypedChange[Order]]) -> aio.Watch[Change]:
    return watch
"""

TRANSACTIONS = """
from dataclasses import dataclass
from typing import Any, assert_type

from FACE import Store, Transaction, TypedEntry, TypedTransaction

@dataclass
class Quota:
    used: int

def use(store: Store, tx: Transaction) -> None:
    quotas = store.typed("quotas/", Quota)
    assert_type(store.local.get("a"), Any | None)
    assert_type(quotas.local.get("a"), Quota | None)
    assert_type(list(quotas.local.items()), list[tuple[str, Quota]])
    view = assert_type(tx.typed(quotas), TypedTransaction[Quota])
    assert_type((view["a"], view.get("a"), view.get("a", 0)), tuple[Quota, Quota | None, Quota | int])
    assert_type((view.entry("a"), list(view.values())), tuple[TypedEntry[Quota], list[Quota]])
    view.put("a", {"used": 1})  # type: ignore[arg-type]
    tx.typed(store)  # type: ignore[arg-type]
"""

RETURNS_IN_BLOCKS = """
import replikv
from replikv import aio, blocking
from replikv.testing.peers import Peers
from replikv.testing.thread_peers import ThreadPeers

async def on_trio() -> int:
    async with replikv.Cluster("a") as cluster, cluster.connect(), cluster.lock("a"), cluster.store.watch():
        return 1

async def on_asyncio() -> int:
    async with aio.Cluster("a") as cluster, cluster.connect(), cluster.lock("a"), cluster.store.watch():
        return 1

def on_threads() -> int:
    with blocking.Cluster("a") as cluster, cluster.connect(), cluster.lock("a"), cluster.store.watch():
        return 1

async def watches(store: replikv.Store, typed: replikv.TypedStore[Peers]) -> str:
    bare: replikv.Watch = store.watch()
    plain: replikv.Watch[replikv.Change] = bare
    narrow: replikv.Watch[replikv.TypedChange[Peers]] = typed.watch()
    return (await anext(plain)).key + (await anext(narrow)).key + next(store.keys())

async def in_tests() -> int:
    async with Peers():
        with ThreadPeers():
            return 1
"""


@pytest.mark.slow
def test_objects_and_functions_keep_their_types(tmp_path):
    """This holds for all three APIs. A function that cannot be a job is a type error, but returning inside ``with`` is
    not.
    """
    pytest.importorskip("mypy")
    files = {face: tmp_path / f"on_{face[-3:]}.py" for face in ("replikv", "replikv.aio", "replikv.blocking")}
    for face, file in files.items():
        file.write_text((PROGRAM + TRANSACTIONS).replace("FACE", face))
    files["both"] = tmp_path / "both.py"
    files["both"].write_text(BOTH_APIS)
    files["returns"] = tmp_path / "returns.py"
    files["returns"].write_text(RETURNS_IN_BLOCKS)
    files["sentinels"] = tmp_path / "sentinels.py"
    files["sentinels"].write_text(SENTINELS)
    options = ["--strict", "--follow-imports=silent", f"--cache-dir={tmp_path / 'cache'}"]
    command = [sys.executable, "-m", "mypy", *options, *files.values()]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    assert 0 == done.returncode, done.stdout
