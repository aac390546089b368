"""Processes of the previous release are replaced one by one, under load."""

import contextlib
import itertools
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
from harness.release_process import CURRENT, ReleaseProcess
from support.ports import ports_in_a_row
from support.releases import LATEST, source_of
from support.tiers import long

from replikv.demo.ports import free_ports

pytestmark = pytest.mark.slow


def wait_for_more(kind: str, count: int, processes: Iterable[ReleaseProcess]) -> None:
    """Wait until each process has reported ``count`` more events of this kind."""
    for process, target in [(process, len(process.events(kind)) + count) for process in processes]:
        process.wait(lambda each, target=target: len(each.events(kind)) >= target)


def wait_puts(processes: Iterable[ReleaseProcess]) -> None:
    wait_for_more("put", 20, processes)


def last_put(process: ReleaseProcess) -> dict[str, Any]:
    return process.events("put")[-1]


def acknowledged_keys(processes: Iterable[ReleaseProcess]) -> set[str]:
    return {put["key"] for process in processes for put in process.events("put")}


def read_keys(process: ReleaseProcess) -> set[str]:
    return set(process.request()["keys"])


@pytest.mark.parametrize("upgraded", ["a", long("ab")])
def test_a_mixed_cluster_survives_the_kill_of_each_member(tmp_path: Path, upgraded: str) -> None:
    """At least one victim is the leader when it is killed."""
    released = source_of(LATEST)
    members = {node: f"127.0.0.1:{port}" for node, port in zip("abc", free_ports(3), strict=True)}
    ever: list[ReleaseProcess] = []

    def start(node: str) -> ReleaseProcess:
        source = CURRENT if node in upgraded else released
        arguments = {"name": "mixed", "node_id": node, "members": members, "data_dir": tmp_path / node}
        ever.append(ReleaseProcess("upgraded.py", source, **arguments))
        return stack.enter_context(ever[-1])

    with contextlib.ExitStack() as stack:
        now = {node: start(node) for node in members}
        for node in "cba":
            wait_puts(now.values())
            now.pop(node).kill()
            wait_puts(now.values())
            now[node] = start(node)
        wait_puts([now["a"]])
        assert acknowledged_keys(ever) <= read_keys(now["a"])


def test_hosts_with_workers_are_upgraded_and_rolled_back(tmp_path):
    """Workers of both releases take turns with a lock, under leaders of both releases, and lose no write.

    The first upgraded leader enables the latest command version, so the rollback has to cope with it.
    """
    released = source_of(LATEST)
    members = {node: f"127.0.0.1:{ports_in_a_row(3)}" for node in "abc"}
    now, ever = {}, []

    def start(source, node):
        arguments = {"node_id": node, "members": members, "data_dir": str(tmp_path / node), "workers": True}
        return [
            stack.enter_context(ReleaseProcess("upgraded.py", source, name="workers", **arguments)) for _ in range(2)
        ]

    with contextlib.ExitStack() as stack:
        for source, nodes in [(released, "abc"), *itertools.product((CURRENT, released), "abc")]:
            for node in nodes:
                for process in now.get(node, ()):
                    process.stop()
                now[node] = start(source, node)
                ever += now[node]
            running = list(itertools.chain(*now.values()))
            wait_puts(running)
            wait_for_more("counted", 3, running)
        counted = [event["number"] for process in ever for event in process.events("counted")]
        assert len(counted) == len(set(counted))
        assert acknowledged_keys(ever) <= read_keys(running[0])
        assert {5} == {last_put(process)["version"] for process in running}
