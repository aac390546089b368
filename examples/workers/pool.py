"""A counter shared by all processes of a multiprocessing pool, with any start method. Run ``python pool.py``."""

import multiprocessing
import sys

from replikv.blocking import Cluster

cluster = Cluster("a", address="127.0.0.1:7001", data_dir="state", workers=True)


def start() -> None:
    cluster.start()


def count(name: str) -> int:
    return cluster.store.increment(name)


if __name__ == "__main__":
    method = sys.argv[1] if len(sys.argv) > 1 else None
    with multiprocessing.get_context(method).Pool(3, initializer=start) as pool:
        counts = pool.map(count, ["jobs"] * 100)
        pool.close()
        pool.join()  # lets the workers shut down gracefully
    print(f"{max(counts)} jobs were counted")
