"""An application's processes share their configuration: a change in one takes effect in all of them immediately.

python examples/shared_config.py      runs three peers in one process and changes the configuration
python examples/shared_config.py a    runs one process: start a, b and c in three terminals, and type "set workers 8",
                                      "set log-level DEBUG" or "unset workers" into any of them; stop with SIGTERM or
                                      Ctrl-C
"""

import json
import sys
import tempfile
from typing import Any

import trio

from replikv import Change, Cluster, ReplikvError, Store, stop_on_signal

MEMBERS = {"a": "127.0.0.1:7001", "b": "127.0.0.1:7002", "c": "127.0.0.1:7003"}
DEFAULTS: dict[str, Any] = {"log-level": "INFO", "workers": 4, "dark-mode": False}


def effective(config: Store) -> dict[str, Any]:
    """Return the defaults, overridden by the values in the map. This reads the local replica, with no I/O."""
    return DEFAULTS | dict(config.items())


async def run_application(name: str, directory: str, task_status: trio.TaskStatus[Store]) -> None:
    """Run one process of the application."""
    async with Cluster(name, members=MEMBERS, data_dir=directory) as cluster:
        config = cluster.store.scoped("config/")

        def changed(change: Change) -> None:
            """Handle a change made by any process. Apply the new configuration here."""
            print(f"{name}: {change.key} is now {effective(config)[change.key]!r}", flush=True)

        await config.barrier()  # wait for changes that were made while this process was down
        config.subscribe(changed)
        print(f"{name}: running with {effective(config)}", flush=True)
        task_status.started(config)
        await trio.sleep_forever()


async def execute(config: Store, line: str) -> None:
    """Change the configuration. An invalid value is rejected here, before it reaches any process."""
    try:
        match line.split():
            case ["set", key, text] if key in DEFAULTS:
                value = parse(text)
                if type(value) is not type(DEFAULTS[key]):
                    raise ValueError(f"{key} needs a value like {DEFAULTS[key]!r}")
                await config.put(key, value)
            case ["unset", key] if key in DEFAULTS:
                await config.delete(key)
            case _:
                raise ValueError(f"type 'set KEY VALUE' or 'unset KEY', where KEY is one of {', '.join(DEFAULTS)}")
    except (ReplikvError, ValueError) as exc:
        print(f"refused: {line.strip()}: {exc}", flush=True)


def parse(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError:
        return text


async def run_process(name: str) -> None:

    with stop_on_signal():
        async with trio.open_nursery() as nursery:
            config = await nursery.start(run_application, name, f"state/{name}")
            while line := await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
                await execute(config, line)
            nursery.cancel_scope.cancel()


async def run_three(directory: str) -> None:
    configs: dict[str, Store] = {}

    async def start(name: str) -> None:
        configs[name] = await nursery.start(run_application, name, f"{directory}/{name}")

    async with trio.open_nursery() as nursery:
        async with trio.open_nursery() as starting:
            for name in MEMBERS:
                starting.start_soon(start, name)
        for name, line in (("b", "set workers 8"), ("c", "set workers many"), ("a", "unset workers")):
            print(f"typed into {name}: {line}")
            await execute(configs[name], line)
            await trio.sleep(0.2)  # give the user time to read the output
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    match sys.argv[1:]:
        case []:
            with tempfile.TemporaryDirectory() as directory:
                trio.run(run_three, directory)
        case [name]:
            trio.run(run_process, name)
        case _:
            sys.exit(__doc__)
