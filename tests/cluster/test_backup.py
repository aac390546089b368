"""A backup of a running cluster, taken by any of its peers."""

import json
import os
import re
from pathlib import Path
from typing import Any

import pytest
import trio
from support.clusters import id_of, running

from replikv import Backup, Cluster, ClusterClosedError, StorageError, UnavailableError
from replikv.offline.restore import check_backup, export_map


def items_of(backup: Path) -> dict[str, Any]:
    """The map in a backup."""
    _, *lines = map(json.loads, export_map(backup))
    return {line["key"]: line["value"] for line in lines}


async def test_a_backup_contains_every_acknowledged_write(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    """This holds even if a lagging follower takes the backup."""
    async with running() as peers:
        leader = await peers.leader()
        follower = peers.without(leader)[0]
        peers.network.set_faults(delay_s=(0.005, 0.02))
        for number in range(3):
            revision = await leader.store.put("n", number)
            told = await follower.backup(tmp_path / "backup")
            assert {"n": number} == items_of(tmp_path / "backup")
            assert (revision, 1, id_of(follower)) == (told.revision, told.keys, told.node_id)
        assert ["backup"] == os.listdir(tmp_path)
        status = follower.status()
        assert status.cluster_id == told.cluster_id
        assert told == check_backup(tmp_path / "backup")
        assert not told.machine


async def test_a_backup_without_a_quorum_suggests_an_export(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    """The error explains that the directory can be exported after the peer has stopped."""
    async with running(request_timeout_s=2.0, disks=tmp_path) as peers:
        behind = (await peers.followers())[0]
        peers.network.isolate(id_of(behind))
        advice = f"'replikv export {tmp_path / id_of(behind)}' to export its data"
        with pytest.raises(UnavailableError, match=re.escape(advice)):
            await behind.backup(tmp_path / "backup")


async def test_a_disconnected_peer_takes_no_backup(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    """It cannot know whether it has every write."""
    async with running(request_timeout_s=2.0) as peers:
        await peers["a"].store.put("n", 1)
        behind = (await peers.followers())[0]
        peers.network.isolate(id_of(behind))
        with pytest.raises(UnavailableError):
            await behind.backup(tmp_path / "backup")
        assert [] == os.listdir(tmp_path)


async def test_a_backup_works_in_memory_and_fails_after_close(tmp_path: Path) -> None:
    async with Cluster("a") as cluster:
        await cluster.store.put("n", 1)
        assert isinstance(await cluster.backup(str(tmp_path / "backup")), Backup)
    assert {"n": 1} == items_of(tmp_path / "backup")
    with pytest.raises(ClusterClosedError):
        await cluster.backup(tmp_path / "other")


async def test_a_backup_to_a_missing_directory_names_the_path(tmp_path: Path) -> None:
    """The peer keeps running."""
    async with Cluster("a") as cluster:
        with pytest.raises(StorageError, match=r"missing[/\\]backup.*; check the path"):
            await cluster.backup(tmp_path / "missing" / "backup")
        await cluster.store.put("key", 1)
