"""Programs on threads that end in many ways: ``python ending.py PROGRAM ADDRESS``. See test_blocking_endings.py.

Each joins the cluster of the test, and prints a line when the test may send its signal. Windows cannot send a
signal to another process, so there the program raises it in a separate thread, as the console does for Ctrl-C.
"""

import signal
import sys
import threading
import time
from typing import Any

from replikv.blocking import Cluster, stop_on_signal
from replikv.blocking.recipes import Lock

PROGRAM, ADDRESS, OWN_ADDRESS, *OWN_SIGNAL = sys.argv[1:]

TTL_S = 600.0
"""Of all leases here: only an orderly end releases them in time."""


def say(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()
    if OWN_SIGNAL and line == "now":
        threading.Timer(0.1, signal.raise_signal, [int(OWN_SIGNAL[0])]).start()


def work() -> None:
    """In short steps: a signal that comes just before a wait does not interrupt it."""
    while True:
        time.sleep(0.05)


def new_cluster() -> Any:
    return Cluster("b", address=OWN_ADDRESS, join=[ADDRESS], learner=True)


def wait_in_a_call() -> None:
    with new_cluster() as cluster:
        watch = cluster.store.watch("never/")
        say("now")
        next(watch)


def wait_to_enter() -> None:
    """The test holds this lock."""
    with new_cluster() as cluster:
        say("now")
        with Lock(cluster.store, "of the test", ttl_s=TTL_S):
            pass


def work_in_a_body() -> None:
    with new_cluster() as cluster, Lock(cluster.store, "own", ttl_s=TTL_S):
        say("now")
        work()


def leave() -> None:
    """The end of the cluster takes time, since a thread is in a block."""
    entered = threading.Event()

    def hold() -> None:
        with Lock(cluster.store, "short", ttl_s=3.0):
            entered.set()
            threading.Event().wait()

    with new_cluster() as cluster:
        threading.Thread(target=hold, daemon=True).start()
        entered.wait()
        say("now")


def stop() -> None:
    with stop_on_signal(), new_cluster() as cluster, Lock(cluster.store, "own", ttl_s=TTL_S):
        say("now")
        work()
    say("stopped")


def forget() -> None:
    """No block is left, and the cluster is not closed."""
    cluster = new_cluster()
    cluster.start()
    Lock(cluster.store, "own", ttl_s=TTL_S).__enter__()
    cluster.store.subscribe(print, prefix="never/")
    watch = cluster.store.watch("never/")
    threading.Thread(target=lambda: next(watch, None), daemon=True).start()
    say("now")


def leave_by_exit() -> None:
    forget()
    sys.exit(3)


def fail() -> None:
    forget()
    raise ZeroDivisionError


globals()[PROGRAM]()
