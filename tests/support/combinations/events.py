"""The columns of test_every_combination.py: the things that happen to a whole map.

Each one starts the application, gives its feature an old and then a new state, and leaves the application running.
"""

import contextlib
import json

import trio

from replikv import QuotaExceededError
from replikv.offline.locations import list_backups
from replikv.offline.recover import Recovery
from support.combinations.site import SETTINGS

EVENTS = {}

NEW_VOTER = ("--node-id", "a", "--address", "a:7000")


def event(function):
    EVENTS[function.__name__] = function
    return function


async def begin(site, **arguments):
    """Create the old state, and save it in a backup file."""
    site.pods.arguments |= arguments
    await site.start()
    await site.feature.create()
    await site.workers[0].backup(site.backup)


async def move_on(site, **arguments):
    await begin(site, **arguments)
    await site.feature.change()


# -- restores and recoveries -------------------------------------------------------------------------------------------


@event
async def file(site):
    """A backup file is restored into a data directory."""
    await move_on(site)
    await site.pods.kill("a")
    await site.client("restore", site.backup, *NEW_VOTER)
    await site.start()


@event
async def redeploy(site):
    """After a graceful shutdown, a cluster without data restores the newest backup in its location."""
    await move_on(site, backup=site.location)
    await site.stop()
    site.pods.forget("a")
    await site.start()


@event
async def lost_disk(site):
    """Likewise, but after a crash."""
    await move_on(site, backup=site.location)
    await trio.sleep(SETTINGS.backup_interval_s + 0.5)
    await site.pods.kill("a")
    await site.start()


@event
async def earlier(site):
    """An earlier backup in the location is chosen while the cluster is still running."""
    await begin(site, backup=site.location)
    await trio.sleep(SETTINGS.backup_interval_s + 0.5)
    name = list_backups(site.location)[-1]
    await site.feature.change()
    await trio.sleep(SETTINGS.backup_interval_s + 0.5)
    await site.cli("restore", "--location", site.location, name)
    await site.pods.delete("a")
    await site.start()


@event
async def new_location(site):
    """A backup file is restored into an empty location, so revisions skip to the Unix time in microseconds."""
    await move_on(site)
    await site.pods.kill("a")
    site.location.mkdir()
    await site.cli("restore", "--location", site.location, site.backup)
    site.pods.arguments["backup"] = site.location
    await site.start()
    assert site.store.revision > 10**13


@event
async def recover(site):
    """Two of three hosts lose their disks, and a manual recovery builds a cluster from the third."""
    await lose_quorum(site, members={name: f"{name}:7000" for name in "abc"})
    await site.pods.crash("a")
    with Recovery(site.data_dir, {"a": None}, **site.feature.arguments()) as recovery:
        recovery.carry_out()
    await site.start()


@event
async def auto_recover(site):
    """Two of three ephemeral hosts are replaced, and the cluster recovers while the application keeps running."""
    await lose_quorum(site, members=None, join="shop:7000", expect=3, ephemeral=True)
    site.launch("de")
    await site.pods.ready()
    assert site.store.revision > 10**9


async def lose_quorum(site, **arguments):
    site.launch("bc", **arguments)
    await move_on(site, **arguments)
    await trio.sleep(0.5)
    await site.pods.kill("bc")


# -- exports and imports -----------------------------------------------------------------------------------------------


async def export(site, source, *options):
    site.export.write_text(await site.cli("export", source, *options), "utf-8")


async def import_new(site):
    await site.client("import", site.export, *NEW_VOTER)
    site.is_imported = True
    await site.start()


@event
async def to_new(site, *options):
    """The backup is exported, and imported into a new data directory."""
    await move_on(site)
    await site.pods.kill("a")
    await export(site, site.backup, *options)
    await import_new(site)


@event
async def from_disk(site):
    """Likewise, but the export is taken from the directory of the stopped host."""
    await move_on(site)
    await site.stop()
    await export(site, site.data_dir)
    site.pods.forget("a")
    await import_new(site)


