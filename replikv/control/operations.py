"""The control socket's API. Each public method of :class:`Operations` is a call that clients can make.

Values are encoded as JSON in the same way as in an export (``machine/jsonlines.py``). Types that JSON lacks, such as
bytes, are represented as an object with a single key that starts with a dollar sign.

The names, arguments and results below are part of the control protocol (``docs/format.md``). Calls that read the local
replica work without a leader.
"""

import base64
import contextlib
import dataclasses
import glob
import os
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import trio

from replikv.control.claims import Caller, ClientClaim
from replikv.control.inspection import describe_record, holders, recent_changes, search
from replikv.control.jobs import describe_job, describe_jobs, steer_job
from replikv.control.leases import describe_leases
from replikv.control.masked_values import mask_item, masked_item
from replikv.control.nested_settings import find_secrets
from replikv.control.notices import read_notices
from replikv.control.rendering import is_large, render
from replikv.control.services import drain_service, list_services
from replikv.control.settings import LiveSettings
from replikv.errors import ClusterClosedError, ConfigurationError, ReplikvError
from replikv.introspection.annotations import signature_of
from replikv.jobs.status import collect_job_findings, collect_job_notices
from replikv.live_settings.temporary import replacing_permanent
from replikv.machine.json_values import from_json, to_json
from replikv.peer.monitoring.doctor import stale_list_finding
from replikv.peer.monitoring.full_disks import full_voters
from replikv.peer.snapshots.backup import capture_backup
from replikv.peer.snapshots.slices import chunks_in_slices
from replikv.process.threads import run_in_thread
from replikv.services.drains import EndpointKeys
from replikv.storage.backups import Backup
from replikv.storage.filesystem import TEMPORARY_SUFFIX
from replikv.storage.volumes import may_be_ephemeral
from replikv.store.change import Change, Kind
from replikv.store.entry import Entry
from replikv.store.leadership import candidates
from replikv.store.leases import KEEP
from replikv.store.lowlevel.records import versions
from replikv.store.lowlevel.runs import pinned, settings_of
from replikv.store.lowlevel.writes import encoded_value, operations_max
from replikv.store.txn import Compare, Delete, Put

if TYPE_CHECKING:
    from replikv.cluster.cluster import Cluster
    from replikv.cluster.lifecycle import Lifecycle

__all__ = ["Operations", "call", "served_lifecycle"]

PAGE_S: Final = 0.001
"""How long to spend collecting keys for one page of results before yielding to other tasks."""

PROGRESS_INTERVAL_S: Final = 0.2
"""The interval at which a backup reports its current size."""


def served_lifecycle(cluster: Cluster) -> Lifecycle:
    """Return the lifecycle of the cluster that calls are made on, which is all that they need of its internals."""
    return cluster._lifecycle


