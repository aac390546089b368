"""Changes to rate limit counts alone are backed up only every ten minutes. They do not delay the backup of other
changes.
"""

import dataclasses

import pytest
import trio
from support.clusters import call_at_once, peer_of
from support.pods import deployment
from support.polling import until

from replikv import Cluster, Delete, Put, Settings, StateMachine
from replikv.limits import PREFIX, _FixedWindow, _MovingWindow, _SlidingWindow
from replikv.offline.restore import read_backup

SETTINGS = Settings(heartbeat_interval_s=0.5, election_timeout_s=2.5, history_revisions=5, backups_kept=1000)
PROMPTLY_S = 4
DAILY = _FixedWindow("daily", 86_400)


@pytest.fixture
def location(tmp_path, monkeypatch):
    monkeypatch.setattr(trio.to_thread, "run_sync", call_at_once)
    return tmp_path / "backups"


def backups(location):
    return sorted(location.glob("*.backup"))


def newest(location):
    return read_backup(backups(location)[-1])[1]


async def count(store, seconds):
    """Count in every way, with conflicts, windows that expire or are cleared, and compactions."""
    windows = [kind("client", 4, 10**6) for kind in (_FixedWindow, _MovingWindow, _SlidingWindow)]
    without_ttl = _FixedWindow("yearly", 365 * 86_400)
    deadline = trio.current_time() + seconds
    while trio.current_time() < deadline:
        async with trio.open_nursery() as nursery:
            for window in [*windows, DAILY, without_ttl] * 2:
                nursery.start_soon(window.hit, store, 1)
        await store.txn((), [Delete(windows[0].name), Delete(without_ttl.name)])
        await trio.sleep_until(min(deadline, trio.current_time() + 20))


async def test_counts_are_backed_up_every_ten_minutes_and_at_shutdown(autojump_clock, location):
    async with Cluster("a", backup=location, settings=SETTINGS) as cluster:
        await count(cluster.store, 590)
        assert 1 == len(backups(location))
        await count(cluster.store, 60)
        assert 2 == len(backups(location))
        await count(cluster.store, 550)
        assert 2 == len(backups(location))
        total = await DAILY.hit(cluster.store, 1)
    async with Cluster("a", backup=location, settings=SETTINGS) as cluster:
        assert total + 1 == await DAILY.hit(cluster.store, 1)


class Marks(StateMachine):
    def apply(self, position, command):
        return b""

    def snapshot(self):
        return iter(())

    def restore(self, chunks):
        pass


CHANGES = {
    "put": lambda cluster, _: cluster.store.put("key", 1),
    "put with a TTL": lambda cluster, _: cluster.store.put("key", 1, ttl_s=1000),
    "replace": lambda cluster, _: cluster.store.replace("key", 1, revision=0),
    "internal key": lambda cluster, _: cluster.store.replace("_replikv/limits", 1, revision=0),
    "together with a count": lambda cluster, _: cluster.store.txn((), [Delete(DAILY.name), Put("key", 1)]),
    "grant": lambda cluster, _: cluster.store.grant_lease(1000),
    "revocation": lambda cluster, lease: cluster.store.revoke_lease(lease),
    "compaction": lambda cluster, _: cluster.store.compact(cluster.store.revision),
    "custom command": lambda cluster, _: cluster.propose(b"mark"),
}


@pytest.mark.parametrize("change", CHANGES)
async def test_any_other_change_is_backed_up_promptly_among_counts(autojump_clock, location, change):
    async with Cluster("a", backup=location, settings=SETTINGS, machine=Marks()) as cluster:
        lease = await cluster.store.grant_lease(1000)
        await count(cluster.store, 30)
        before = len(backups(location))
        await CHANGES[change](cluster, lease)
        await count(cluster.store, PROMPTLY_S)
        assert before + 1 == len(backups(location))


@pytest.mark.parametrize("kind", ["with a key", "without a key", "whose key was deleted"])
async def test_the_expiry_of_another_lease_is_backed_up_promptly(autojump_clock, location, kind):
    async with Cluster("a", backup=location, settings=SETTINGS) as cluster:
        store = cluster.store
        await store.put("key", 1, ttl_s=1000 if kind == "without a key" else 30)
        lease = await store.grant_lease(30) if kind == "without a key" else store.entry("key").lease
        if kind == "whose key was deleted":
            await store.delete("key")
        await count(store, 29)
        assert lease in newest(location).map.leases.table
        await count(store, 3 + PROMPTLY_S)
        assert lease not in newest(location).map.leases.table


async def test_the_leases_of_counts_expire_without_a_backup_after_a_restore(autojump_clock, location):
    async with Cluster("a", backup=location, settings=SETTINGS) as cluster:
        for ttl_s in (30, 40, 50):
            await cluster.store.put(f"{PREFIX}client", 0, ttl_s=ttl_s)
    async with Cluster("a", backup=location, settings=SETTINGS) as cluster:
        await trio.sleep(15)
        before, leases = backups(location), peer_of(cluster).replica.map.leases
        assert 3 == len(leases)
        await trio.sleep(60)
        assert (0, before) == (len(leases), backups(location))


async def test_a_change_that_arrives_in_a_snapshot_is_urgent(autojump_clock):
    async with Cluster("a", settings=SETTINGS) as cluster:
        await count(cluster.store, 1)
        replica = peer_of(cluster).replica
        assert replica.position > replica.urgency.last_urgent_change(replica.position)
        replica.restore(list(replica.snapshot()))
        assert replica.position == replica.urgency.last_urgent_change(replica.position)


@pytest.mark.slow
async def test_followers_add_no_backups_and_take_over_a_change_that_the_leader_missed(
    autojump_clock, location, tmp_path
):
    async with deployment(tmp_path, backup=location, workers=False) as pods:
        pods.change_settings(**dataclasses.asdict(SETTINGS) | {"wal_segment_bytes": 1 << 20})
        await pods.begin()
        await pods["a"].transfer_leadership("a")
        await count(store := pods["b"].store, 30)
        before = len(backups(location))
        await count(store, 1400)
        assert before + 2 == len(backups(location))
        await store.put("key", 1)
        await count(store, 1)
        await pods.kill("a")
        assert "key" not in newest(location).keyspace
        await until(lambda: "key" in newest(location).keyspace, 6)
