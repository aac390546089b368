"""On file systems whose locks are not exclusive, a process does not touch a data directory while that directory's peer
responds.
"""

import contextlib
import os
import re
import shutil
import socket
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from harness import PROGRAMS_DIR
from support.control_sockets import write_address_file
from support.polling import wait_until
from support.ports import ports_in_a_row
from support.releases import LATEST, source_of
from support.tiers import long, slow

from replikv import DataDirInUseError, Settings
from replikv.blocking import Cluster
from replikv.offline.recover import recover
from replikv.offline.restore import export_map, import_map
from replikv.storage.disk import DiskStorage
from replikv.storage.verification import verify

pytestmark = pytest.mark.linux("reads /proc")

WORKER = "enter(Cluster.from_env())"
COMMAND = "enter(Cluster.from_env().connect())"
PLAIN = "enter(Cluster('a', data_dir='data'))"
RENAMED_SOCKET = "enter(Cluster('a', data_dir='data', settings=Settings(control_socket='admin')))"
INCREMENT = "cluster.store.increment('n')"

REFUSAL = "DataDirInUseError: .* named volume"


@pytest.fixture
def start(tmp_path):
    def start(*, weak="lock", sockets=False, **variables):
        variables |= {"WEAK": weak, "NO_SOCKETS": "" if sockets else "1"}
        process = subprocess.Popen(
            [sys.executable, PROGRAMS_DIR / "weak_locks.py"],
            cwd=tmp_path,
            env=os.environ | {"REPLIKV_DATA_DIR": "data"} | variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
        )
        cleanup.callback(cleanup.enter_context(process).kill)
        return process

    with contextlib.ExitStack() as cleanup:
        yield start


def ask(process, expression):
    process.stdin.write(expression.encode() + b"\n")
    return process.stdout.readline().decode().strip()


def kill(process):
    process.kill()
    process.wait()


def inodes(directory):
    return {path: path.stat().st_ino for name in ("*.sock", "local.json", "meta") for path in directory.rglob(name)}


@pytest.mark.fast_cases(first=1)
@pytest.mark.slow_cases(first=1)
@pytest.mark.parametrize("sockets", [False, slow(True)])
@pytest.mark.parametrize(
    ("running", "starting"),
    [(WORKER, [WORKER, COMMAND, PLAIN]), (PLAIN, [PLAIN, WORKER, COMMAND]), (RENAMED_SOCKET, [RENAMED_SOCKET])],
    ids=["worker", "plain", "renamed socket"],
)
def test_a_second_process_is_refused_until_the_first_is_gone(start, tmp_path, running, starting, sockets):
    first, second = start(sockets=sockets), start(sockets=sockets)
    assert "1" == ask(first, running)
    before = inodes(tmp_path)
    for attempt in starting:
        assert re.match(REFUSAL, ask(second, attempt))
    assert before.items() <= inodes(tmp_path).items()
    assert "2" == ask(first, INCREMENT)

    ask(first, "fork()")
    kill(first)
    assert "3" == ask(second, running)


@pytest.mark.fast_cases(first=0)
@pytest.mark.parametrize(
    ("weak", "attempt"),
    # A worker that has a slot of its own may join the first one's peer before its takeover is refused.
    [("/1/lock", WORKER), ("/(0|data)/lock", "run_until_failure(Cluster.from_env())")],
    ids=["slot", "takeover"],
)
@pytest.mark.parametrize("has_address", [False, slow(True)])
def test_a_worker_is_refused_if_only_some_locks_fail(start, tmp_path, weak, attempt, has_address):
    variables = {"REPLIKV_NODE": "a", "REPLIKV_ADDRESS": f"127.0.0.1:{ports_in_a_row(3)}"} if has_address else {}
    first, second = (start(weak=weak, sockets=True, **variables) for _ in range(2))
    assert "1" == ask(first, WORKER)
    before = inodes(tmp_path)
    assert re.match(REFUSAL, ask(second, attempt))
    assert before == inodes(tmp_path)
    assert "2" == ask(first, INCREMENT)


@pytest.mark.slow
@pytest.mark.parametrize("sockets", [False, long(True)])
def test_a_peer_of_the_previous_release_is_protected(start, sockets):
    old, new = start(sockets=sockets, PYTHONPATH=str(source_of(LATEST))), start(sockets=sockets)
    assert "1" == ask(old, WORKER)
    for attempt in (WORKER, COMMAND, PLAIN):
        assert re.match(REFUSAL, ask(new, attempt))
    kill(old)
    assert "2" == ask(new, WORKER)


def test_offline_commands_are_refused(start, tmp_path):
    assert "1" == ask(start(), PLAIN)
    empty_export = [b'{"format": "replikv-export", "format-version": 1, "revision": 1}']
    for command in (
        verify,
        export_map,
        lambda path: recover(path, {"a": None}),
        lambda path: import_map(empty_export, path, "a"),
    ):
        with pytest.raises(DataDirInUseError, match="named volume"):
            command(tmp_path / "data")
    (tmp_path / "data/lock").unlink()
    with pytest.raises(DataDirInUseError, match="stop the peer"):
        verify(tmp_path / "data")


@pytest.mark.slow
def test_a_peer_that_is_waiting_to_join_is_protected(start, tmp_path):
    port = ports_in_a_row(3)
    joining = f"enter(Cluster('a', data_dir='data', address='127.0.0.1:{port}', join=['127.0.0.1:{port + 1}']))\n"
    start().stdin.write(joining.encode())
    wait_until((tmp_path / "data/control.sock.tmp").exists)
    with pytest.raises(DataDirInUseError, match="named volume"):
        DiskStorage(tmp_path / "data").close()


@pytest.mark.portable
def test_a_copy_of_a_running_peers_directory_starts(start, tmp_path):
    assert "1" == ask(start(), WORKER)
    shutil.copytree(tmp_path / "data", tmp_path / "copy", ignore=shutil.ignore_patterns("*.tmp"))
    assert "2" == ask(start(REPLIKV_DATA_DIR="copy"), WORKER)


def test_a_control_socket_outside_the_directory_may_belong_to_another_peer(tmp_path):
    settings = Settings(control_socket="../shared.sock")
    with (
        Cluster("a", data_dir=tmp_path / "a", settings=settings),
        Cluster("b", data_dir=tmp_path / "b", settings=settings) as second,
    ):
        assert 1 == second.store.increment("n")


@pytest.mark.parametrize(
    "reply", [b"", b'{"replikv-control": 1}\n' * 10, slow(None)], ids=["closes", "talks", "silent"]
)
def test_an_unrelated_program_on_the_port_does_not_block_a_start(tmp_path, reply):
    def serve():
        if reply is not None:
            with listener.accept()[0] as client:
                client.recv(100)
                client.sendall(reply)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        write_address_file(tmp_path / "control.sock", listener)
        threading.Thread(target=serve, daemon=True).start()
        with Cluster("a", data_dir=tmp_path) as cluster:
            assert 1 == cluster.store.increment("n")


@pytest.mark.slow
def test_a_socket_that_a_forked_child_keeps_open_does_not_block_a_start(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with socket.create_server("control.sock", family=socket.AF_UNIX), Cluster("a", data_dir=Path.cwd()) as cluster:
        assert 1 == cluster.store.increment("n")
