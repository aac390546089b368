"""An application's tests that use freezegun. Each runs in its own process, since freezegun patches every module."""

import re

import pytest
from support.pages import ROOT
from support.projects import project, python  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project")]

CLIENT = """
from fastapi import FastAPI
from fastapi.testclient import TestClient
from replikv.aio import Cluster

cluster = Cluster.from_env()
app = FastAPI(lifespan=cluster.lifespan)

@app.post("/visits")
async def visit():
    return await cluster.store.increment("visits")

with freeze_time("2024-03-01"), TestClient(app) as client:
    assert client.post("/visits").json() == 1
"""

JUMPS = """
from replikv.blocking import Cluster

with Cluster.from_env() as cluster, cluster.lock("billing") as held:
    with freeze_time("2024-03-01") as frozen:
        frozen.move_to("2034-03-01")
        assert (1, False) == (cluster.store.increment("visits"), held.lost.is_set())
    assert (2, False) == (cluster.store.increment("visits"), held.lost.is_set())
"""

TIMEOUT = """
from concurrent.futures import ThreadPoolExecutor
from replikv.blocking import Cluster

with freeze_time("2024-03-01", IGNORE), Cluster.from_env() as cluster:
    with cluster.lock("billing"), ThreadPoolExecutor() as pool:
        assert isinstance(pool.submit(cluster.lock("billing", timeout_s=0.1).__enter__).exception(), TimeoutError)
"""

TRIO = """
import trio
from replikv import Cluster

async def main():
    async with Cluster.from_env() as cluster:
        assert await cluster.store.increment("visits") == 1

with freeze_time("2024-03-01", IGNORE):
    trio.run(main)
"""

LATE_IMPORT = """
with freeze_time("2024-03-01", IGNORE):
    from replikv.blocking import Cluster

    with Cluster.from_env() as cluster:
        assert cluster.store.increment("visits") == 1
"""

ASYNCIO_TIMEOUT = """
import asyncio, contextlib
from replikv.aio import Cluster

async def main():
    async with Cluster.from_env() as cluster, cluster.lock("billing"):
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(asyncio.create_task(cluster.lock("billing").__aenter__()), 0.1)

with freeze_time("2024-03-01", IGNORE, real_asyncio=True):
    asyncio.run(main())
"""

DATES = """
import contextlib, dataclasses, datetime, importlib, pkgutil, sys, typing, zoneinfo
import msgspec, pydantic

ZONE, STANDARD = zoneinfo.ZoneInfo("Europe/Paris"), (datetime.datetime, datetime.date)
EARLIER = {"at": datetime.datetime(2020, 1, 1, tzinfo=ZONE), "naive": [datetime.datetime(2020, 1, 1)], "on": None}

class Model(pydantic.BaseModel):
    at: datetime.datetime
    naive: list[datetime.datetime]
    on: datetime.date | None

class Struct(msgspec.Struct):
    at: datetime.datetime
    naive: list[datetime.datetime]
    on: datetime.date | None

@dataclasses.dataclass
class Order:
    at: typing.Annotated[datetime.datetime, ZONE]
    naive: list[datetime.datetime]
    on: datetime.date | None

@dataclasses.dataclass
class Sale:
    ends: datetime.datetime | None = None
    days: tuple[datetime.date, ...] = ()

def now():
    return {"at": datetime.datetime.now(ZONE), "naive": [datetime.datetime.now()], "on": datetime.date.today()}

def check(fields):
    from replikv.blocking import Cluster
    from replikv.blocking.recipes import Schedule

    cluster, sale = Cluster("a"), Sale()
    cluster.bind("sale/", sale)
    store, schedule = cluster.store, Schedule(cluster)

    @schedule.every(days=1)
    def report(run):
        store["reported"] = [run.due, datetime.date.today()]

    with cluster:
        store["plain"] = fields
        assert (fields, STANDARD[0]) == (store["plain"], type(store["plain"]["at"]))
        for kind in Order, Model, Struct:
            typed = store.typed(f"{kind.__name__}/", kind, version=2, upgrade={1: lambda old: old | fields})
            store[f"{kind.__name__}/old"] = {"schema-version": 1}
            typed["new"] = kind(**fields)
            assert kind(**fields) == typed["new"] == typed["old"]
            assert typed.compare_and_set("new", kind(**fields), kind(**EARLIER))
        store.update({"sale/ends": fields["at"], "sale/days": [fields["on"] or "2024-03-01"]})
        assert Sale(fields["at"], (fields["on"] or datetime.date(2024, 3, 1),)) == sale
        schedule.run_now("report")
        assert datetime.date.today() == store["reported"][1]

def import_everything():
    import replikv

    names = [module.name for module in pkgutil.walk_packages(replikv.__path__, "replikv.")]
    wanted = [name for name in names if not name.startswith(("replikv.testing", "replikv.web.django", "replikv.__"))]
    for name in wanted:
        with contextlib.suppress(ImportError):  # an extra is missing
            yield importlib.import_module(name)

if sys.argv[1:] == ["early"]:
    modules = list(import_everything())
with freeze_time("2024-03-01", IGNORE):
    modules, frozen = list(import_everything()), now()
    check(frozen)
    check(EARLIER)
check(frozen)
check(now())
kept = [
    (module.__name__, name)
    for module in modules
    for name, value in vars(module).items()
    if isinstance(value, type | tuple | frozenset | dict | datetime.date) and "FakeDate" in repr(value)
]
assert [] == kept, kept
"""


def run(program, *arguments):
    """Run a program, in which ``IGNORE`` stands for the argument that the manual recommends."""
    (ignore,) = set(re.findall(r"ignore=\[.*?\]", (ROOT / "docs" / "testing.md").read_text("utf-8")))
    done = python("-c", "from freezegun import freeze_time\n" + program.replace("IGNORE", ignore), *arguments)
    assert 0 == done.returncode, done.stderr


def test_a_service_starts_and_answers_while_time_is_frozen():
    run(CLIENT)


def test_a_lock_is_kept_when_frozen_time_jumps():
    run(JUMPS)


@pytest.mark.parametrize(
    "program", [TIMEOUT, TRIO, LATE_IMPORT, ASYNCIO_TIMEOUT], ids=["timeout", "trio", "late import", "asyncio timeout"]
)
def test_the_manuals_arguments_prevent_the_remaining_hangs(program):
    """These programs can hang under freezegun without the arguments that docs/testing.md recommends."""
    run(program)


@pytest.mark.parametrize(
    ("program", "imported"),
    [(DATES, "early"), (DATES, "late"), (DATES.replace(", IGNORE", ""), "early")],
    ids=["imported before", "imported while frozen", "without ignore"],
)
@pytest.mark.slow_cases("imported while frozen")
def test_dates_are_stored_and_read_during_and_after_a_freeze(program, imported):
    run(program, imported)