@event
async def to_same(site, *options):
    """The backup is exported, and imported into the running cluster, which has moved on since."""
    await move_on(site)
    await export(site, site.backup, *options)
    await site.client("import", site.export)


@event
async def to_other(site, *options):
    """The backup is exported, and imported into an empty running cluster before the application is deployed there."""
    await move_on(site)
    await site.pods.kill("a")
    await export(site, site.backup, *options)
    site.launch("a")
    await site.pods.ready()
    await site.client("import", site.export)
    site.is_imported, site.continues_revisions = True, False
    site.feature.declare(site.workers[0])
    await site.start(workers=1)


@event
async def ttl_to_new(site):
    await to_new(site, "--with-ttl")


@event
async def ttl_to_same(site):
    await to_same(site, "--with-ttl")


@event
async def ttl_to_other(site):
    await to_other(site, "--with-ttl")


# -- maintenance -------------------------------------------------------------------------------------------------------


@event
async def clear(site):
    await move_on(site)
    await site.store.delete_prefix("")  # this is clear() in the threads API


@event
async def compact(site):
    await move_on(site)
    await compact_and_add_worker(site)


async def compact_and_add_worker(site):
    await site.store.compact(await site.store.put("unrelated", 0))
    for _ in range(5):  # later writes remove the compacted versions from memory
        await site.store.increment("unrelated")
    await site.client("snapshot")
    await site.start(workers=1)


# -- full quotas -------------------------------------------------------------------------------------------------------


async def change_when_full(site, add, remove):
    """Attempt the change while a quota is full, and make room a few seconds later."""
    await begin(site)
    added = []
    with contextlib.suppress(QuotaExceededError):
        while True:
            added.append(await add(f"filler/{len(added)}"))
    try:
        await site.feature.change()
    except QuotaExceededError:
        site.was_full = True
    await trio.sleep(3)
    await remove(added)


@event
async def keys_max(site):
    async def add(key):
        with contextlib.suppress(QuotaExceededError):
            return await site.store.update({f"{key}/{number}": 0 for number in range(15)})
        return await site.store.put(key, 0)

    await change_when_full(site, add, lambda _: site.store.delete_prefix("filler/"))


@event
async def bytes_max(site):
    async def add(_):
        size = 0
        for bit in reversed(range(SETTINGS.state_bytes_max.bit_length())):
            with contextlib.suppress(QuotaExceededError):
                await site.store.put("filler", bytes(size + 2**bit))
                size += 2**bit
        await site.store.put("filler", bytes(size + 1))

    await change_when_full(site, add, lambda _: site.store.delete("filler"))


@event
async def leases_max(site):
    async def revoke(leases):
        for lease in leases:
            await site.store.revoke_lease(lease)

    await change_when_full(site, lambda _: site.store.grant_lease(3600), revoke)


@event
async def ttls_max(site):
    """Keys with a TTL have a quota of their own."""
    await change_when_full(
        site, lambda key: site.store.put(key, 0, ttl_s=3600), lambda _: site.store.delete_prefix("filler/")
    )


# -- edits -------------------------------------------------------------------------------------------------------------


@event
async def cli(site):
    await move_on(site)
    key, value = site.feature.edit()
    await site.client("put", key, json.dumps(value))


@event
async def dashboard(site):
    await move_on(site)
    key, value = site.feature.edit()
    if key.startswith("settings/"):
        await site.dashboard("settings", changes={key: {"text": json.dumps(value)}})
    else:
        await site.dashboard("put", key=key, value=json.dumps(value), revision=site.store.entry(key).mod_revision)


@event
async def gateway(site):
    await move_on(site)
    key, value = site.feature.edit()
    await site.etcd("kv/put", key=key.encode(), value=json.dumps(value, separators=(",", ":")).encode())
