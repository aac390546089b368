"""A forked child closes the files and sockets of its parent's peers, and never affects those peers, however
it exits.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import trio
from support.tiers import slow

from replikv import Cluster
from replikv.demo.ports import free_ports

pytestmark = pytest.mark.posix("forks")

PATIENCE_S = 60.0
"""No program here takes so long, however busy the machine is."""

PROGRAM = """
import multiprocessing, os, sys, warnings
import trio
from replikv import Cluster, ClusterClosedError
from replikv.demo.ports import free_ports

warnings.simplefilter("ignore", DeprecationWarning)  # of a fork with threads

def check(cluster, lease):
    store = cluster.store
    calls = [
        lambda: store["key"], lambda: "key" in store, lambda: list(store), lambda: len(store), lambda: store.revision,
        cluster.status, cluster.doctor, lambda: cluster.is_leader, lambda: store.subscribe(print),
        lambda: cluster.machine_version, lambda: lease.remaining_s,
    ]
    for number, call in enumerate(calls):
        try:
            print("answered", number, call())
        except ClusterClosedError as exc:
            assert "was forked" in str(exc), exc
    held = []
    for name in os.listdir("/proc/self/fd"):
        try:
            held.append(os.readlink(f"/proc/self/fd/{name}"))
        except FileNotFoundError:  # that of the directory itself
            pass
    print("held", [name for name in held if name.startswith(os.getcwd() + "/")])

async def main():
    members = {name: f"127.0.0.1:{port}" for name, port in zip("ab", free_ports(2))}
    async with (
        Cluster("a", members=members, data_dir="a") as cluster,
        Cluster("b", members=members, data_dir="b") as other,
    ):
        await cluster.store.put("key", 1)
        await other.store.barrier()
        sys.stdout.flush()
        CHILD
        with trio.fail_after(30):
            for number in range(20):
                await cluster.store.put("key", number)
                await other.store.put("other", number)
        print("the parent goes on")

trio.run(main)
"""

FORKED = """
        child = os.fork()
        if not child:
            {end}
        print("status", (await trio.to_thread.run_sync(os.waitpid, child, 0))[1] >> 8)
"""


Run = Callable[[str], tuple[list[str], str]]
"""Runs the program with something to do in the middle: the lines that it prints, and what it says of errors."""


@pytest.fixture
def program(tmp_path: Path) -> Run:
    def run(child: str) -> tuple[list[str], str]:
        done = subprocess.run(
            [sys.executable, "-c", PROGRAM.replace("        CHILD\n", child)],
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
            check=False,
        )
        assert 0 == done.returncode, done.stderr
        return done.stdout.splitlines(), done.stderr

    return run


@pytest.mark.slow
@pytest.mark.linux("reads /proc")
def test_a_forked_worker_has_no_open_files_and_its_calls_raise(program: Run) -> None:
    """No file in the data directories stays open, and every use of the cluster raises an error that mentions
    the fork.
    """
    child = """
        async with cluster.store.lease(60) as lease:
            worker = multiprocessing.get_context("fork").Process(target=check, args=(cluster, lease))
            worker.start()
            await trio.to_thread.run_sync(worker.join)
            assert lease.remaining_s > 0
