"""A second process that runs on a clone of a member's data directory."""

import shutil
from pathlib import Path

import pytest
import trio
from support.clusters import running

from replikv import WrongClusterError


@pytest.mark.parametrize("together", [False, True])
async def test_a_process_on_a_cloned_directory_stops_with_wrong_cluster_error(
    autojump_clock: trio.abc.Clock, tmp_path: Path, together: bool
) -> None:
    """The original peer keeps running, and keeps its address in the membership."""
    async with running(disks=tmp_path) as peers:
        await peers["a"].store.put("key", 1)
        await peers.converge()
        await peers.shutdown("b")
        shutil.copytree(tmp_path / "b", tmp_path / "copy")
        await peers.restart("b")
        await peers["a"].store.put("key", 2)
        copy = peers.make(None, data_dir=tmp_path / "copy", address="memory-copy")
        with pytest.raises(WrongClusterError, match="at memory-copy runs on a copy of the data_dir of 'b', which"):
            await copy.run()
        await peers["b"].store.put("key", 3)
        await peers.converge()
        assert "memory-b" == peers["a"].status().members["b"].address


async def test_a_peer_that_has_moved_is_not_mistaken_for_a_clone(
    autojump_clock: trio.abc.Clock, tmp_path: Path
) -> None:
    """Two peers swap addresses, so either nobody or a different member answers at each one's former address."""
    async with running(disks=tmp_path) as peers:
        await peers["a"].store.put("key", 1)
        for node_id in "bc":
            await peers.shutdown(node_id)
        await peers.restart("b", address="memory-c")
        await peers.restart("c", address="memory-b")
        await trio.sleep(10)
        for cluster in peers.all:
            await cluster.store.put("key", 2)
            assert "memory-c" == cluster.status().members["b"].address
