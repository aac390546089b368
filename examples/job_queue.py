"""Three processes share a job queue. One process is killed in the middle of a job, and one job always fails.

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

import trio

from replikv import Cluster, Put, stop_on_signal
from replikv.recipes import Queue

MEMBERS = {"a": "127.0.0.1:7001", "b": "127.0.0.1:7002", "c": "127.0.0.1:7003"}
PICTURES = ["ant.png", "bear.png", "broken.png", "cat.png", "dog.png", "eel.png"]


# -- the application ---------------------------------------------------------------------------------------------------


async def run_process(name: str, directory: str) -> None:
    with stop_on_signal():
        async with Cluster(name, members=MEMBERS, data_dir=directory) as cluster:
            # A dead process's job is redelivered after 3 s. The default is 30 s.
            queue = Queue(cluster.store, "thumbnails", visibility_s=3, max_deliveries=3)
            if name == "a" and await cluster.store.setdefault("enqueued-by", os.getpid()) == os.getpid():
                await queue.put_many(PICTURES)
            while True:
                try:
                    async with queue.receive() as delivery:
                        size = await shrink(delivery.item, delivery.count)
                        await delivery.acknowledge(Put(f"thumbnails/{delivery.item}", size))
                        print(f"{name}: done {delivery.item}, delivery {delivery.count}", flush=True)
                except ValueError as exc:  # the job is redelivered after a delay; move on to the next one
                    print(f"{name}: {exc}", flush=True)
                for dead in queue.dead_items():
                    print(f"{name}: set aside {dead.item} after {dead.deliveries} deliveries", flush=True)


async def shrink(picture: str, count: int) -> int:
    """Process one picture. To simulate failures, broken.png always raises, and bear.png kills the process once."""
    await trio.sleep(0.2)
    if picture == "broken.png":
        raise ValueError(f"{picture} is not a picture")
    if picture == "bear.png" and count == 1:
        os.kill(os.getpid(), signal.SIGKILL)  # simulate the kernel's OOM killer
    return len(picture)


# -- three processes ---------------------------------------------------------------------------------------------------


async def run_three(directory: str) -> None:
    finished: set[str] = set()

    async def keep_running(name: str) -> None:
        command = [sys.executable, __file__, name, f"{directory}/{name}"]
        while True:
            async with trio.open_nursery() as process_nursery:
                process = await process_nursery.start(run, command)
                async for data in process.stdout:
                    output = data.decode()
                    print(output, end="")
                    finished.update(name for name in PICTURES if f"done {name}" in output or f"aside {name}" in output)
                    if len(finished) == len(PICTURES):
                        nursery.cancel_scope.cancel()  # this also stops the child processes
            print(f"{name} was killed by {signal.Signals(-process.returncode).name}; restarting it")

    with trio.fail_after(50):
        async with trio.open_nursery() as nursery:
            for name in MEMBERS:
                nursery.start_soon(keep_running, name)
    print("all jobs are done or set aside:", sorted(finished))


async def run(command: list[str], task_status: trio.TaskStatus[trio.Process]) -> None:
    await trio.run_process(command, stdout=subprocess.PIPE, check=False, task_status=task_status)


if __name__ == "__main__":
    # replikv logs through the standard library. Show only errors, because the failures are intentional.
    logging.getLogger("replikv").setLevel(logging.ERROR)
    match sys.argv[1:]:
        case []:
            with tempfile.TemporaryDirectory() as directory:
                trio.run(run_three, directory)
        case [name]:
            trio.run(run_process, name, f"state/{name}")
        case [name, directory]:
            trio.run(run_process, name, directory)
        case _:
            sys.exit(__doc__)
