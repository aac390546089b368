"""Three processes share a job queue, on threads. One is killed in the middle of a job, and one job always fails.

python examples/job_queue.py      starts three processes, and restarts any that are killed
python examples/job_queue.py a    runs one process: start a, b and c in three terminals; stop with SIGTERM or Ctrl-C

Jobs are delivered at least once: if a process dies, its job is redelivered. The result is written atomically with the
acknowledgement, so it is written exactly once.
"""

import logging
import os
import signal
import subprocess
import sys
import tempfile
import time

from replikv.blocking import ABSENT, Cluster, Put, stop_on_signal
from replikv.blocking.recipes import Queue

MEMBERS = {"a": "127.0.0.1:7001", "b": "127.0.0.1:7002", "c": "127.0.0.1:7003"}
PICTURES = ["ant.png", "bear.png", "broken.png", "cat.png", "dog.png", "eel.png"]


# -- the application ---------------------------------------------------------------------------------------------------


def run_process(name: str, directory: str) -> None:
    with stop_on_signal(), Cluster(name, members=MEMBERS, data_dir=directory) as cluster:
        # A dead process's job is redelivered after 3 s. The default is 30 s.
        queue = Queue(cluster.store, "thumbnails", visibility_s=3, max_deliveries=3)
        if name == "a" and cluster.store.compare_and_set("enqueued", ABSENT, True):  # not again after a restart
            queue.put_many(PICTURES)
        while True:
            try:
                with queue.receive() as delivery:
                    size = shrink(delivery.item, delivery.count)
                    delivery.acknowledge(Put(f"thumbnails/{delivery.item}", size))
                    report(f"{name}: done {delivery.item}, delivery {delivery.count}")
            except ValueError as exc:  # the job is redelivered after a backoff; move on to the next one
                report(f"{name}: {exc}")
            for dead in queue.dead_items():
                report(f"{name}: set aside {dead.item} after {dead.deliveries} deliveries")


def shrink(picture: str, count: int) -> int:
    """Process one picture. To simulate failures, broken.png always raises, and bear.png kills the process once."""
    time.sleep(0.2)
    if picture == "broken.png":
        raise ValueError(f"{picture} is not a picture")
    if picture == "bear.png" and count == 1:
        os.kill(os.getpid(), signal.SIGKILL)  # simulate the kernel's OOM killer
    return len(picture)


def report(line: str) -> None:
    os.write(sys.stdout.fileno(), f"{line}\n".encode())  # a single write, so lines from different processes never mix


# -- a supervisor for three processes ----------------------------------------------------------------------------------


def run_three(directory: str) -> None:
    finished: set[str] = set()
    deadline = time.monotonic() + 50
    with open(f"{directory}/output", "a") as output, open(output.name) as lines:

        def start(name: str) -> subprocess.Popen[bytes]:
            return subprocess.Popen([sys.executable, __file__, name, f"{directory}/{name}"], stdout=output)

        processes = {name: start(name) for name in MEMBERS}
        try:
            while len(finished) < len(PICTURES):
                if time.monotonic() > deadline:
                    sys.exit("the jobs did not finish in time")
                time.sleep(0.05)
                text = lines.read()
                print(text, end="")
                finished.update(each for each in PICTURES if f"done {each}" in text or f"aside {each}" in text)
                for name, process in processes.items():
                    if process.poll() == -signal.SIGKILL:
                        print(f"{name} was killed by SIGKILL; restarting it")
                        processes[name] = start(name)
        finally:
            for process in processes.values():
                process.terminate()
                process.wait()
    print("all jobs are done or set aside:", sorted(finished))


if __name__ == "__main__":
    # replikv logs through the standard library. Show only errors, because the failures are intentional.
    logging.getLogger("replikv").setLevel(logging.ERROR)
    match sys.argv[1:]:
        case []:
            with tempfile.TemporaryDirectory() as directory:
                run_three(directory)
        case [name]:
            run_process(name, f"state/{name}")
        case [name, directory]:
            run_process(name, directory)
        case _:
            sys.exit(__doc__)
