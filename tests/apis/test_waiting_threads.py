"""A threaded program exits when it should, and not before."""

import contextlib
import signal
import threading
import time

import pytest
from support.costs import counting_calls
from support.programs import run_program

from replikv.blocking import Cluster, stop_on_signal
from replikv.blocking.waiting import POLLING_THREADS_MAX
from replikv.process.expiring import STEP_S

PROGRAM = """
import logging, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
from replikv.blocking import Cluster
from replikv.blocking.recipes import Election

logging.basicConfig(stream=sys.stdout, format="%(levelname)s %(message)s")
cluster = Cluster("a")
cluster.start()

def watch():
    for change in cluster.store.watch("key", since=0):
        print(change.value)
        seen.set()

def lead():
    with cluster.leading("job") as leadership:
        leadership.lost.wait()

def work():
    time.sleep(1.0)  # longer than waiting threads outlive the main thread by themselves
    cluster.store["key"] = "put after the end of the main thread"
    seen.wait()

seen = threading.Event()
for target in (watch, lead, work, cluster.lost.wait, lambda: list(Election(cluster.store, "job").observe())):
    threading.Thread(target=target).start()
ThreadPoolExecutor().submit(cluster.lost.wait)
"""


@pytest.mark.slow
def test_waiting_threads_exit_once_the_last_working_thread_has_finished(tmp_path):
    """None of them is a daemon thread, and the cluster is never closed."""
    put, *warnings = run_program(PROGRAM, tmp_path).splitlines()
    assert "put after the end of the main thread" == put
    assert warnings
    assert all(line.startswith("WARNING waiting thread ended with the program") for line in warnings)


AT_EXIT = """
import atexit
atexit.register(lambda: print(claim.lost.is_set()))
from replikv.blocking import Cluster

cluster = Cluster("a")
cluster.start()
claim = cluster.lock("job").__enter__()
"""


@pytest.mark.slow
def test_releasing_a_lock_at_interpreter_exit_sets_lost(tmp_path):
    """A daemon thread may still be relying on the lock."""
    assert "True\n" == run_program(AT_EXIT, tmp_path)


def test_a_clean_shutdown_wakes_non_daemon_threads_waiting_on_lost():
    """A daemon thread keeps waiting, because on waking it would terminate the process as if the peer had failed."""
    with Cluster("a") as cluster:
        daemon, other = (threading.Thread(target=cluster.lost.wait, daemon=daemon) for daemon in (True, False))
        daemon.start()
        other.start()
    other.join()
    assert (False, False, True) == (cluster.lost.wait(), cluster.lost.is_set(), daemon.is_alive())
    cluster.lost.set()
    daemon.join()


def test_stop_on_signal_escapes_a_loop_that_swallows_everything_but_exit_exceptions():
    """Waitress has such a loop."""
    caught = []
    with stop_on_signal():
        try:
            signal.raise_signal(signal.SIGTERM)
        except KeyboardInterrupt, SystemExit:
            raise
        except BaseException as exc:
            caught.append(exc)
        caught.append("went on")
    assert [] == caught


@pytest.mark.slow
def test_threads_do_not_poll_when_many_are_waiting():
    """Polling threads would all compete for the GIL after a pause."""
    count, wakeups = POLLING_THREADS_MAX + 1, []
    started = threading.Barrier(count + 1)

    def wait(changes):
        started.wait()
        with counting_calls() as calls:
            next(changes)
        wakeups.append(calls["PeerLoop.abandon_if_stalled"])

    with Cluster("a") as cluster, contextlib.ExitStack() as stack:
        watches = [stack.enter_context(cluster.store.watch("key")) for _ in range(count)]
        threads = [threading.Thread(target=wait, args=(each,), daemon=True) for each in watches]
        for thread in threads:
            thread.start()
        started.wait()
        time.sleep(6 * STEP_S)
        cluster.store["key"] = 1
        for thread in threads:
            thread.join()

    assert count == len(wakeups)
    assert 0 < sum(wakeups) <= 2 * count