class Operations:
    """The operations that a control socket client can call. Streaming calls use ``send`` to emit each item."""

    def __init__(
        self, cluster: Cluster, send: Callable[[object], Awaitable[None]], caller: Caller | None = None
    ) -> None:
        self._cluster = cluster
        self._lifecycle = served_lifecycle(cluster)
        self._bindings = self._lifecycle.registrations.bindings
        self._send = send
        self._caller = caller or Caller()

    # -- the map -------------------------------------------------------------------------------------------------------

    async def get(
        self,
        key: str,
        revision: int | None = None,
        local: bool = False,
        masked: bool = False,
        secret_paths: bool = False,
    ) -> dict[str, Any] | None:
        """Return a key's entry, or None if it does not exist. The read is linearizable unless ``revision`` is given.

        An entry has ``key``, ``value``, ``create_revision``, ``mod_revision``, ``version`` and ``lease``. With
        ``local``, read from this peer's replica, which works even without a leader. With ``masked``, hide the
        credentials of bound settings, as the browsing calls do. ``secret_paths`` adds a field of that name, which
        locates each secret or credential in a nested setting's value as a list of names.
        """
        store = self._cluster.store
        if revision is not None:
            await store.get(key, revision=revision)  # waits for the revision and validates it
        elif not local:
            await store.barrier()
        found = store.entries(key, stop=key + "\0", limit=1, revision=revision)
        if (entry := next(iter(found), None)) is None:
            return None
        secrecy = self._bindings.secrecy(key)
        result = await mask_item(_entry(entry), secrecy, credentials=masked)
        if secret_paths:
            bindings = [each for each in self._bindings.above(key) if key in each.fields]
            was_secret = secrecy.hides(entry.mod_revision) and not secrecy.is_own_secret
            result["secret_paths"] = await render(
                lambda: [path for each in bindings for path in find_secrets(each, key, entry.value, was_secret)],
                in_thread=is_large(entry.value),
            )
        return result

    async def put(
        self,
        key: str,
        value: Any,
        lease: int | None = None,
        ttl_s: float | None = None,
        if_revision: int | None = None,
        keep_ttl: bool = False,
        over_permanent: bool = False,
    ) -> int | None:
        """Store a value and return the new revision.

        With ``ttl_s``, the key is attached to a new lease that is never renewed. With ``if_revision``, the value is
        stored only if the key's ``mod_revision`` matches (0 for a missing key); otherwise None is returned.
        ``keep_ttl`` works like ``lease=KEEP`` in ``Store.put``. Only with ``over_permanent`` may a value with a TTL or
        a lease replace a setting's permanent value.
        """
        store = self._cluster.store
        if ttl_s is not None and lease is not None:
            raise ConfigurationError("a key can only have one lease; specify either a lease or a TTL")
        if keep_ttl and (ttl_s is not None or lease is not None):
            raise ConfigurationError("keep_ttl cannot be combined with a lease or a TTL")
        plain = from_json(value)
        chosen: int | KEEP | None = KEEP if keep_ttl else lease
        with replacing_permanent(over_permanent):
            if if_revision is None:
                return await store.put(key, plain, lease=chosen, ttl_s=ttl_s)
            if await store.replace(key, plain, revision=if_revision, lease=chosen, ttl_s=ttl_s):
                return store.entry(key).mod_revision if key in store else store.revision
        return None

    async def increment(self, key: str, by: Any = 1) -> int:
        """Add an integer to a key's value, as ``Store.increment`` does, and return the new value."""
        return await self._cluster.store.increment(key, from_json(by))

    async def update(
        self, values: dict[str, Any], deleted: Sequence[str] | None = None, revisions: dict[str, int] | None = None
    ) -> int | None:
        """Store several keys atomically and return the new revision.

        The keys of ``values`` that are also in ``deleted`` are deleted instead, which must leave the bound settings
        valid. Unless each key in ``revisions`` has that ``mod_revision``, nothing changes and None is returned.
        """
        store = self._cluster.store
        if deleted is None and revisions is None:
            return await store.update({key: from_json(value) for key, value in values.items()})
        await self.check(values, deleted, revisions)
        await trio.lowlevel.checkpoint()  # the write validates the values again
        gone = set(deleted or ())
        result = await store.txn(
            [Compare.mod_revision(key, "==", at) for key, at in (revisions or {}).items()],
            [Delete(key) if key in gone else Put(key, from_json(value)) for key, value in values.items()],
        )
        return result.revision if result else None

    async def delete(self, key: str | None = None, prefix: str | None = None) -> int:
        """Delete a key, or all keys with a prefix, and return the number of keys deleted."""
        if (key is None) is (prefix is None):
            raise ConfigurationError("specify either a key or a prefix")
        store = self._cluster.store
        return int(await store.delete(key)) if key is not None else await store.delete_prefix(prefix or "")

    async def list(
        self,
        prefix: str = "",
        start: str | None = None,
        stop: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
        revision: int | None = None,
        values: bool = True,
        local: bool = False,
        reveal: bool = False,
        masked: bool = False,
    ) -> int:
        """Stream the entries in a range as ordered pages, after a read barrier, and return the map's revision.

        Each page is a list of entries, which contain only ``key`` if ``values`` is false. With ``local``, the barrier
        is skipped, so the call works even without a leader. With ``reveal``, secrets are included, as in a backup.
        With ``masked``, credentials are hidden as well as secrets.
        """
        store = self._cluster.store
        if not local:
            await store.barrier()
        now = store.revision if revision is None else revision
        entries = store.entries(prefix, start=start, stop=stop, reverse=reverse, limit=limit, revision=revision)
        page: list[dict[str, Any]] = []
        scan = self._bindings.secrecy_scan()
        until = time.perf_counter() + PAGE_S
        for entry in entries:
            item = _entry(entry) if values else {"key": entry.key}
            secrecy = scan.secrecy(entry.key) if values and not reveal else None
            page.append(item if secrecy is None else await mask_item(item, secrecy, credentials=masked))
            if time.perf_counter() >= until:
                await self._send(page)
                page = []
                await trio.lowlevel.checkpoint()
                until = time.perf_counter() + PAGE_S
        await self._send(page)
        return now

    async def watch(
        self,
        prefix: str = "",
        key: str | None = None,
        kinds: Sequence[Kind] | None = None,
        since: int | None = None,
        snapshot: bool = False,
        masked: bool = False,
    ) -> None:
        """Stream changes until the call is cancelled.

        The first item is null, and signals that the watch has started. Each further item is a change, with ``kind``,
        ``key``, ``value``, ``previous``, ``revision`` and ``created``. ``masked`` is as in ``list``.
        """
        watching = self._cluster.store.watch(prefix, key=key, kinds=kinds, since=since, snapshot=snapshot)
        async with watching as changes:
            await self._send(None)  # signals that the watch has started, so no later change is missed
            async for change in changes:
                await self._send(
                    await mask_item(_change(change), self._bindings.secrecy(change.key), credentials=masked)
                )

    async def mask(self, values: dict[str, Any], credentials: bool = True) -> dict[str, Any]:
        """Return the values as they could be displayed if they were stored under these keys."""
        if type(values) is not dict:
            raise ConfigurationError("values must be an object that maps keys to values")
        shown = {}
        for key, value in values.items():
            item = await mask_item({"value": value}, self._bindings.secrecy(key), credentials=credentials)
            shown[key] = item["value"]
            await trio.lowlevel.checkpoint()
        return shown

    # -- browsing the map ----------------------------------------------------------------------------------------------

    async def search(self, text: str = "", start: str = "", limit: int = 50, internal: bool = True) -> dict[str, Any]:
        """Search the local replica for keys that contain the text, ignoring case, starting at the key ``start``.

        In the result, ``found`` lists the matches, and ``next`` is the ``start`` for the next call, or null when the
        search is complete. Searching a large map takes several calls, so there may be more matches even if fewer than
        ``limit`` were returned. Without ``internal``, replikv's own keys (``_replikv/``) are left out.

        Like ``changes``, ``history`` and ``holders``, this omits values larger than 1,000 bytes; use ``get`` for those.
        """
        result = await search(self._cluster.store, text, start, limit, internal=internal)
        return result | {"found": self._all_for_display(result["found"])}

    async def changes(self, limit: int = 50, internal: bool = True) -> Sequence[dict[str, Any]]:
        """Return the most recent changes that this peer retains, newest first, optionally without replikv's own."""
        return self._all_for_display(await recent_changes(self._cluster.store, limit, internal=internal))

    async def history(self, key: str, limit: int = 50) -> Sequence[dict[str, Any]]:
        """Return the most recent changes to one key that this peer retains, newest first."""
        found = versions(self._cluster.store, key, limit)
        return self._all_for_display(describe_record(key, record) for record in found)

    async def holders(self) -> Sequence[dict[str, Any]]:
        """List the locks, semaphores, elections and leader roles that are currently held, and who holds them.

        Each description has ``kind``, ``name``, ``holders``, the first five ``waiters`` and the number ``waiting``. A
        holder or waiter has a ``token``, an ``owner`` and the ``node`` of its process, which is null if it is unknown.
        The result comes from the local replica. It omits anything created in a scoped store (``store.scoped``).
        """
        return await holders(self._cluster.store)

    async def leases(self, ids: Any) -> Sequence[dict[str, Any]]:
        """Describe up to 1,000 leases, waiting at most a second for the leader.

        Each description has the ``id`` and ``remaining_s``, which is 0 if the lease is gone and null if the leader did
        not answer. ``key_lease`` is true if the lease is known to come from a write with a TTL, so no holder renews it.
        """
        return await describe_leases(pinned(self._cluster.store), ids)

    # -- bound settings ------------------------------------------------------------------------------------------------

    async def bindings(self) -> Sequence[dict[str, Any]]:
        """Describe the settings objects that this process has passed to ``Cluster.bind``.

        Each description has the object's ``prefix``, its ``keys``, the keys whose values are ``secrets``, and the
        ``spellings`` of the keys as environment variables. ``credentials`` maps each field's key to whether its name
        marks it as a credential, or to None if that depends on its value. ``not_secret`` lists the keys marked with
        ``NOT_SECRET``, and ``overwritten`` lists the keys whose stored values the class replaces. ``unions`` lists
        the nested objects that can be replaced by another type, whose fields have no keys. ``optional`` lists the
        nested objects that are None unless they, or one of their fields, are set.
        """
        return self._bindings.describe()

    async def check(
        self, values: dict[str, Any], deleted: Sequence[str] | None = None, revisions: dict[str, int] | None = None
    ) -> None:
        """Validate values against the settings objects passed to ``Cluster.bind``, without writing anything.

        Raise SchemaError as ``update`` would with the same arguments. The ``revisions`` are not compared.
        """
        if type(deleted or []) is not list or type(revisions or {}) is not dict:
            raise ConfigurationError("deleted must be a list of keys, and revisions must map keys to integers")
        store, gone = self._cluster.store, set(map(str, deleted or ()))
        if gone:
            await store.barrier()
        writes = {
            key: None if key in gone else encoded_value(store, key, from_json(value)) for key, value in values.items()
        }
        self._bindings.check(writes, deletions=True)

    async def as_written(self, values: dict[str, Any], literals: dict[str, Any]) -> dict[str, Any]:
        """Return values from a file, with the file's own text wherever a bound field takes text.

        ``literals`` has the same values, but with the text of each number, bool and date, such as "1.10" for 1.1.
        """
        choose = self._bindings.as_written
        return {key: to_json(choose(key, from_json(one), from_json(literals.get(key)))) for key, one in values.items()}

    async def settings(self) -> Sequence[dict[str, Any]]:
        """Describe every live field of the bound settings, whether it is set or not, from the local replica."""
        return await self._settings().describe()

    async def setting_history(self, key: str, keep_ttl: bool = False) -> dict[str, Any]:
        """Return the recorded changes to a setting from the local replica.

        In the result, ``records`` lists them newest first, and ``undo`` is the revision of the one that an undo would
        revert, or null. ``keep_ttl`` is the argument that this undo would have.
        """
        return await self._settings().history(key, keep_ttl=keep_ttl)

    async def change_settings(
        self, changes: dict[str, Any], revisions: dict[str, int] | None = None, keep_ttl: Any = None
    ) -> dict[str, Any]:
        """Set or reset settings atomically, unless one is invalid or has changed since the given revision.

        ``changes`` maps each key to ``{"value": ...}``, ``{"reset": true}`` or ``{"text": ...}``. Text is parsed as
        JSON unless the field takes text. ``revisions`` maps keys to the ``revision`` that the user last saw.
        ``keep_ttl`` lists the keys whose new values keep the setting's ``lease``. The other values are permanent.

        On success, the result has the new ``revision``. Otherwise nothing is written, and it has either ``conflicts``,
        the keys that have changed since, or ``errors``, a message for each rejected key.
        """
        return await self._settings().change(changes, {} if revisions is None else revisions, keep_ttl or [])

    async def undo_settings(
        self, keys: Any, revisions: dict[str, int] | None = None, keep_ttl: bool = False
    ) -> dict[str, Any]:
        """Revert the latest change to each setting atomically, under the same conditions as ``change_settings``.

        The result is also the same, except that on success, ``undone`` lists the reverted records.

        Values that had a lease are skipped. With ``keep_ttl``, such a value is restored if the key has a lease now, and
        the key keeps that lease. A value that was permanent is always restored as permanent.
        """
        return await self._settings().undo(keys, {} if revisions is None else revisions, keep_ttl=keep_ttl)

    def _settings(self) -> LiveSettings:
        return LiveSettings(pinned(self._cluster.store), self._bindings)

    def _all_for_display(self, found: Iterable[dict[str, Any]]) -> Sequence[dict[str, Any]]:
        return [masked_item(each, self._bindings.secrecy(each["key"]), credentials=True) for each in found]

    # -- jobs ----------------------------------------------------------------------------------------------------------

    async def jobs(self) -> Sequence[dict[str, Any]]:
        """Return the scheduled jobs with their last and next runs, from the local replica."""
        return await describe_jobs(self._cluster.store)

    async def job(self, name: str) -> dict[str, Any]:
        """Return one scheduled job along with its recent runs, from the local replica.

        Raise ConfigurationError if there is no such job.
        """
        return describe_job(self._cluster.store, name)

    async def steer_job(self, name: str, action: str) -> None:
        """Apply the action "run", "pause" or "resume" to a job."""
        await steer_job(self._cluster.store, name, action)

    # -- services ------------------------------------------------------------------------------------------------------

    async def services(self, prefix: str = "") -> None:
        """Stream the endpoints and then the drains of the registry in a scope, from the local replica.

        Each item has a ``service`` and an ``address``. An endpoint adds its ``metadata``. A drain adds ``drained``, and
        its ``lease``, which is null unless it has a TTL.
        """

        def shown(entry: Entry) -> Any:
            return self._all_for_display([_entry(entry) | {"key": prefix + entry.key}])[0]["value"]

        await list_services(pinned(self._cluster.store), prefix, self._send, shown)

    async def drain_service(
        self, service: str, address: str, ttl_s: float | None = None, prefix: str = ""
    ) -> dict[str, bool]:
        """See ``ServiceRegistry.drain``.

        The result has four flags. ``was_listed`` and ``was_drained`` describe the address before the call.
        ``kept_earlier`` means that an earlier drain stays in place, because it lasts at least as long. ``relisted`` is
        always false.
        """
        return await drain_service(EndpointKeys(self._cluster.store.scoped(prefix), service, address), ttl_s)

    async def resume_service(self, service: str, address: str, prefix: str = "") -> bool:
        """See ``ServiceRegistry.resume``."""
        return await EndpointKeys(self._cluster.store.scoped(prefix), service, address).resume()

    # -- locks and leaderships -----------------------------------------------------------------------------------------

    async def lock(
        self,
        name: str,
        ttl_s: float = 10.0,
        owner: Any = None,
        wait: bool = True,
        heartbeat_s: float | None = None,
        resumable: bool = False,
    ) -> None:
        """Acquire the ``replikv.recipes.Lock`` with this name and hold it until the call is cancelled.

        Once the lock is held, an item with its fencing ``token`` and its ``key`` is sent. With ``heartbeat_s``, further
        items follow at that interval, whose ``remaining_s`` states how much longer the lock is guaranteed to be held.
        If the heartbeats stop, the client can tell that this peer is unresponsive, and when another process might
        acquire the lock.

        A ``resumable`` lock outlives this peer, until it expires or a client passes it to ``resume``. The first item
        then comes at once, and says whether ``workers`` share this peer, so that another one may take over. The others
        come once the lock is held and after each renewal. They have ``token``, ``key`` and ``until_s``, which states
        how long after the start of the call the lock is guaranteed to be held. ``heartbeat_s`` is ignored.
        """
        if not name or "/" in name:
            raise ConfigurationError(f"a lock name must be non-empty and must not contain '/', got {name!r:.100}")
        claim = await self._client_claim(resumable=resumable)
        await claim.hold(name, f"locks/{name}/", ttl_s, from_json(owner), wait, heartbeat_s, resumable)

    async def lead(
        self,
        name: str,
        ttl_s: float = 10.0,
        wait: bool = True,
        heartbeat_s: float | None = None,
        resumable: bool = False,
    ) -> None:
        """Like ``lock``, but become the leader for ``name``, as ``cluster.leading(name)`` does."""
        prefix, node_id = candidates(name), self._cluster.status().node_id
        claim = await self._client_claim(resumable=resumable)
        await claim.hold(name, prefix, ttl_s, node_id, wait, heartbeat_s, resumable)

    async def resume(self, key: str, token: int, tied: bool = False) -> None:
        """Renew a resumable lock or leadership until the call is cancelled, which releases it.

        An item follows each renewal, as in ``lock``. Closing the connection leaves the lock to expire, or releases it
        if it is ``tied`` to the connection. Raise LeaseExpiredError if the lock is no longer held with this token.
        """
        claim = await self._client_claim(resumable=False)
        await claim.resume(key, token, tied=tied)

    async def _client_claim(self, *, resumable: bool) -> ClientClaim:
        claim = ClientClaim(pinned(self._cluster.store), self._send, self._caller)
        if resumable:
            await self._send({"workers": self._lifecycle.runner.is_host})
        return claim

    # -- the cluster ---------------------------------------------------------------------------------------------------

    async def status(self) -> dict[str, Any]:
        """Return the peer's status, its view of the cluster, and the number of keys in its replica."""
        status = self._cluster.status()
        found = {field.name: getattr(status, field.name) for field in dataclasses.fields(status)}
        found["members"] = {name: dataclasses.asdict(member) for name, member in status.members.items()}
        found["progress"] = {name: dataclasses.asdict(one) for name, one in status.progress.items()}
        return found | {"revision": self._cluster.store.revision, "keys": len(self._cluster.store)}

    async def metrics(self) -> dict[str, Any]:
        """Return the peer's metrics, with the same fields as ``replikv.Metrics``."""
        metrics = self._cluster.metrics()
        found = {field.name: getattr(metrics, field.name) for field in dataclasses.fields(metrics)}
        for name in ("commit_latency_s", "sync_s"):
            found[name] = dataclasses.asdict(found[name])
        return found | {"lags": dict(metrics.lags)}

    async def limits(self) -> dict[str, int]:
        """Return the size limits for keys, values and updates."""
        store = self._cluster.store
        settings = settings_of(store)
        return {
            "key_bytes_max": settings.key_bytes_max,
            "value_bytes_max": settings.value_bytes_max,
            "command_bytes_max": settings.command_bytes_max,
            "operations_per_command_max": operations_max(store),
        }

    async def doctor(self, jobs: bool = True) -> Sequence[str]:
        """Return a message for each problem that the peer has detected, optionally without those about jobs.

        At most 10 job problems are listed individually. Clients treat every message as a failure, so ``notices`` is a
        separate call.
        """
        found = self._lifecycle.peer_findings()
        if jobs:
            with contextlib.suppress(ClusterClosedError):
                found += await collect_job_findings(self._cluster.store, is_current=self._lifecycle.runner.is_current)
            found += self._lifecycle.registrations.idle_jobs.findings
        runner = self._lifecycle.runner
        if runner.host is not None and runner.data_dir is not None:
            found += [notice for notice in await run_in_thread(read_notices, runner.data_dir) if notice not in found]
        return found

    async def notices(self) -> Sequence[str]:
        """Return the findings of ``Cluster.doctor`` that are not problems, such as an assignment to a live setting."""
        found = self._lifecycle.runner.notices()
        with contextlib.suppress(ClusterClosedError):
            found += await collect_job_notices(self._cluster.store)
        return found

    async def add_member(self, node_id: str, address: str, learner: bool = False, force: bool = False) -> None:
        """See ``Cluster.add_member``."""
        await self._cluster.add_member(node_id, address, learner, force=force)

    async def remove_member(self, node_id: str, force: bool = False) -> str:
        """See ``Cluster.remove_member``. Return a reminder if this peer's ``members=`` still lists the member."""
        listed = self._lifecycle.open_peer().supervisor.config.listed
        await self._cluster.remove_member(node_id, force=force)
        return stale_list_finding([node_id]) if node_id in listed else ""

    async def promote(self, node_id: str, force: bool = False) -> None:
        """See ``Cluster.promote``."""
        await self._cluster.promote(node_id, force=force)

    async def transfer_leadership(self, to: str | None = None) -> None:
        """See ``Cluster.transfer_leadership``."""
        await self._cluster.transfer_leadership(to)

    async def snapshot(self) -> None:
        """See ``Cluster.snapshot``."""
        await self._cluster.snapshot()

    async def stranded_state(self, by_reference: bool = False, despite_quorum: bool = False) -> dict[str, Any] | None:
        """Stream a snapshot of this replica in Base64 chunks, then return the peer's status.

        A worker process calls this when it cannot join the cluster. If this peer has no data, or can reach a quorum and
        ``despite_quorum`` is false, return None without streaming anything. With ``by_reference``, stream a reference
        to a snapshot file instead.
        """
        status, supervisor = await self.status(), self._lifecycle.open_peer().supervisor
        if supervisor.joiner is not None and supervisor.joiner.is_id_in_use:
            return None  # there is a leader, and this peer is about to either rejoin or stop
        driver = supervisor.driver
        replica = driver.replica
        voters = {name: member for name, member in status["members"].items() if member["role"] == "voter"}
        # Joining is a write, so a full disk prevents it just as a lost quorum does.
        writable = {name for name, member in voters.items() if member["reachable"]}.difference(full_voters(driver))
        can_join = 2 * len(writable) > len(voters) and not driver.persister.full
        if (can_join and not despite_quorum) or not replica.position:
            return None
        chunks = (await driver.snapshots.reference(driver.applier.index))[1] if by_reference else replica.snapshot()
        for chunk in filter(None, chunks):
            await self._send(base64.b64encode(chunk).decode())
        return status

    async def backup(self, path: str, local: bool = False) -> dict[str, Any]:
        """Write a backup to an absolute path on this host and return its description.

        While the backup is in progress, its current size in bytes is streamed. With ``local``, no leader is required.
        """
        if not os.path.isabs(path):
            raise ConfigurationError(f"the backup path must be absolute, not {path!r:.200}")
        failure: ReplikvError | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._report_size, Path(path))
            try:
                backup = await self._lifecycle.open_peer().backup(path, self._lifecycle.runner.data_dir, local=local)
            except ReplikvError as exc:  # re-raised below, so that the nursery does not wrap it in an ExceptionGroup
                failure = exc
            nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure
        return _backup(backup)

    async def file_id(self, path: str) -> tuple[int, int] | None:
        """Return a path's device and inode numbers, or None if this peer cannot see it."""
        try:
            found = await run_in_thread(Path(path).stat)
        except OSError, ValueError:
            return None
        return found.st_dev, found.st_ino

    async def is_persistent(self, path: str) -> bool:
        """Return whether this peer may write to a directory, and the files there would outlive its container."""
        return await run_in_thread(
            lambda: os.path.isdir(path) and os.access(path, os.W_OK) and not may_be_ephemeral(Path(path))
        )

    async def stream_backup(self, local: bool = False) -> None:
        """Stream a backup's description and then its chunks in Base64, for a client that writes the file itself."""
        if not local:
            await self._cluster.store.barrier()
        peer = self._lifecycle.open_peer()
        with capture_backup(peer.replica, peer.identity) as (backup, chunks):
            await self._send(_backup(backup))
            while batch := await chunks_in_slices(chunks):
                for chunk in batch:
                    await self._send(base64.b64encode(chunk).decode())

    async def _report_size(self, path: Path) -> None:
        """Periodically send the size of the backup's temporary file, which is next to ``path``."""

        def size() -> int:
            return sum(
                file.stat().st_size for file in path.parent.glob(f"{glob.escape(path.name)}.*{TEMPORARY_SUFFIX}")
            )

        while True:
            await trio.sleep(PROGRESS_INTERVAL_S)
            # Errors are safe to ignore. Either the backup just finished and its file was renamed, or the client
            # disconnected and all of its calls are about to be cancelled.
            with contextlib.suppress(OSError, trio.BrokenResourceError, trio.ClosedResourceError):
                await self._send(await run_in_thread(size))


