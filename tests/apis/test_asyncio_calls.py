"""Every call of ``replikv.aio`` works, and leaves nothing behind when it is cancelled."""

from __future__ import annotations

import importlib
import inspect
from collections.abc import Iterator
from pathlib import Path

import pytest
from asyncio_calls import CASES, Case, Scene, Tally
from asyncio_runs import SETTINGS, run

from replikv import MemoryNetwork
from replikv.aio import Cluster, MemoryTransport

ELSEWHERE = {
    # Declarations, which the tests of bound settings and of jobs use on every face
    *("Cluster.bind", "Cluster.on_change", "Schedule.cron", "Schedule.every"),
    # tests/recipes/test_schedule_control.py, tests/cluster/test_connect.py and test_both_apis.py
    *("Schedule.start", "Schedule.stop", "Schedule.run_now", "Cluster.connect", "Cluster.blocking"),
    # test_short_forms.py
    *("Cluster.from_env", "Cluster.lifespan", "Cluster.lead", "Cluster.lock"),
    # A peer's life: test_asyncio_clusters.py
    *("Cluster.run", "Cluster.start", "Cluster.shutdown", "Cluster.shutdown_all", "Cluster.__aenter__"),
    # It listens at a port: test_asyncio_clusters.py
    *("EtcdGateway.__aenter__", "EtcdGateway.address", "EtcdGateway.run"),
}


def public_names() -> Iterator[str]:
    """``Class.member`` of everything that ``replikv.aio`` adds to the names of ``replikv``."""
    for package in ("replikv.aio", "replikv.aio.recipes", "replikv.aio.etcd"):
        module = importlib.import_module(package)
        for cls in (getattr(module, name) for name in module.__all__):
            if inspect.isclass(cls) and cls.__module__.startswith("replikv.aio"):
                for member in dir(cls):
                    if not member.startswith("_") or member in ("__aenter__", "__anext__"):
                        yield f"{cls.__name__}.{member}"


def test_the_cases_cover_every_public_call() -> None:
    """The cases cover exactly the public names."""
    tested = {name for case in CASES for name in case.covers}
    assert set() == tested & ELSEWHERE
    assert sorted(public_names()) == sorted(tested | ELSEWHERE)


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_a_call_works(case: Case, tmp_path: Path) -> None:
    """Each call has its effect and its result, in an asyncio program."""

    async def main() -> None:
        transport = MemoryTransport(MemoryNetwork())
        members = {"a": "memory-a"}
        async with Cluster("a", members=members, transport=transport, machine=Tally(), settings=SETTINGS) as cluster:
            await cluster.store.update({"a": 1, "b": 2})
            await case.call(Scene(cluster, tmp_path))

    run(main)
