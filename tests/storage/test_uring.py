"""Writes that the kernel does in the background: they end as the same calls of a thread would."""

from __future__ import annotations

import errno
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.systems import LINUX

from replikv.raft.entries import Entry, HardState, SnapshotMetadata
from replikv.raft.membership import Membership
from replikv.raft.stable import Write
from replikv.storage.base import Identity
from replikv.storage.disk import DiskStorage
from replikv.storage.uring import IoUring

if LINUX:
    import fcntl

pytestmark = pytest.mark.linux("uses io_uring")

ORIGIN = SnapshotMetadata(0, 0, Membership.of_voters({"a": "10.0.0.1:7001"}))


@pytest.fixture
def ring() -> Iterator[IoUring]:
    ring = IoUring.open()
    if ring is None:
        pytest.skip("this system does not offer io_uring, or forbids it")
    yield ring
    ring.close()


def end(ring: IoUring) -> bool:
    assert ring.wait(10.0)
    return ring.end()


def test_bytes_are_written_where_they_belong(ring: IoUring, tmp_path: Path) -> None:
    """Also when the numbers of the ring begin again, after four writes."""
    with (tmp_path / "file").open("w+b") as file:
        for number in range(20):
            assert ring.begin(file.fileno(), bytearray([number] * 512), 512 * number)
            assert end(ring)
            assert not ring.ended
        assert b"".join(bytes([number] * 512) for number in range(20)) == file.read()


def test_a_write_that_fails_is_not_synced(ring: IoUring) -> None:
    with open("/dev/full", "r+b", buffering=0) as full:
        assert ring.begin(full.fileno(), bytearray(512), 0)
        assert not end(ring)


def test_a_sync_that_fails_is_an_error(ring: IoUring) -> None:
    """/dev/null takes every byte, and cannot be synced."""
    with open("/dev/null", "r+b", buffering=0) as null:
        assert ring.begin(null.fileno(), bytearray(512), 0)
        with pytest.raises(OSError, match=os.strerror(errno.EINVAL)):
            end(ring)


def test_closing_leaves_no_descriptor() -> None:
    """The thread of an earlier test may close some meanwhile."""
    before = os.listdir("/proc/self/fd") if os.path.exists("/proc/self/fd") else []
    for _ in range(3):
        if ring := IoUring.open():
            ring.close()
            ring.close()
    assert not before or set(before) >= set(os.listdir("/proc/self/fd"))


LOCKED = """
import fcntl, os, sys, time
from replikv.storage.uring import IoUring

lock, file = (os.open(f"{sys.argv[1]}/{name}", os.O_RDWR | os.O_CREAT) for name in ("lock", "file"))
fcntl.flock(lock, fcntl.LOCK_EX)
ring = IoUring()
ring.begin(file, bytearray(b"x") * (128 << 20), 0)
print("writing", flush=True)
time.sleep(60)
"""


@pytest.mark.usefixtures("ring")
def test_a_killed_process_keeps_its_lock_while_the_kernel_writes(tmp_path: Path) -> None:
    """Otherwise the write could overwrite what the next process on the directory has written."""
    (tmp_path / "file").touch()
    with subprocess.Popen([sys.executable, "-c", LOCKED, tmp_path], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert "writing\n" == process.stdout.readline()
        process.kill()
        with (tmp_path / "lock").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            size = (tmp_path / "file").stat().st_size
            time.sleep(0.2)  # real time, because the kernel would write
            assert size == (tmp_path / "file").stat().st_size


PRINTING = """
import json, os, sys, threading
from replikv.storage.uring import IoUring

{setup}

ring, file = IoUring(), os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
ring.begin(file, bytearray(32 << 20), 0)
send({{"text": "x" * (1 << 18)}})
"""

PRINT_IN_THREAD = """
def send(message):
    thread = threading.Thread(target=print, args=[json.dumps(message)])
    thread.start()
    thread.join()
"""


@pytest.mark.fast_cases(first=1)
@pytest.mark.usefixtures("ring")
@pytest.mark.parametrize(
    ("setup", "unbuffered"),
    [
        pytest.param("def send(message): print(json.dumps(message), flush=True)", "", id="buffered"),
        pytest.param(PRINT_IN_THREAD, "1", id="thread"),
        pytest.param("from replikv.demo.member import send_line as send", "1", id="demo"),
        pytest.param("from replikv.testing.chaos.member import send", "1", id="chaos"),
    ],
)
def test_a_long_line_reaches_a_pipe_whole_while_a_write_completes(tmp_path, setup, unbuffered):
    command = [sys.executable, "-c", PRINTING.format(setup=setup), tmp_path / "file"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=os.environ | {"PYTHONUNBUFFERED": unbuffered}) as child:
        child.stdout.peek(1)
        time.sleep(0.5)  # real time, in which the kernel completes the write while the pipe is full
        assert 1 << 18 == len(json.loads(child.stdout.read())["text"])


@pytest.mark.usefixtures("ring")
def test_the_log_has_the_same_bytes_as_with_a_thread(tmp_path: Path) -> None:
    """Also where a segment is full, a write is too large for the event loop, or there is nothing to write."""
    sizes = [10, 3_000, 0, 300_000, *[5_000] * 30, 1]
    logs, in_background = [], 0
    for name in ("kernel", "thread"):
        storage = DiskStorage(tmp_path / name, segment_bytes=64 * 1024, prepare_ahead=False)
        storage.initialize(Identity("c", "a", "i", "10.0.0.1:7001", "10.0.0.1:7001"), ORIGIN)
        for index, size in enumerate(sizes, 1):
            writes = [Write(HardState(index), (Entry(index, index, bytes(size)),)), Write()]
            if name == "kernel" and storage.begin(writes):
                assert storage.ring is not None
                assert storage.ring.wait(10.0)
                assert storage.finish()
                in_background += 1
            else:
                storage.write(writes)
        assert not storage.begin([Write()])
        storage.close()
        logs.append({path.name: path.read_bytes() for path in (tmp_path / name / "wal").iterdir()})
    assert logs[0] == logs[1]
    assert len(logs[0]) > 3
    assert in_background > 25
