"""A process does not import the tools and APIs that it does not use, and never imports in the peer's thread."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

UNUSED = {
    "multiprocessing",
    "replikv.blocking",
    "replikv.cli",
    "replikv.etcd",
    "replikv.offline",
    "replikv.testing",
    "structlog",
}

PROGRAM = """
import asyncio, dataclasses, json, sys, threading

class Spy:
    def find_spec(self, name, *_):
        if threading.current_thread() is not threading.main_thread():
            report["in other threads"].append(name)

report = {"in other threads": []}
sys.meta_path.insert(0, Spy())
import replikv.aio, replikv.aio.recipes

@dataclasses.dataclass
class Shop:
    discount: int = 0

async def main():
    async with replikv.aio.Cluster("a", data_dir="data") as cluster:
        await cluster.store.put("key", 1)
        await cluster.store.get("key")

        from replikv.aio.recipes import Barrier, Election, Queue, Schedule, ServiceRegistry
        shop = cluster.bind("shop/", Shop())
        await cluster.store.put("shop/discount", 5)
        await cluster.store.typed("shops/", Shop).put("first", shop)
        async with cluster.lock("lock"):
            await Queue(cluster.store, "queue").put(1)
        has_run = asyncio.Event()

        @Schedule(cluster).every(hours=1)
        async def job():
            has_run.set()

        await has_run.wait()
    report["used"] = list(sys.modules)

asyncio.run(main())
with open("report.json", "w") as file:
    json.dump(report, file)
"""


@pytest.mark.slow
def test_nothing_is_imported_in_the_peers_thread(tmp_path: Path) -> None:
    """An import in the peer's thread would stall the peer, and could deadlock with an import in the application."""
    subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, check=True, timeout=60)
    report = json.loads((tmp_path / "report.json").read_text("utf-8"))
    assert UNUSED & {*report["used"]} == set()
    assert report["in other threads"] == []


def test_the_opentelemetry_module_does_not_import_trio() -> None:
    program = "import sys, replikv.opentelemetry; assert 'trio' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
