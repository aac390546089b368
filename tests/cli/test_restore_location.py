"""``replikv restore --location`` goes back to a chosen backup."""

from functools import partial

import pytest
import trio
from support.polling import until

from replikv import Cluster, Settings
from replikv.cli import main


@pytest.fixture
def location(tmp_path):
    return tmp_path / "backups"


@pytest.fixture
def restore(location, capsys):
    """Runs the command, and returns the lines of its output or, if it is expected to fail, its error."""

    async def run(*args, code=0):
        command = ["restore", "--location", str(location), *map(str, args)]
        assert code == await trio.to_thread.run_sync(partial(main, command))
        captured = capsys.readouterr()
        return captured.err if code else captured.out.splitlines()

    return run


async def token(cluster):
    async with cluster.lock("reports") as held:
        return held.token


async def deploy(location, discount=None, name=""):
    """Start a cluster from the location. Return the discount that it found, and a fencing token."""
    async with Cluster("a", backup=location, settings=Settings(cluster_name=name)) as cluster:
        found = cluster.store.local.get("discount")
        if discount is not None:
            await cluster.store.put("discount", discount)
        return found, await token(cluster)


async def test_restoring_an_old_backup_and_then_the_latest_never_reuses_a_fencing_token(location, restore):
    tokens = [(await deploy(location, discount))[1] for discount in (15, 20, 30)]
    names = await restore()
    for name, expected in ((names[0], 15), (location / names[-1], 30)):
        before = set(location.iterdir())
        assert "READY TO RESTORE" == (await restore(name))[0]
        assert before < set(location.iterdir())
        found, issued = await deploy(location)
        assert expected == found
        tokens.append(issued)
    assert sorted(set(tokens)) == tokens


@pytest.mark.parametrize("is_lost", [False, True])
async def test_a_one_off_backup_is_restored_with_higher_tokens(tmp_path, location, restore, is_lost):
    """That holds even if the old location is lost."""
    async with Cluster("a", backup=location) as cluster:
        await cluster.store.put("discount", 15)
        await cluster.backup(tmp_path / "monday.backup")
    for _ in range(3):
        _, highest = await deploy(location, 20)
    if is_lost:
        location.rename(tmp_path / "lost")
    await restore(tmp_path / "monday.backup")
    found, issued = await deploy(location)
    assert (15, True) == (found, issued > highest)


async def test_a_cluster_that_is_still_running_does_not_override_a_pending_restore(location, restore):
    await deploy(location, 15)
    async with Cluster("a", backup=location) as cluster:
        await cluster.store.put("discount", 20)
        await restore((await restore())[0])
        highest = await token(cluster)
    async with Cluster("a", backup=location) as cluster:
        assert (15, True) == (cluster.store["discount"], await token(cluster) > highest)
        assert "later writes may be lost" in cluster.doctor()[0]


@pytest.mark.portable
async def test_cancelling_a_pending_restore_resumes_backups_without_a_restart(location, restore):
    await deploy(location, 15)
    async with Cluster("a", backup=location, settings=Settings(backup_interval_s=0.05)) as cluster:
        names = await restore()
        for name in (names[0], names[-1]):
            assert "--cancel" in " ".join(await restore(name))
        await cluster.store.put("discount", 20)
        await until(lambda: "backups are failing" in str(cluster.doctor()))
        assert "replikv restore --cancel --location" in str(cluster.doctor())
        assert "another cluster" not in str(cluster.doctor())
        await restore("--cancel")
        await until(lambda: "backups are failing" not in str(cluster.doctor()))
        highest = await token(cluster)
    found, issued = await deploy(location)
    assert (20, True) == (found, issued > highest)


async def test_cancelling_after_the_cluster_has_stopped_keeps_the_writes_that_it_made_meanwhile(location, restore):
    await deploy(location, 15)
    async with Cluster("a", backup=location) as cluster:
        await restore((await restore())[0])
        await cluster.store.put("discount", 20)
    newest = max(location.glob("*.displaced.backup"))
    intact = newest.read_bytes()
    newest.write_bytes(intact[:-1])
    assert "is corrupt; move it out of" in await restore("--cancel", code=1)
    newest.write_bytes(intact)
    await restore("--cancel")
    assert 20 == (await deploy(location))[0]


async def test_cancelling_spares_the_only_backup_and_a_finished_restore(tmp_path, location, restore):
    async with Cluster("a") as cluster:
        await cluster.store.put("discount", 15)
        await cluster.backup(tmp_path / "monday.backup")
    await restore(tmp_path / "monday.backup")
    assert "the only copy" in await restore("--cancel", code=1)
    assert "takes no backup" in await restore("--cancel", "monday.backup", code=1)
    assert 15 == (await deploy(location))[0]
    before = set(location.iterdir())
    assert "no restore is pending" in await restore("--cancel", code=1)
    assert before == set(location.iterdir())


@pytest.mark.portable
async def test_a_shared_location_needs_the_cluster_name(location, restore):
    for discount, name in ((15, ""), (20, ""), (99, "staging")):
        await deploy(location, discount, name)
    assert "--cluster-name" in await restore(code=1)
    oldest, _ = await restore("--cluster-name", "")
    await restore(oldest, "--cluster-name", "")
    assert (15, 99) == ((await deploy(location))[0], (await deploy(location, name="staging"))[0])


async def test_bad_input_changes_nothing(tmp_path, location, restore):
    assert "there are no backups" in await restore(code=1)
    await deploy(location, 15)
    [name] = await restore()
    before, damaged = set(location.iterdir()), tmp_path / "damaged.backup"
    damaged.write_bytes((location / name).read_bytes()[:-1])
    assert "damaged.backup" in await restore(damaged, code=1)
    assert "cannot open the backup" in await restore("missing.backup", code=1)
    assert "combines only with" in await restore(name, "--node-id", "a", code=1)
    assert before == set(location.iterdir())
