"""How writes interact with signals and with the application's blocking system calls."""

import contextlib
import ctypes
import json
import os
import select
import signal
import subprocess
import sys

import pytest
import trio
from support.polling import wait_until

from replikv import Cluster
from replikv.storage.filesystem import OsFileSystem


@pytest.mark.linux("calls epoll_wait")
async def test_log_writes_do_not_interrupt_the_applications_system_calls(tmp_path):
    # Python's own wrapper would hide EINTR by retrying.
    epoll_wait, events = ctypes.CDLL(None).epoll_wait, ctypes.create_string_buffer(64)
    results = set()
    with select.epoll() as epoll:
        async with Cluster("a", data_dir=tmp_path) as cluster:
            for number in range(20):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(cluster.store.put, "key", number)
                    while nursery.child_tasks:
                        results.add(epoll_wait(epoll.fileno(), events, 1, 2))
                        await trio.lowlevel.checkpoint()

    assert {0} == results


WRITER = """
import sys, threading
from pathlib import Path
from replikv.storage.filesystem import OsFileSystem

lock, log = (OsFileSystem().open(Path(sys.argv[1], name)) for name in ("lock", "log"))
assert lock.try_lock()
threading.Thread(target=log.pwrite, args=[bytes(128 << 20), 0]).start()
sys.stdin.read()
"""


@pytest.mark.posix("sends SIGKILL")
def test_a_killed_process_writes_nothing_after_its_lock_is_released(tmp_path):
    """Such a write could overwrite the data of the next process that uses the directory."""
    lock, log = (OsFileSystem().open(tmp_path / name, create=True) for name in ("lock", "log"))
    with contextlib.closing(lock), contextlib.closing(log):
        with subprocess.Popen([sys.executable, "-c", WRITER, tmp_path], stdin=subprocess.PIPE) as writer:
            wait_until(log.size)
            writer.kill()
            wait_until(lock.try_lock)
            size = log.size()

        assert size == log.size()


@pytest.mark.portable
@pytest.mark.posix("sends SIGSTOP")
@pytest.mark.parametrize(("package", "send"), [("demo", "send_line"), ("testing.chaos", "send")])
def test_a_member_that_is_paused_on_a_full_pipe_sends_its_whole_line(package, send):
    program = f"from replikv.{package}.member import {send}; {send}(dict(text='x' * 2**21))"
    with subprocess.Popen([sys.executable, "-u", "-c", program], stdout=subprocess.PIPE) as member:
        member.stdout.peek(1)
        member.send_signal(signal.SIGSTOP)
        os.waitpid(member.pid, os.WUNTRACED)
        member.send_signal(signal.SIGCONT)

        assert 2**21 == len(json.loads(member.stdout.read())["text"])
