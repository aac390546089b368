"""Replace three processes with three new ones, one at a time and under load, without any call failing.

A new process joins through any member and waits until it is ready. It then removes the process that it replaces,
whether or not that process is still running. A removed process stops with RemovedError.
"""

import functools
import logging
import subprocess
import sys
import tempfile

import trio

from replikv import Cluster, RemovedError, stop_on_signal

OLD = {"a": "127.0.0.1:7011", "b": "127.0.0.1:7012", "c": "127.0.0.1:7013"}
NEW = {"d": "127.0.0.1:7014", "e": "127.0.0.1:7015", "f": "127.0.0.1:7016"}


# -- the application ---------------------------------------------------------------------------------------------------


async def run_process(name: str, directory: str, replaces: str) -> None:
    if name in OLD:
        cluster = Cluster(name, members=OLD, data_dir=directory)
    else:
        cluster = Cluster(name, address=NEW[name], join=[*OLD.values(), *NEW.values()], data_dir=directory)
    try:
        with stop_on_signal():
            async with cluster, trio.open_nursery() as nursery:
                nursery.start_soon(count, cluster)
                await cluster.wait_ready()
                if replaces in cluster.status().members:  # after a restart, the old member has already been removed
                    await cluster.remove_member(replaces)
                roles = {node_id: member.role for node_id, member in cluster.status().members.items()}
                print(f"{name} is ready: {roles}", flush=True)
    except RemovedError:
        print(f"{name} was replaced", flush=True)
    else:
        print(f"{name} was stopped", flush=True)


async def count(cluster: Cluster) -> None:
    """Run the application's workload. Old and new processes both run this, and any error would crash them."""
    while True:
        await cluster.store.increment("work")
        await trio.sleep(0.02)


# -- the deployment ----------------------------------------------------------------------------------------------------


async def replace_three(directory: str) -> None:
    async def start(name: str, replaces: str = "") -> trio.Process:
        command = [sys.executable, __file__, name, f"{directory}/{name}", replaces]
        process: trio.Process = await nursery.start(
            functools.partial(trio.run_process, command, stdout=subprocess.PIPE)
        )
        return process

    with trio.fail_after(50):
        async with trio.open_nursery() as nursery:
            running = {name: await start(name) for name in OLD}
            for process in running.values():
                await wait_for(process, "is ready")
            for old, new in zip(OLD, NEW, strict=True):
                running[new] = await start(new, replaces=old)
                await wait_for(running[new], "is ready")
                await wait_for(running.pop(old), "was replaced")
            for process in running.values():
                process.terminate()
                await wait_for(process, "was stopped")


async def wait_for(process: trio.Process, text: str) -> None:
    """Print a process's output until a line that contains ``text`` appears."""
    assert process.stdout is not None
    printed = ""
    while text not in printed or not printed.endswith("\n"):
        received = await process.stdout.receive_some()
        assert received, f"the process exited before printing that it {text}"
        printed += received.decode()
    print(printed, end="")


if __name__ == "__main__":
    # replikv logs through the standard library. Show only errors.
    logging.getLogger("replikv").setLevel(logging.ERROR)
    match sys.argv[1:]:
        case []:
            with tempfile.TemporaryDirectory() as directory:
                trio.run(replace_three, directory)
        case [name, directory, replaces]:
            trio.run(run_process, name, directory, replaces)
        case _:
            sys.exit(__doc__)
