"""A killed process leaves locks and leases behind. They are revoked as soon as it restarts."""

import shutil
import subprocess
import sys
import textwrap
from pathlib import Path
from typing import Any

import pytest
import trio

from replikv import Cluster, RemovedError
from replikv.recipes import Lock
from replikv.transport.memory import MemoryTransport

TTL_S = 60.0

HOLDER = textwrap.dedent("""
    import os, signal, sys, trio
    from replikv import Cluster
    from replikv.recipes import Lock

    async def main(directory, ttl_s):
        async with Cluster("a", data_dir=directory) as cluster:
            await cluster.store.put("kept", 1, lease=await cluster.store.grant_lease(ttl_s))
            async with Lock(cluster.store, "job", ttl_s=ttl_s), cluster.leading("job", ttl_s=ttl_s):
                print("holds", flush=True)
                await trio.sleep_forever()

    trio.run(main, sys.argv[1], float(sys.argv[2]))
""")


def hold(directory: Path) -> subprocess.Popen[bytes]:
    """A process that holds a lock and a leadership with this directory."""
    holder = subprocess.Popen([sys.executable, "-c", HOLDER, str(directory), str(TTL_S)], stdout=subprocess.PIPE)
    assert holder.stdout is not None
    assert b"holds" == holder.stdout.readline().rstrip()
    return holder


def end(holder: subprocess.Popen[bytes]) -> None:
    holder.kill()
    holder.wait()
    assert holder.stdout is not None
    holder.stdout.close()


async def test_a_restart_revokes_the_leases_of_a_killed_process(tmp_path: Path) -> None:
    """This holds after each of several kills. A lease from ``grant_lease`` belongs to the application, and is kept."""
    for _ in range(2):
        end(hold(tmp_path))
    with trio.fail_after(TTL_S / 3):
        async with Cluster(data_dir=tmp_path) as cluster:
            async with Lock(cluster.store, "job"), cluster.leading("job"):
                pass
            assert 1 == cluster.store["kept"]


class FailingTransport(MemoryTransport):
    """Fails the peer a given number of event loop passes after it starts listening."""

    def __init__(self, passes: int) -> None:
        super().__init__()
        self._passes = passes

    async def run(
        self, *args: Any, task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED, **kwargs: Any
    ) -> None:
        task_status.started(kwargs["listen"])
        for _ in range(self._passes):
            await trio.lowlevel.checkpoint()
        raise RemovedError("removed during startup")


@pytest.mark.slow
async def test_a_peer_that_fails_while_starting_with_orphaned_leases_raises_only_the_cause(tmp_path: Path) -> None:
    """The task that revokes the leases cannot be started on a failed peer, which is not a second failure."""
    end(hold(tmp_path))
    for passes in range(20):
        with pytest.raises(RemovedError):
            await Cluster(data_dir=tmp_path, transport=FailingTransport(passes)).run()


@pytest.mark.slow
async def test_a_peer_that_fails_while_starting_its_backups_raises_only_the_cause(tmp_path: Path) -> None:
    async with Cluster("a", data_dir=tmp_path / "data") as cluster:
        await cluster.store.put("key", "value")
    for passes in range(20):
        with pytest.raises(RemovedError):
            await Cluster(
                data_dir=tmp_path / "data", backup=tmp_path / "backup", transport=FailingTransport(passes)
            ).run()


@pytest.mark.slow
async def test_a_copied_directory_revokes_no_leases(tmp_path: Path) -> None:
    """The process whose directory was copied may still be running."""
    holder = hold(tmp_path / "state")
    try:
        shutil.copytree(tmp_path / "state", tmp_path / "copy", ignore=shutil.ignore_patterns("*.sock"))
        async with Cluster(data_dir=tmp_path / "copy") as cluster:
            await cluster.wait_leader()
            with pytest.raises(trio.TooSlowError), trio.fail_after(1.0):
                async with Lock(cluster.store, "job"):
                    pass
    finally:
        end(holder)
