"""Threaded programs exit cleanly on Ctrl-C at any point, on a signal, and if they never close their cluster."""

import contextlib
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.systems import INTERRUPTED, WINDOWS
from support.tiers import slow

from replikv.blocking import Cluster, stop_on_signal
from replikv.blocking.recipes import Lock
from replikv.bridge.loop import EXIT_TIMEOUT_S
from replikv.demo.ports import HOST, free_ports

PATIENCE_S = 60.0
"""No program here takes so long, however busy the machine is."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster("a", address=f"{HOST}:{free_ports(1)[0]}") as cluster, Lock(cluster.store, "of the test"):
        yield cluster


def end(cluster: Cluster, program: str, number: int | None = None) -> tuple[int, str, str]:
    """Run a program, and send it a signal when it says so. Returns its exit code, and the rest of what it prints."""
    own = cluster.status().members["a"].address
    command = [sys.executable, str(Path(__file__).with_name("ending.py")), program, own, f"{HOST}:{free_ports(1)[0]}"]
    if WINDOWS and number is not None:
        command.append(str(int(number)))
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert "now\n" == process.stdout.readline()
            if number is not None and not WINDOWS:
                process.send_signal(number)
            output, errors = process.communicate(timeout=PATIENCE_S)
        finally:
            process.kill()
    return process.returncode, output, errors


def left_behind(cluster: Cluster) -> list[str]:
    """The keys of locks that a program has held or waited for. A thread that never ends may keep "short"."""
    _, *more = cluster.store.keys("locks/of the test/")
    return [*more, *cluster.store.keys("locks/own/")]


WATCHING = """
from replikv.blocking import Cluster

with Cluster("a") as cluster:
    cluster.store["a"] = 1
    changes = cluster.store.watch(snapshot=True)
    print(next(changes).key)
"""


@pytest.mark.portable
def test_an_unclosed_watch_does_not_delay_interpreter_exit() -> None:
    """A global variable refers to the watch until the interpreter exits."""
    command = [sys.executable, "-u", "-c", WATCHING]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert "a\n" == process.stdout.readline()
            assert ("", "") == process.communicate(timeout=EXIT_TIMEOUT_S / 2)
        finally:
            process.kill()
    assert 0 == process.returncode


WATCHING_IN_A_DAEMON = """
import atexit, threading
from replikv.blocking import Cluster

cluster = Cluster("a")
cluster.start()
atexit.register(lambda: thread.join(0.2))  # after the finalizers of weakref, and before the end of the peer
watch = cluster.store.watch().__enter__()
thread = threading.Thread(target=next, args=[watch], daemon=True)
thread.start()
"""


@pytest.mark.slow
def test_a_daemon_thread_waiting_for_changes_prints_no_error_at_exit() -> None:
    command = [sys.executable, "-c", WATCHING_IN_A_DAEMON]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert ("", 0) == (ended.stderr, ended.returncode)


@pytest.mark.fast_cases(first=0)
@pytest.mark.slow_cases(first=1)
@pytest.mark.parametrize("program", ["wait_in_a_call", slow("wait_to_enter"), slow("work_in_a_body"), slow("leave")])
def test_ctrl_c_exits_the_program_at_any_point_and_releases_its_locks(program: str, cluster: Cluster) -> None:
    """KeyboardInterrupt is the only exception in the output."""
    code, _, errors = end(cluster, program, signal.SIGINT)
    assert INTERRUPTED == code, errors
    assert "KeyboardInterrupt" == errors.splitlines()[-1]
    assert 1 == errors.count("Traceback"), errors
    assert [] == left_behind(cluster)


@pytest.mark.parametrize("number", [signal.SIGTERM, slow(signal.SIGINT)])
def test_stop_on_signal_exits_its_with_block_without_an_error(number: int, cluster: Cluster) -> None:
    """The program continues after the ``with`` block, and its lock is released."""
    assert (0, "stopped\n", "") == end(cluster, "stop", number)
    assert [] == left_behind(cluster)


@pytest.mark.fast_cases(first=0)
@pytest.mark.parametrize(("program", "expected"), [("forget", 0), slow("leave_by_exit", 3), slow("fail", 1)])
def test_a_program_that_never_closes_its_cluster_shuts_down_gracefully(
    program: str, expected: int, cluster: Cluster
) -> None:
    """Its peer releases the lock that the program still holds."""
    code, _, errors = end(cluster, program)
    assert expected == code, errors
    assert ("ZeroDivisionError" if program == "fail" else "") == "".join(errors.splitlines()[-1:])
    assert [] == left_behind(cluster)


def test_stop_on_signal_handles_a_second_signal_if_the_first_was_swallowed() -> None:
    """Further signals are ignored while the ``with`` block is unwinding."""
    steps = []
    with stop_on_signal():
        with contextlib.suppress(BaseException):
            signal.raise_signal(signal.SIGTERM)
        steps.append("swallowed")
        try:
            signal.raise_signal(signal.SIGTERM)
            steps.append("not stopped")
        finally:
            signal.raise_signal(signal.SIGTERM)
            steps.append("cleaned up")
    assert ["swallowed", "cleaned up"] == steps
