"""Processes of the last release without command version 4 share a large map with current ones."""

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from harness.release_process import CURRENT, ReleaseProcess, files_in
from support.ports import ports_in_a_row
from support.releases import check_out

from replikv.demo.ports import free_ports

RELEASE = "9b14919"
SETTINGS = {"bulk_snapshot_keys": 10, "wal_segment_bytes": 1 << 20}
ITEMS = {f"key {number}": number for number in range(300)}


class Process(ReleaseProcess):
    """A process that runs ``large_map_peer.py``."""

    def ask(self, items: dict[str, int] | None = None, *, snapshot: bool = False) -> dict[str, Any]:
        """Write the items, and return the map and the command version. Retries while the cluster is unavailable."""
        return self.request(items=items, snapshot=snapshot)

    def wait_version(self, version: int) -> None:
        while self.ask()["version"] != version:
            pass


Start = Callable[..., Process]


@pytest.fixture
def start() -> Iterator[Start]:
    with contextlib.ExitStack() as stack:

        def start(source: Path, **arguments: object) -> Process:
            process = Process("large_map_peer.py", source, settings=SETTINGS, **arguments)
            stack.callback(process.kill)
            return process

        yield start


@pytest.fixture
def released(tmp_path: Path) -> Path:
    return check_out(RELEASE, tmp_path / "released")


@pytest.mark.slow
def test_workers_of_both_releases_share_a_data_directory(tmp_path: Path, start: Start, released: Path) -> None:
    """Each release starts while the other one runs the host's peer, and takes that peer over after a kill."""
    expected = dict(ITEMS)
    arguments = {"node_id": "one", "address": f"127.0.0.1:{ports_in_a_row(4)}", "data_dir": tmp_path / "one"}
    hosting = start(released, workers=True, **arguments).wait_started()
    hosting.ask(ITEMS)
    for number, source in enumerate([CURRENT, released, CURRENT]):
        worker = start(source, workers=True, **arguments).wait_started()
        assert worker.ask() == {"items": expected, "version": 2}
        hosting.kill()
        expected["takeovers"] = number
        assert worker.ask({"takeovers": number}) == {"items": expected, "version": 2}
        hosting = worker

    # This worker takes the slot of the last released one, whose membership has held the version back.
    worker = start(CURRENT, workers=True, **arguments).wait_started()
    worker.wait_version(4)
    assert "version 4" in start(released, workers=True, **arguments).read()["upgrade_required"]
    assert worker.ask()["items"] == expected


@pytest.mark.slow
def test_version_4_takes_effect_after_the_last_member_is_upgraded(tmp_path: Path, start: Start, released: Path) -> None:
    """Until then, each release loads the other's snapshots. Afterwards, the old release refuses to start and leaves the
    data untouched.
    """
    addresses = {node: f"127.0.0.1:{port}" for node, port in zip("abc", free_ports(3), strict=True)}

    def member(source: Path, node: str, *join: str) -> Process:
        seeds = [addresses[seed] for seed in join]
        return start(source, node_id=node, address=addresses[node], join=seeds, data_dir=tmp_path / node)

    a = member(released, "a").wait_started()
    a.ask(ITEMS)
    b = member(CURRENT, "b", "a").wait_started()
    c = member(released, "c", "b").wait_started()
    a.stop()
    a = member(CURRENT, "a").wait_started()
    for process in (a, b, c):
        assert process.ask(ITEMS) == {"items": ITEMS, "version": 2}

    c.stop()
    assert a.ask(ITEMS)["version"] == 2
    c = member(CURRENT, "c").wait_started()
    c.wait_version(4)
    assert c.ask(snapshot=True)["items"] == ITEMS
    c.stop()

    before = files_in(tmp_path / "c")
    refused = member(released, "c")
    assert "version 4" in refused.read()["upgrade_required"]
    refused.stop()
    assert files_in(tmp_path / "c") == before
    assert member(CURRENT, "c").wait_started().ask() == {"items": ITEMS, "version": 4}
