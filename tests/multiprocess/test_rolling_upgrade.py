"""Processes of each released commit are replaced one by one, under load."""

import contextlib
import itertools
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
from harness.release_process import CURRENT, ReleaseProcess
from support.ports import ports_in_a_row
from support.releases import LATEST, check_out, releases_since
from support.tiers import long

from replikv.demo.ports import free_ports

RELEASES_WITHOUT_ORIGINS = ("2ebc7ca", "ff5da4e")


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


@pytest.mark.slow
@pytest.mark.slow_cases(first=1)
@pytest.mark.parametrize("commit", RELEASES_WITHOUT_ORIGINS)
def test_two_clusters_from_one_manifest_are_upgraded(tmp_path: Path, commit: str) -> None:
    """No acknowledged put is lost. Afterwards, the clusters stay separate even when an address moves from one to the
    other.
    """
    released = check_out(commit, tmp_path / "released")
    ports = iter(free_ports(6))
    members = {name: {node: f"127.0.0.1:{next(ports)}" for node in "abc"} for name in ("production", "staging")}
    now: dict[tuple[str, str], ReleaseProcess] = {}
    ever: dict[str, list[ReleaseProcess]] = {name: [] for name in members}

    def start(source: Path, name: str, node: str) -> None:
        arguments = {"name": name, "node_id": node, "members": members[name], "data_dir": tmp_path / name / node}
        now[name, node] = stack.enter_context(ReleaseProcess("upgraded.py", source, **arguments))
        ever[name].append(now[name, node])

    with contextlib.ExitStack() as stack:
        for source, nodes in ((released, "abc"), (CURRENT, "a"), (CURRENT, "b"), (CURRENT, "c")):
            assert not any(last_put(process)["origin"] for process in now.values())
            places = [(name, node) for name in members for node in nodes]
            for place in places:
                if place in now:
                    now[place].stop()
                start(source, *place)
            wait_puts(now[place] for place in places)
        for process in now.values():
            process.wait(lambda each: last_put(each)["origin"])
        origins = {(name, last_put(process)["origin"]) for (name, _), process in now.items()}
        assert 2 == len(origins) == len({origin for _, origin in origins})

        for name in members:
            now.pop((name, "b")).stop()
        members["production"]["b"] = members["staging"]["b"]
        start(CURRENT, "production", "b")
        now["staging", "a"].wait(lambda each: "bootstrapped with the same arguments" in str(last_put(each)["doctor"]))
        wait_puts(now.values())
        for (name, _), process in now.items():
            acknowledged = acknowledged_keys(ever[name])
            keys = read_keys(process)
            assert acknowledged <= keys
            assert {name} == {key.partition("/")[0] for key in keys}


@pytest.mark.slow
@pytest.mark.slow_cases("2ebc7ca-a", f"{LATEST}-a")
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
    """At least one victim is the leader when it is killed. Only the upgraded peers campaign as soon as the leader's
    connections close.
    """
    released = check_out(commit, tmp_path / "released")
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


@pytest.mark.slow
@pytest.mark.slow_cases(LATEST)
@pytest.mark.parametrize("commit", releases_since("1f7432b"))
def test_hosts_with_workers_are_upgraded_and_rolled_back(tmp_path, commit):
    """Workers of both releases take turns with a lock, under leaders of both releases, and lose no write."""
    released = check_out(commit, tmp_path / "released")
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
