"""The system calls of a peer, traced from outside: it makes every sync that is necessary, and no other.

This needs ``strace``, and permission to trace own processes.
"""

import functools
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

PROGRAM = """
import os
import sys

import structlog
import trio
import trio.testing
from replikv import Cluster, Settings


SETTLED_S = 1.5  # once per election timeout, the commit index is saved where it has grown


clock = trio.testing.MockClock(rate=1.0)


def mark(what):
    clock.rate = 0.0 if what in ("put", "together", "segment") else 1.0  # no timer adds a write to these
    os.write(1, f"MARK {what}\\n".encode())


async def main():
    settings = Settings(wal_segment_bytes=64 * 1024, trailing_entries=1)
    async with Cluster("a", data_dir=sys.argv[1], settings=settings) as cluster:
        await cluster.store.put("first", 0)
        await trio.sleep(SETTLED_S)
        await cluster.store.put("second", 0)  # returns after all earlier writes
        for number in range(5):
            mark("put")
            await cluster.store.put("key", number)
        mark("settling")
        await trio.sleep(SETTLED_S)
        mark("idle")
        await trio.sleep(0.5)
        await cluster.store.get("key")
        mark("together")
        async with trio.open_nursery() as nursery:
            for number in range(50):
                nursery.start_soon(cluster.store.put, f"key/{number}", number)
        mark("segment")
        for _ in range(3):
            await cluster.store.put("large", bytes(30 * 1024))
        mark("settling")
        await trio.sleep(SETTLED_S)
        mark("snapshot")
        await cluster.snapshot()
        await trio.sleep(0.5)
        mark("end")


structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
trio.run(main, clock=clock)
"""

TRACED = "trace=pwrite64,fdatasync,fsync,rename,unlink,write"
FLAGS = ("-f", "--seccomp-bpf", "-y", "-qq", "-s", "24", "-e", "signal=none", "-e", TRACED)
# The thread, the call, and its first argument: a path, or a descriptor with its path.
CALL = re.compile(r'^\d+ +(\w+)\((?:\d+<([^>]*)>|"([^"]*)")(?:, (.*))?')
MARK = re.compile(r'"MARK (\w+)')


@functools.cache
def reason_to_skip() -> str:
    """Why the test is skipped. Empty if processes can be traced here."""
    if shutil.which("strace") is None:
        return "there is no strace here"
    tried = subprocess.run(["strace", *FLAGS, "-o", "/dev/null", "true"], capture_output=True, check=False)
    return f"strace cannot trace: {tried.stderr.decode().strip()}" if tried.returncode or tried.stderr else ""


WRITE = ["pwrite64 segment", "fdatasync segment"]
"""The calls of a write to the log."""


@pytest.fixture(scope="module")
def phases(tmp_path_factory: pytest.TempPathFactory) -> dict[str, list[list[str]]]:
    """The calls in each occurrence of a phase, each with the kind of its file, such as "fdatasync segment"."""
    if reason_to_skip():
        pytest.skip(reason_to_skip())
    directory = tmp_path_factory.mktemp("traced")
    program, trace, data = directory / "program.py", directory / "trace", directory / "data"
    program.write_text(PROGRAM)
    done = subprocess.run(
        ["strace", *FLAGS, "-o", trace, sys.executable, program, data],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert (0, "") == (done.returncode, done.stderr)
    found: dict[str, list[list[str]]] = {}
    calls: list[str] = []
    for mark, call in _calls(trace.read_text(), data):
        if mark:
            calls = []
            found.setdefault(mark, []).append(calls)
        else:
            calls.append(call)
    return found


def _calls(trace: str, data: Path) -> Iterator[tuple[str, str]]:
    """Yields (phase, "") at the beginning of a phase, and ("", call) at the end of each call on the data directory."""
    unfinished: dict[str, str] = {}
    for printed in trace.splitlines():
        thread = printed.split(" ", 1)[0]
        if "<unfinished ...>" in printed:
            unfinished[thread] = printed
            continue
        line = unfinished.pop(thread) if " resumed>" in printed else printed
        match = CALL.match(line)
        if match is None:
            continue
        call, path = match[1], Path(match[2] or match[3])
        if call == "write":
            mark = MARK.search(line)
            if mark is not None:
                yield mark[1], ""
        elif path == data or data in path.parents:
            yield "", f"{call} {_kind(path, data)}"


def _kind(path: Path, data: Path) -> str:
    if path.suffix == ".tmp":
        return f"new {'segment' if path.name.startswith('segment') else path.name.split('.')[1]}"
    return {".wal": "segment", ".snap": "snapshot"}.get(path.suffix, str(path.relative_to(data)))


def by(calls: list[str], *kinds: str) -> list[str]:
    return [call for call in calls if call.split(" ", 1)[1] in kinds]


@pytest.mark.slow
def test_a_put_is_one_write_and_one_sync(phases: dict[str, list[list[str]]]) -> None:
    """Both complete before the put returns, even in a single-node cluster (etcd#14370)."""
    assert [WRITE] * 5 == phases["put"]


@pytest.mark.slow
def test_an_idle_peer_and_its_reads_cause_no_writes_or_syncs(phases: dict[str, list[list[str]]]) -> None:
    assert [[]] == phases["idle"]


@pytest.mark.slow
def test_concurrent_puts_share_syncs(phases: dict[str, list[list[str]]]) -> None:
    """There is one sync per write, and far fewer writes than puts."""
    (calls,) = phases["together"]
    syncs = len(calls) // len(WRITE)
    assert WRITE * syncs == calls
    assert 1 <= syncs <= 10


@pytest.mark.slow
def test_a_segment_is_durable_before_it_is_used(phases: dict[str, list[list[str]]]) -> None:
    """A segment is filled, synced and renamed, and its directory is synced, before the log writes to it."""
    (calls,) = phases["segment"]
    made = by(calls, "new segment", "wal")
    assert ["pwrite64 new segment", "fdatasync new segment"] == made[:2]
    assert ["pwrite64 new segment", "fsync new segment", "rename new segment", "fsync wal"] == made[2:6]
    frames = [call for call in calls if call in (*WRITE, "fsync wal")]
    assert [*WRITE, "fsync wal", *WRITE, *WRITE] == frames


@pytest.mark.slow
def test_a_snapshot_is_durable_before_segments_are_deleted(phases: dict[str, list[list[str]]]) -> None:
    """A snapshot is synced and renamed, and its directory is synced, before segments are deleted. Each deletion is
    synced.
    """
    (calls,) = phases["snapshot"]
    made = [call for call in by(calls, "new snap", "snapshots", "segment", "wal") if not call.startswith("pwrite64")]
    written, released = made[:3], made[3:]
    assert ["fsync new snap", "rename new snap", "fsync snapshots"] == written
    assert ["unlink segment", "fsync wal"] * (len(released) // 2) == released
    assert len(released) >= 2