"""
    assert (["held []", "the parent goes on"], "") == program(child)


@pytest.mark.slow_cases(first=1)
@pytest.mark.parametrize(
    ("end", "status", "told"),
    [
        ("os._exit(3)", 3, ""),
        slow("sys.exit(3)", 3, ""),
        slow("return", 0, ""),
        slow("raise ValueError('mine')", 1, "ValueError: mine"),
        slow("await trio.sleep(1)", 1, "exit the child with os._exit()"),
        slow("await cluster.store.put('key', 2)", 1, "was forked"),
    ],
)
def test_the_parent_survives_any_exit_of_a_child(program: Run, end: str, status: int, told: str) -> None:
    """This also holds if the child returns to the event loop, which it shares with the parent."""
    lines, errors = program(FORKED.format(end=end))
    assert [f"status {status}", "the parent goes on"] == lines
    assert told in errors
    assert told or not errors


@pytest.mark.slow
def test_a_forked_child_can_run_its_own_cluster(program: Run) -> None:
    """The child is forked from a thread that has no event loop."""
    child = """
        def fork():
            child = os.fork()
            if not child:
                async def own():
                    async with Cluster("c", data_dir="c") as third:
                        await third.store.put("key", 3)
                        print("own", third.store["key"])
                trio.run(own)
                sys.stdout.flush()
                os._exit(0)
            os.waitpid(child, 0)
        await trio.to_thread.run_sync(fork)
"""
    assert (["own 3", "the parent goes on"], "") == program(child)


@pytest.mark.slow
def test_a_call_from_a_child_into_its_parents_event_loop_raises(program: Run) -> None:
    """A call through ``trio.from_thread`` would otherwise hang forever. The trio worker thread in the child exits
    normally.
    """
    child = """
        token = trio.lowlevel.current_trio_token()
        def fork():
            child = os.fork()
            if not child:
                for more in ({}, {"trio_token": token}):
                    try:
                        trio.from_thread.run(cluster.store.put, "key", 1, **more)
                    except ClusterClosedError as exc:
                        print("refused", "was forked" in str(exc))
                sys.stdout.flush()
                trio._core._thread_cache.IDLE_TIMEOUT = 0.1  # the child ends when its thread has been idle for so long
                return
            os.waitpid(child, 0)
        await trio.to_thread.run_sync(fork)
"""
    assert (["refused True", "refused True", "the parent goes on"], "") == program(child)


@pytest.mark.slow
def test_sigterm_terminates_a_worker_forked_inside_stop_on_signal(program: Run) -> None:
    """This holds however soon after the fork the signal arrives, and the parent still handles its own SIGTERM."""
    child = """
        import signal, time
        from replikv import stop_on_signal
        with stop_on_signal() as block:
            for number in range(20):
                worker = multiprocessing.get_context("fork").Process(target=time.sleep, args=(60,))
                worker.start()
                time.sleep(number / 10_000)
                worker.terminate()
                worker.join()
                assert -signal.SIGTERM == worker.exitcode, worker.exitcode
            assert not block.cancel_called
            signal.raise_signal(signal.SIGTERM)
            await trio.sleep_forever()
"""
    assert (["the parent goes on"], "") == program(child)


PARENT = """
import multiprocessing, os, sys, time
import trio
from replikv import Cluster

def work():
    print(os.getpid(), flush=True)  # the worker has closed its copies of the parent's files by now
    time.sleep(60)

async def main():
    async with Cluster("a", address=sys.argv[1], data_dir="a") as cluster:
        await cluster.store.put("key", 1)
        multiprocessing.get_context("fork").Process(target=work).start()
        await trio.sleep_forever()

trio.run(main)
"""


@pytest.mark.slow
async def test_a_killed_peer_can_restart_while_its_forked_worker_is_still_alive(tmp_path: Path) -> None:
    """The orphaned worker holds neither the data directory's lock nor the port."""
    [port] = free_ports(1)
    parent = subprocess.Popen(  # noqa: ASYNC220  # the test is about its end
        [sys.executable, "-c", PARENT, f"127.0.0.1:{port}"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        stdout=subprocess.PIPE,
    )
    assert parent.stdout is not None
    worker = int(await trio.to_thread.run_sync(parent.stdout.readline))
    try:
        parent.kill()
        parent.wait()
        parent.stdout.close()
        with trio.fail_after(PATIENCE_S):
            async with Cluster(data_dir=tmp_path / "a") as cluster:
                assert 1 == await cluster.store.get("key")
        os.kill(worker, 0)
    finally:
        os.kill(worker, signal.SIGKILL)