_CALLS: Final = {
    name: signature_of(method) for name, method in sorted(vars(Operations).items()) if not name.startswith("_")
}
"""Maps each call's name to its signature. This is cached because reading a signature is slower than most calls."""


async def call(operations: Operations, name: object, arguments: object) -> Any:
    """Run a call and return its result. Raise ConfigurationError for an unknown call or argument."""
    if type(name) is not str or name not in _CALLS:
        raise ConfigurationError(f"unknown call {name!r:.100}; choose one of {', '.join(_CALLS)}")
    if type(arguments) is not dict:
        raise ConfigurationError("a call's arguments must be a JSON object")
    try:
        _CALLS[name].bind(operations, **arguments)
    except TypeError as exc:
        raise ConfigurationError(f"{name}: {exc}") from exc
    return await getattr(operations, name)(**arguments)


def _backup(backup: Backup) -> dict[str, Any]:
    return dataclasses.asdict(backup) | {"created": backup.created.isoformat()}


def _entry(entry: Entry) -> dict[str, Any]:
    return {
        "key": entry.key,
        "value": to_json(entry.value),
        "create_revision": entry.create_revision,
        "mod_revision": entry.mod_revision,
        "version": entry.version,
        "lease": entry.lease,
    }


def _change(change: Change) -> dict[str, Any]:
    return {
        "kind": change.kind,
        "key": change.key,
        "value": to_json(change.value),
        "previous": to_json(change.previous),
        "revision": change.revision,
        "created": change.created,
    }
