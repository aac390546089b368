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

DATETIMES = """
import datetime, pytest
from replikv import EncodingError
from replikv.blocking import Cluster
from replikv.blocking.recipes import Schedule

cluster = Cluster("a")
schedule = Schedule(cluster)

@schedule.every(days=1)
def report():
    cluster.store["reported"] = datetime.datetime.now().isoformat()

with freeze_time("2024-03-01", IGNORE), cluster:
    schedule.run_now("report")
    assert cluster.store["reported"] == "2024-03-01T00:00:00"
    with pytest.raises(EncodingError):
        cluster.store["reported"] = datetime.datetime.now(datetime.UTC)
"""


def run(program):
    """Run a program, in which ``IGNORE`` stands for the argument that the manual recommends."""
    (ignore,) = set(re.findall(r"ignore=\[.*?\]", (ROOT / "docs" / "testing.md").read_text("utf-8")))
    done = python("-c", "from freezegun import freeze_time\n" + program.replace("IGNORE", ignore))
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


def test_a_job_sees_the_frozen_date_and_can_store_it_only_as_text():
    run(DATETIMES)
