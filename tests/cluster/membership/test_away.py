"""A peer that was down while all the other members were replaced."""

from pathlib import Path

import pytest
import trio
from support.clusters import peer_of, running

from replikv import Settings


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("durable", [True, False])
@pytest.mark.parametrize("snapshots", [True, False])
async def test_a_returning_peer_finds_a_cluster_of_only_new_members(
    autojump_clock: trio.abc.Clock, tmp_path: Path, snapshots: bool, durable: bool
) -> None:
    """The new members know the peer and dial it, which is how it finds them. A peer without a disk learns in the same
    way that it must rejoin.
    """
    settings = Settings(trailing_entries=1) if snapshots else Settings()
    async with running("abc", join=durable, disks=tmp_path if durable else None, settings=settings) as peers:
        await peers["c"].store.put("k", 0)
        await trio.sleep(1)
        await peers.kill("c")
        await peers.join("d")
        await peers.join("e", via="d")
        await peers.roles("abcde")
        for gone in "ab":
            await peers["d"].remove_member(gone)
        await trio.sleep(5)
        for number in range(20):
            await peers["d"].store.put("k", number)
            if snapshots:
                await peers[peers["d"].status().leader or "d"].snapshot()
        third = await peers.start("c")
        with trio.fail_after(20):
            await third.store.put("k", 20)
            await peers["e"].store.barrier()
        assert 20 == peers["e"].store["k"]
        assert {"c", "d", "e"} == set(third.status().members)
        await peers.converge()
        await trio.sleep(1)
        assert {} == peer_of(third).supervisor.runtime.address_book._newer
