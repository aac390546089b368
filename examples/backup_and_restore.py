"""Back up a running cluster, verify and export the backup, and restore it as a new cluster, for example for staging."""

import json
import subprocess
import sys
import tempfile
from pathlib import Path

import trio

from replikv import Cluster


async def take_backup(directory: Path) -> None:
    async with Cluster("a", data_dir=directory / "a") as cluster:
        await cluster.store.update({"users/ann": {"name": "Ann"}, "users/bob": {"name": "Bob", "key": b"\x00\xff"}})
        backup = await cluster.backup(directory / "monday.backup")
        print(f"backup: {backup.keys} keys at revision {backup.revision}")
        await cluster.store.delete("users/bob")  # later changes are not in the backup


def replikv(*arguments: str | Path) -> str:
    """Run the ``replikv`` CLI and return its output."""
    return subprocess.run(
        [sys.executable, "-m", "replikv", *arguments], stdout=subprocess.PIPE, text=True, check=True
    ).stdout


async def use_restored(directory: Path) -> None:
    async with Cluster(data_dir=directory) as cluster:
        print("restored:", await cluster.store.get("users/bob"))
        print("its next revision is", await cluster.store.put("users/cyd", {"name": "Cyd"}))


def main(directory: Path) -> None:
    trio.run(take_backup, directory)

    backup = directory / "monday.backup"
    print(replikv("restore", backup, "--check").splitlines()[0].removeprefix(f"{directory}/"))
    _, *lines = replikv("export", backup).splitlines()
    for line in map(json.loads, lines):
        print("exported:", line["key"], line["value"])

    replikv("restore", backup, "--data-dir", directory / "staging", "--node-id", "s")
    trio.run(use_restored, directory / "staging")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        main(Path(directory))
