"""Reads, watches and clearing leave out ``_replikv/`` unless the caller names it."""

import itertools

import pytest
import trio
import trio.testing
from support.clusters import peer_of

from replikv import Cluster, CompactedError, Settings
from replikv.machine import commands

KEYS = ["A", "_a", "_replikv", "_replikv/", "_replikv/a", "_replikv/b", "_replikv0", "z"]
RANGES = [
    {"prefix": prefix, "start": start, "stop": stop}
    for prefix in ("", "_", "_replikv/")
    for start in (None, "_b", "_replikv/a")
    for stop in (None, "_replikv/b", "y")
]


def visible(prefix, start, stop):
    is_named = max(prefix, start or "").startswith("_replikv/")
    keys = [key for key in KEYS if key.startswith(prefix) and (start or "") <= key < (stop or "~")]
    return [key for key in keys if is_named or not key.startswith("_replikv/")]


async def test_scans_and_counts_agree(store):
    revision = await store.update(dict.fromkeys(KEYS))
    await store.update({"A": 1, "_replikv/a": 1})
    for keys, reverse, limit in itertools.product(RANGES, (False, True), (None, 0, 3, 4)):
        expected, options = (
            visible(**keys)[:: -1 if reverse else 1][:limit],
            keys | {"reverse": reverse, "limit": limit},
        )
        for view in (
            store.keys(**options),
            store.keys(**options, revision=revision),
            await store.transact(lambda tx, options: tx.keys(**options), options),
        ):
            assert (expected, len(expected)) == (list(view), len(view))
            assert sorted(expected) == [key for key in KEYS if key in view]
        assert len(visible(**keys)) == store.count(**keys) == store.count(**keys, revision=revision)


async def test_len_excludes_internal_keys_after_deletions_and_snapshots(store, replicator):
    await store.compact(await store.update(dict.fromkeys(KEYS)))
    await store.delete("_replikv/a")
    assert 5 == len(store)
    replicator.install_snapshot()
    assert (5, 3, 2) == (len(store), len(store.scoped("_")), len(store.scoped("_replikv/")))


async def test_a_watch_marks_the_last_visible_change_of_a_revision_as_last(store):
    for keys in RANGES:
        async with store.watch(**keys) as live:
            revision = await store.update(dict.fromkeys(KEYS))
            async with store.watch(**keys, since=revision - 1) as past, store.watch(**keys, snapshot=True) as state:
                bookmark, expected = await store.put("~", 1) if keys["stop"] else revision, visible(**keys)
                for changes in (live, past, state):
                    changes.request_progress()
                    *found, progress = [await anext(changes) for _ in range(len(expected) + 1)]
                    assert [(key, key == expected[-1]) for key in expected] == [(one.key, one.last) for one in found]
                    assert ("progress", bookmark) == (progress.kind, progress.revision)
        await store.delete("~")


async def test_a_finished_view_does_not_hold_on_to_the_history(store):
    await store.put("a", 1)
    view = store.items()
    await store.compact(await store.put("a", 2))
    assert [("a", 1)] == list(view)
    with pytest.raises(CompactedError):
        list(view)


async def test_clearing_spares_a_concurrent_lock_and_never_deletes_half_an_update(store, replicator, nursery):
    lease = await store.grant_lease(60)
    claim = f"locks/x/{lease:016x}"
    await store.put("a", 1)
    replicator.held = True
    nursery.start_soon(store.delete_prefix, "")
    await trio.testing.wait_all_tasks_blocked()
    replicator.sweep(commands.encode_update({b"a": b"\2", b"b": b"\2", claim.encode(): b"\2"}, lease))
    replicator.release()
    await trio.testing.wait_all_tasks_blocked()
    assert [claim] == list(store)


async def test_clearing_deletes_a_numbered_key_that_happens_to_end_in_a_lease_id(store):
    lease = await store.grant_lease(60)
    await store.put(f"invoices/{lease:016x}", 1)
    await store.put(claim := f"locks/x/{lease:016x}", 1, lease=lease)
    await store.put(overwritten := f"locks/y/{lease:016x}", 1, lease=lease)
    await store.put(overwritten, 2)
    await store.delete_prefix("")
    assert [claim, overwritten] == list(store)


@pytest.mark.parametrize("settings", [Settings(operations_per_command_max=4)])
async def test_clearing_continues_past_many_claims(store):
    for number in range(20):
        lease = await store.grant_lease(60)
        await store.update({f"A{number}": 1, f"locks/x/{lease:016x}": 1, f"z{number}": 1}, lease=lease)
    assert (40, 20) == (await store.delete_prefix(""), len(store))


@pytest.mark.parametrize("lease", [1, 10])
async def test_clearing_distinguishes_numbered_keys_from_the_claims_of_etcd_clients(store, lease):
    await store.grant_lease(60, id=lease)
    claims = {f"backup/{lease:x}": "", f"elections/x/{lease}": "a", f"shop/locks/x/{lease:x}": "a"}
    own = {f"users/{lease}": {"name": "Ann"}, f"names/{lease:x}": "Ann", f"blocks/x/{lease}": None}
    await store.update(claims | own, lease=lease)
    assert (3, claims) == (await store.delete_prefix(""), dict(store.items()))


async def test_clearing_deletes_a_key_named_after_a_lease_id_that_a_restore_made_large(autojump_clock):
    async with Cluster("a") as cluster:
        peer_of(cluster).replica.map.leases.skip(1 << 36)
        lease = await cluster.store.grant_lease(60)
        await cluster.store.put(f"sessions/{lease}", "Ann", lease=lease)
        assert await cluster.store.delete_prefix("") == 1


async def test_clearing_deletes_a_key_that_the_application_names_after_its_lease(store):
    await store.grant_lease(60, id=7)  # after a chosen ID, sequential ones are large
    lease = await store.grant_lease(60)
    await store.put(f"sessions/{lease}", "Ann", lease=lease)
    assert 1 == await store.delete_prefix("")
