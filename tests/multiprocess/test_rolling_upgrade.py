"""Processes of each released commit are replaced one by one, under load."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import pytest
from harness import PROGRAMS_DIR
from support.polling import wait_until
from support.ports import ports_in_a_row
from support.releases import check_out, releases_since
from support.tiers import long

import replikv
from replikv.demo.ports import free_ports

RELEASES_WITHOUT_ORIGINS = ("2ebc7ca", "ff5da4e")
CURRENT = Path(replikv.__file__).parents[1]


class Process:
    """Runs ``upgraded.py`` with the package in ``source``."""

    def __init__(self, source: Path, name: str, **arguments: object) -> None:
        self.source = source
        self.puts: list[str] = []
        self.counted: list[int] = []
        self.facts: dict[str, Any] = {}
        self.child = subprocess.Popen(
            [sys.executable, PROGRAMS_DIR / "upgraded.py", name, json.dumps(arguments)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**os.environ, "PYTHONPATH": str(source)},
        )
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        for line in self.child.stdout:
            facts = json.loads(line) if line.startswith(b"{") else {}
            self.facts.update(facts)
            if "put" in facts:
                self.puts.append(facts["put"])
            if "counted" in facts:
                self.counted.append(facts["counted"])

    def wait(self, condition: Callable[[Process], object]) -> None:
        wait_until(lambda: condition(self) or self.child.poll() is not None)
        assert self.child.poll() is None

    def read_keys(self) -> set[str]:
        os.write(self.child.stdin.fileno(), b"\n")
        self.wait(lambda _: "keys" in self.facts)
        return set(self.facts.pop("keys"))

    def stop(self) -> None:
        self.child.stdin.close()
        assert 0 == self.child.wait()

    def close(self) -> None:
        with self.child:
            self.child.kill()
            self._reader.join()


def wait_puts(processes: Iterable[Process]) -> None:
    """Wait until each process has completed 20 more puts."""
    for process, count in [(process, len(process.puts)) for process in processes]:
        process.wait(lambda each, count=count: len(each.puts) >= count + 20)
        assert Path(process.facts["package"]).is_relative_to(process.source)


@pytest.mark.slow
@pytest.mark.parametrize("commit", RELEASES_WITHOUT_ORIGINS)
def test_two_clusters_from_one_manifest_are_upgraded(tmp_path: Path, commit: str) -> None:
    """No acknowledged put is lost. Afterwards they stay apart when an address moves from one to the other."""
    released = check_out(commit, tmp_path / "released")
    ports = iter(free_ports(6))
    members = {name: {node: f"127.0.0.1:{next(ports)}" for node in "abc"} for name in ("production", "staging")}
    now: dict[tuple[str, str], Process] = {}
    ever: dict[str, list[Process]] = {name: [] for name in members}

    def start(source: Path, name: str, node: str) -> None:
        process = Process(source, name, node_id=node, members=members[name], data_dir=str(tmp_path / name / node))
        now[name, node] = stack.enter_context(contextlib.closing(process))
        ever[name].append(process)

    with contextlib.ExitStack() as stack:
        for source, nodes in ((released, "abc"), (CURRENT, "a"), (CURRENT, "b"), (CURRENT, "c")):
            assert not any(process.facts["origin"] for process in now.values())
            places = [(name, node) for name in members for node in nodes]
            for place in places:
                if place in now:
                    now[place].stop()
                start(source, *place)
            wait_puts(now[place] for place in places)
        for process in now.values():
            process.wait(lambda each: each.facts["origin"])
        origins = {(name, process.facts["origin"]) for (name, _), process in now.items()}
        assert 2 == len(origins) == len({origin for _, origin in origins})

        for name in members:
            now.pop((name, "b")).stop()
        members["production"]["b"] = members["staging"]["b"]
        start(CURRENT, "production", "b")
        now["staging", "a"].wait(lambda each: "bootstrapped with the same arguments" in str(each.facts["doctor"]))
        wait_puts(now.values())
        for (name, _), process in now.items():
            acknowledged = {key for each in ever[name] for key in list(each.puts)}
            keys = process.read_keys()
            assert acknowledged <= keys
            assert {name} == {key.partition("/")[0] for key in keys}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("commit", "upgraded"),
    [
        ("2ebc7ca", "a"),
        ("ff5da4e", "ab"),
        long("2ebc7ca", "ab"),
        long("ff5da4e", "a"),
        *[(commit, "a") for commit in releases_since("9b14919")],
        *[long(commit, "ab") for commit in releases_since("9b14919")],
    ],
)
def test_a_mixed_cluster_survives_the_kill_of_each_member(tmp_path: Path, commit: str, upgraded: str) -> None:
    """One of them leads when it is killed. Only the upgraded peers campaign when its connections close."""
    released = check_out(commit, tmp_path / "released")
    members = {node: f"127.0.0.1:{port}" for node, port in zip("abc", free_ports(3), strict=True)}
    ever: list[Process] = []

    def start(node: str) -> Process:
        source = CURRENT if node in upgraded else released
        ever.append(Process(source, "mixed", node_id=node, members=members, data_dir=str(tmp_path / node)))
        return stack.enter_context(contextlib.closing(ever[-1]))

    with contextlib.ExitStack() as stack:
        now = {node: start(node) for node in members}
        for node in "cba":
            wait_puts(now.values())
            now.pop(node).close()
            wait_puts(now.values())
            now[node] = start(node)
        wait_puts([now["a"]])
        assert {key for each in ever for key in list(each.puts)} <= now["a"].read_keys()


@pytest.mark.slow
@pytest.mark.parametrize("commit", releases_since("1f7432b"))
def test_hosts_with_workers_are_upgraded_and_rolled_back(tmp_path, commit):
    """Workers of both releases take turns with a lock, under leaders of both releases, and lose no write."""
    released = check_out(commit, tmp_path / "released")
    members = {node: f"127.0.0.1:{ports_in_a_row(3)}" for node in "abc"}
    now, ever = {}, []

    def start(source, node):
        arguments = {"node_id": node, "members": members, "data_dir": str(tmp_path / node), "workers": True}
        return [stack.enter_context(contextlib.closing(Process(source, "workers", **arguments))) for _ in range(2)]

    with contextlib.ExitStack() as stack:
        for source, nodes in [(released, "abc"), *itertools.product((CURRENT, released), "abc")]:
            for node in nodes:
                for process in now.get(node, ()):
                    process.stop()
                now[node] = start(source, node)
                ever += now[node]
            running = list(itertools.chain(*now.values()))
            wait_puts(running)
            for process, count in [(process, len(process.counted)) for process in running]:
                process.wait(lambda each, count=count: len(each.counted) >= count + 3)
        counted = [number for process in ever for number in list(process.counted)]
        assert len(counted) == len(set(counted))
        assert {key for process in ever for key in list(process.puts)} <= running[0].read_keys()
