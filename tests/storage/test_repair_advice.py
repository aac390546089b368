"""An error about a damaged directory never advises discarding what may be the only copy of the data."""

import pytest

from replikv import Cluster, CorruptionError, Settings
from replikv.storage.disk import DiskStorage


@pytest.mark.parametrize(("files", "offset"), [("wal/*.wal", 530), ("snapshots/*.snap", 20), ("wal/*.wal", None)])
async def test_a_corruption_error_advises_keeping_the_directory(tmp_path, files, offset):
    async with Cluster("a", data_dir=tmp_path, settings=Settings(wal_segment_bytes=1 << 20)) as cluster:
        await cluster.store.put("discount", 15)
        await cluster.snapshot()
    path = max(tmp_path.glob(files))
    if offset is None:
        path.unlink()
    else:
        data = bytearray(path.read_bytes())
        data[offset] ^= 1
        path.write_bytes(data)
    with pytest.raises(CorruptionError, match=r"If a majority .* aside.* keep the directory, which may hold the only"):
        DiskStorage(tmp_path)
