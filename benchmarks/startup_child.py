"""The programs that ``startup.py`` runs, each in a new interpreter, because imports are part of what it measures.

They use only replikv's public API, so that they also run with an earlier release.
"""

import os
import sys
import time

from replikv.blocking import Cluster

VALUE = "v" * 100
KEYS_PER_UPDATE = 1000


def fill(keys: int) -> None:
    """Write the keys from a single worker."""
    with Cluster.from_env() as cluster:
        for first in range(0, keys, KEYS_PER_UPDATE):
            numbers = range(first, min(first + KEYS_PER_UPDATE, keys))
            cluster.store.update({f"k/{number:08d}": VALUE for number in numbers})


def work(keys: int) -> None:
    """Run a worker. Print a line when it has started, and whether it runs the leader for each line of input."""
    with Cluster.from_env() as cluster:
        _check(cluster, keys)
        print("serving", flush=True)
        for _ in sys.stdin:
            print(cluster.is_leader, flush=True)


def snapshot(_keys: int) -> None:
    """Print the CPU time that a single peer needs to write a snapshot."""
    with _single_peer() as cluster:
        cluster.wait_leader()
        cluster.snapshot()  # the log may be long enough to have triggered one
        cluster.store["k/00000000"] = VALUE
        began = time.process_time()
        cluster.snapshot()
        print(time.process_time() - began, flush=True)


def restart(keys: int) -> None:
    """Print the CPU time that a single peer needs to start."""
    began = time.process_time()
    with _single_peer() as cluster:
        print(time.process_time() - began, flush=True)
        _check(cluster, keys)


def _single_peer() -> Cluster:
    # The stored port is reserved only while the workers run, so another cluster may have taken it since.
    return Cluster(data_dir=os.environ["REPLIKV_DATA_DIR"], listen="127.0.0.1:0")


def _check(cluster: Cluster, keys: int) -> None:
    if len(cluster.store) != keys:
        sys.exit(f"the map has {len(cluster.store)} keys instead of {keys}")


if __name__ == "__main__":
    {"fill": fill, "work": work, "snapshot": snapshot, "restart": restart}[sys.argv[1]](int(sys.argv[2]))
