"""A peer that answers one JSON request per line until its input is closed."""

import dataclasses
import json
import sys
from typing import Any

import trio
from reporting import tell

import replikv
from replikv import Cluster, OutcomeUnknownError, Settings, UnavailableError, UpgradeRequiredError


async def answer(cluster: Cluster, items: dict[str, Any], snapshot: bool) -> None:
    """Write the items, optionally take a snapshot, and report the map."""
    try:
        if items:
            await cluster.store.update(items)
        await cluster.store.barrier()
    except UnavailableError, OutcomeUnknownError:
        tell()
        return
    if snapshot:
        await cluster.snapshot()
    tell(items=dict(cluster.store.items()), version=cluster.status().commands_version)


async def main(arguments: dict[str, Any]) -> None:
    known = {field.name for field in dataclasses.fields(Settings)}
    settings = Settings(**{name: value for name, value in arguments.pop("settings").items() if name in known})
    try:
        async with Cluster(**arguments, settings=settings) as cluster:
            tell(package=replikv.__file__)
            while line := await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
                await answer(cluster, **json.loads(line))
    except UpgradeRequiredError as exc:
        tell(upgrade_required=str(exc))


if __name__ == "__main__":
    trio.run(main, json.loads(sys.argv[1]))
