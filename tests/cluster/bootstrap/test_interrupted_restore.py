"""Durable members with ``expect=`` and a backup, whose first member is lost before it has restored that backup."""

import pytest
import trio
from support.pods import RECOVERY_S, deployment
from support.polling import until


async def interrupt_the_restore(pods, location):
    """Bootstrap while the location is unusable, crash the first member, and repair the location."""
    aside = location.rename(location.with_name("aside"))
    location.touch()
    pods.start("abc")
    await until(lambda: all((pods.directory / name / "meta").exists() for name in "abc"), RECOVERY_S)
    await pods.crash("a")
    location.unlink()
    aside.rename(location)


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("has_backup", [True, False])
async def test_the_others_take_over_the_restore_once_the_first_member_returns_without_its_disk(
    autojump_clock, tmp_path, has_backup
):
    (location := tmp_path / "backups").mkdir()
    async with deployment(tmp_path, ephemeral=False, workers=False, backup=location) as pods:
        if has_backup:
            await pods.begin()
            await pods.delete("abc")
        await interrupt_the_restore(pods, location)

        pods.forget("a")
        await trio.sleep(RECOVERY_S)
        assert not any(peer.ready() for peer in pods.all)  # although unlisted, it could come back with data

        pods.start("a")
        await pods.check(15 if has_backup else None)
        assert "abc" == pods.voters()


async def test_a_member_that_has_data_never_takes_over_the_restore(autojump_clock, tmp_path):
    async with deployment(tmp_path, ephemeral=False, workers=False, backup=tmp_path / "backups") as pods:
        await pods.begin()
        await pods.kill("ab")
        pods.start("ab")
        await trio.sleep(RECOVERY_S)
        assert pods["c"].status().leader is None
