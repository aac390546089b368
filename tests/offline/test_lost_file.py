"""Each file of a data directory is deleted in turn. Intact data stays accessible, and lost data is reported."""

import shutil
from pathlib import Path

import pytest
import trio
from support.clusters import peer_of, running

from replikv import CorruptionError, Settings
from replikv.offline.recover import recover
from replikv.offline.restore import export_map, restore
from replikv.storage.verification import verify

SETTINGS = Settings(wal_segment_bytes=8192)
KEYS = 18


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("snapshots", [(), (9,), (8, 12)])
@pytest.mark.parametrize("compacted", [False, True])
async def test_start_verify_and_export_agree_on_each_lost_file(
    autojump_clock: trio.abc.Clock, tmp_path: Path, snapshots: tuple[int, ...], compacted: bool
) -> None:
    """Only the loss of the last log segment can lose data without an error."""
    async with running("a", disks=tmp_path, settings=SETTINGS, trailing_entries=1 if compacted else 1000) as peers:
        for number in range(KEYS):
            await peers["a"].store.put(str(number), bytes(1500))
            if number in snapshots:
                await peers["a"].snapshot()
        identity = peer_of(peers["a"]).identity
        await peers.shutdown("a")
        whole = (tmp_path / "a").rename(tmp_path / "whole")
        segments, taken = sorted(whole.glob("wal/*")), sorted(whole.glob("snapshots/*"))
        harmless = {whole / "lock", whole / "meta", *(taken[:-1] if compacted else taken)}
        if snapshots and not compacted:
            harmless.add(segments[0])
        for file in [path for path in whole.rglob("*") if path.is_file()]:
            directory = Path(shutil.copytree(whole, tmp_path / "a"))
            (directory / file.relative_to(whole)).unlink()
            if verify(directory).damage:
                assert file not in harmless
                with pytest.raises(CorruptionError):
                    await peers.restart("a")
            else:
                cluster = await peers.restart("a")
                keys = len(cluster.store)
                assert identity == peer_of(cluster).identity
                assert KEYS == keys or file == segments[-1]
                await cluster.store.put("more", 1)
                await peers.shutdown("a")
                assert keys + 1 == export_map(directory).keys
            shutil.rmtree(directory)


async def test_verify_export_and_recover_work_without_the_meta_file(
    autojump_clock: trio.abc.Clock, tmp_path: Path
) -> None:
    """Recovery uses the last recorded address. This also works for a restored directory that has never been started."""
    async with running("a", disks=tmp_path) as peers:
        await peers["a"].store.put("key", 1)
        await peers["a"].backup(tmp_path / "backup")
        await peers.shutdown("a")
        await peers.restart("a", address="memory-moved")
        await trio.sleep(1)
    restore(tmp_path / "backup", tmp_path / "restored", "a", members={"a": "memory-moved"}, settings=SETTINGS)
    for directory in (tmp_path / "a", tmp_path / "restored"):
        (directory / "meta").unlink()
        assert verify(directory).meta_lost
        assert 1 == export_map(directory).keys
        (directory / "meta").unlink()
        recovered = recover(directory, {"a": None}, settings=SETTINGS)
        assert (1, "memory-moved") == (recovered.survivor.keys, recovered.address)
