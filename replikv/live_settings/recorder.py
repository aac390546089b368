"""Writes a history record for every change to a bound setting.

Every process that has bound a setting sees each of its changes, whatever caused them, but only the process that made a
change knows its author. That process writes the record before the call that made the change returns: in the same log
entry if it can (see ``predictions.py``), and otherwise in a second round.

If no record appears within a second or two, the other processes write one without an author. That covers an expired
lease, and a process that died between the change and its record. If no running process has bound the setting, the
change is recorded at the next startup, without a time.

A process without the settings class records nothing. It remembers who made its recent writes, and adds the author to
the records of those writes when they appear.
"""

import contextlib
import math
import random
import time
from collections.abc import Awaitable, Callable, Collection, Iterator
from functools import partial
from typing import Any, Final

import trio

from replikv.errors import OutcomeUnknownError, ReplikvError, UnavailableError
from replikv.live_settings import history
from replikv.live_settings.attribution import Attribution, this_process
from replikv.live_settings.binding import Values
from replikv.live_settings.composition import Seen, Signature, as_stored, change_of, changed_with, evictions, put_step
from replikv.live_settings.history import RECORDS_MAX, entries_of, read_record, record_key
from replikv.live_settings.predictions import predict
from replikv.live_settings.secrecy import Secrecy
from replikv.live_settings.writes import revision_made_by
from replikv.machine.commands import Operation
from replikv.machine.envelope import CommandKind
from replikv.machine.keyspace import Keyspace
from replikv.machine.ranges import KeyRange
from replikv.machine.record import Record, is_live, mod_revision_of, unpack_record
from replikv.machine.reserved_keys import HISTORY_PREFIX
from replikv.machine.txn import Comparison, RawTxn, Relation, Step, Target, encode_transact
from replikv.peer.replicator import Replicator
from replikv.peer.requests.brackets import Bracket
from replikv.process.logs import get_logger

__all__ = ["Recorder"]

GRACE_S: Final = 1.0
"""How long the author of a change has to record it. Each process adds a random delay, so that usually only one acts."""

AUTHORS_MAX: Final = 4096
"""The number of recent writes whose authors are remembered."""

PREDICTED_RECORDS_MAX: Final = 16
"""The maximum number of settings in a command whose records are predicted."""

OPERATIONS_PER_RECORD: Final = 9
"""An upper bound on the transaction operations that it takes to write a record."""

BATCH_RECORDS_MAX: Final = 50
BATCH_BYTES_MAX: Final = 64 * 1024
"""The size at which no further record is added to a command."""

_HISTORY: Final = KeyRange(prefix=HISTORY_PREFIX)


class Recorder:
    """Records the changes to bound settings on one replica, for one run of the cluster."""

    def __init__(self, replicator: Replicator, secrecy: Callable[[str], Secrecy]) -> None:
        self._replicator = replicator
        self._secrecy = secrecy
        self._seen: dict[str, Seen] = {}
        # Maps each setting to its records that may be missing, by revision. There are at most RECORDS_MAX of each.
        # They still have their secrets, which depend on the author and on the records before them.
        self._pending: dict[str, dict[int, dict[str, Any]]] = {}
        # Maps the revision of each recent write from this process, if a record may need it, to its origin and time.
        self._authors: dict[int, Signature] = {}
        # The number of commands from this process that await their result, and that may have changed a setting.
        self._in_flight = 0
        # The revision that one of them has predicted for its records, or 0.
        self._predicted = 0
        self._fallback_at = math.inf
        self._is_writing = False
        # Whether the replica has replayed the changes from before the start. None until there is a setting to follow.
        self._is_caught_up: bool | None = None
        self._wake = trio.Event()
        self._written = trio.Event()

    @property
    def has_authors(self) -> bool:
        """Whether this process has made a write whose record it may have to add the author to."""
        return bool(self._authors)

    @property
    def _records_per_command(self) -> int:
        return self._replicator.replica.cluster_settings.limits.operations // OPERATIONS_PER_RECORD

    # -- noticing changes ----------------------------------------------------------------------------------------------

    def observe(self, keys: Collection[str], since: int, *, is_reloaded: bool) -> None:
        """Examine the changes after a revision. ``keys`` are the settings that may have changed.

        ``is_reloaded`` says that the replica has a different keyspace than at the previous call.
        """
        keyspace = self._replicator.replica.keyspace
        if is_reloaded:
            self._seen.clear()
        if keys and self._is_caught_up is None:
            self._is_caught_up = False
            with contextlib.suppress(ReplikvError):  # the peer is shutting down
                self._replicator.start_soon(self._catch_up, "history of settings")
        found: dict[int, dict[str, dict[str, Any] | None]] = {}
        for key in keys:
            seen, latest = self._seen.get(key), keyspace.get(key)
            if seen and latest and seen.data is not None and mod_revision_of(latest) == seen.revision:
                continue
            for revision, record in self._changes_of(keyspace, key):
                found.setdefault(revision, {})[key] = record
        for revision, records in sorted(found.items()):
            for key, record in records.items():
                if record is not None:
                    self._add(key, revision, record | {"together": changed_with(key, records)})
        if self._pending and not keyspace.unchanged_since(_HISTORY, since):
            self._discard_recorded(keyspace)
        if self._authors:
            self._notice_unsigned(keyspace, max(keyspace.floor, next(iter(self._authors)) if is_reloaded else since))

    async def _catch_up(self) -> None:
        with contextlib.suppress(ReplikvError):
            while not self._is_caught_up:
                with contextlib.suppress(UnavailableError):
                    await self._replicator.barrier()
                    self._is_caught_up = True

    def _changes_of(self, keyspace: Keyspace, key: str) -> Iterator[tuple[int, dict[str, Any] | None]]:
        """Yield the revision of each change to a setting since it was last seen, and the record that it may need."""
        now = time.time() if key in self._seen and self._is_caught_up else None  # otherwise, it may be much older
        seen = self._seen[key] = self._seen.get(key) or self._last_recorded(keyspace, key)
        versions = [unpack_record(each) for each in _versions_since(keyspace, key, seen.revision)]
        if not versions and (seen.data or seen.recorded):  # its deletion has been compacted
            versions = [(None, 0, seen.revision + 1, 0, 0)]
        for data, _, revision, version, lease in reversed(versions):
            if revision <= seen.revision:
                if data is not None and (seen.data or seen.recorded):
                    seen = self._seen[key] = Seen(seen.revision, data, lease)
                continue
            previous, seen = seen, Seen(revision, data, lease)
            self._seen[key] = seen
            # A record that arrives along with its change leaves nothing to do, unless this process may have to sign it.
            if (_is_signed if self._in_flight else _is_recorded)(keyspace, key, revision):
                yield revision, None
                continue
            is_purged = any(not is_live(each) for each in keyspace.versions(record_key(key, revision), 1))
            if not is_purged and (change := change_of(previous, data, lease, is_created=version == 1)):
                via, undoes = "lease" if data is None and lease else None, history.undone_by(keyspace, key, revision)
                yield revision, {"time": now, "via": via} | change | {"undoes": undoes}

    @staticmethod
    def _last_recorded(keyspace: Keyspace, key: str) -> Seen:
        for entry in entries_of(keyspace, key)[-1:]:
            return Seen(entry.position, None, recorded=read_record(keyspace, entry.key)["new"])
        return Seen(0, None)

    def _add(self, key: str, revision: int, record: dict[str, Any]) -> None:
        records = self._pending.setdefault(key, {})
        records[revision] = record
        if len(records) > RECORDS_MAX:
            del records[min(records)]
        if self._fallback_at == math.inf:
            self._fallback_at = trio.current_time() + GRACE_S * (1 + random.random())  # noqa: S311
        self._start()

    def _discard(self, key: str, revision: int) -> None:
        self._pending.get(key, {}).pop(revision, None)
        if not self._pending.get(key):
            self._pending.pop(key, None)

    def _discard_recorded(self, keyspace: Keyspace) -> None:
        """Forget the changes that their authors have recorded."""
        for key, revision in [(key, each) for key, records in self._pending.items() for each in records]:
            if _is_signed(keyspace, key, revision):
                self._discard(key, revision)

    def _notice_unsigned(self, keyspace: Keyspace, since: int) -> None:
        """Find the new records of this process's writes that another process has written without an author."""
        if keyspace.unchanged_since(_HISTORY, since):
            return
        for _, changes in keyspace.changes_since(since):
            for name, _, _ in changes:
                if (key := history.setting_of(name)) and name[-20:].isdecimal() and name in keyspace:
                    revision = int(name[-20:])
                    if revision in self._authors and (record := read_record(keyspace, name))["via"] is None:
                        self._add(key, revision, record)

    # -- the writes of this process ------------------------------------------------------------------------------------

    def propose(self, payload: bytes, writes: Values, keys: list[str], origin: Attribution | None) -> Awaitable[bytes]:
        """Like :meth:`attribute`, for a command that makes either these writes or none. It may take only one round.

        ``keys`` are the settings among the writes.
        """
        replicator, keyspace = self._replicator, self._replicator.replica.keyspace
        if self._can_predict(keys):
            signature = Signature(origin or this_process(), time.time())
            bracket = predict(
                keyspace, payload, writes, {key: self._seen[key] for key in keys}, self._secrecy, signature
            )
            if bracket is not None and bracket.fits(payload, replicator.settings):
                propose = partial(self._propose_bracketed, payload, bracket, keyspace.revision + 1)
                # Its other keys may be settings in another process, whose records will need this author too.
                has_other_keys = payload[0] in (Operation.UPDATE, Operation.TRANSACT)
                return self.attribute(propose, payload, signature.origin if has_other_keys else origin)
        return self.attribute(partial(replicator.propose, CommandKind.MAP, payload), payload, origin)

    def _can_predict(self, keys: list[str]) -> bool:
        most = min(PREDICTED_RECORDS_MAX, self._records_per_command)
        if not 0 < len(keys) <= most or self._predicted == self._replicator.replica.keyspace.revision + 1:
            return False
        # A record that is still missing may say that the old value is a secret.
        return all(key in self._seen and key not in self._pending for key in keys)

    async def _propose_bracketed(self, payload: bytes, bracket: Bracket, revision: int) -> bytes:
        replicator, self._predicted = self._replicator, revision
        try:
            result = await replicator.propose_bracketed(payload, bracket)
        finally:
            self._predicted = 0
        if replicator.replica.keyspace.revision == revision == revision_made_by(payload, result):
            # The entry may be only partly applied, in which case a second round would write the records twice.
            with trio.move_on_after(replicator.settings.heartbeat_interval_s), contextlib.suppress(ReplikvError):
                await replicator.barrier()
        return result

    async def attribute(
        self, propose: Callable[[], Awaitable[bytes]], payload: bytes, origin: Attribution | None
    ) -> bytes:
        """Wait for a command, and then for the records of the settings that it changed. Return the command's result."""
        self._in_flight += 1
        try:
            result = await propose()
        finally:
            self._in_flight -= 1
        if (revision := revision_made_by(payload, result)) is None:
            return result
        is_recorded = any(revision in records for records in self._pending.values())
        if is_recorded or origin is not None:
            self._authors[revision] = Signature(origin or this_process(), time.time())
            if len(self._authors) > AUTHORS_MAX:
                del self._authors[next(iter(self._authors))]
        if is_recorded:
            self._start()
            # The change has been made, so the call must not fail. It waits only so that a script can exit afterwards.
            with trio.move_on_after(self._replicator.settings.election_timeout_s):
                while self._is_writing and any(revision in records for records in self._pending.values()):
                    await self._written.wait()
        return result

    # -- reading -------------------------------------------------------------------------------------------------------

    def records(self, key: str, limit: int = RECORDS_MAX) -> list[dict[str, Any]]:
        """Return a setting's newest records, newest first, including those that have not been written yet.

        They have no secrets, but those that 0.7.0 has just written may have credentials.
        """
        keyspace, secrecy = self._replicator.replica.keyspace, self._secrecy(key)
        found = {
            entry[:2]: secrecy.without_secrets(read_record(keyspace, entry.key), entry.position, secrecy.was_secret_at)
            for entry in entries_of(keyspace, key)[-limit:]
        }
        for revision in self._pending.get(key, ()):
            if revision in self._authors or (revision, revision) not in found:
                found[revision, revision] = history.checked(self._record(key, revision))
        newest = sorted(found, reverse=True)[:limit]
        return [{"key": key, "revision": place[1]} | found[place] for place in newest]

    def _record(self, key: str, revision: int) -> dict[str, Any]:
        record = self._secrecy(key).recordable(self._pending[key][revision], revision, is_own=revision in self._authors)
        return as_stored(record, self._authors.get(revision))

    # -- writing -------------------------------------------------------------------------------------------------------

    def _start(self) -> None:
        self._wake.set()
        if not self._is_writing:
            with contextlib.suppress(ReplikvError):  # the peer is shutting down
                self._replicator.start_soon(self._write_pending, "history of settings")
                self._is_writing = True

    async def _write_pending(self) -> None:
        try:
            while self._pending:
                self._wake = trio.Event()
                with contextlib.suppress(UnavailableError, OutcomeUnknownError):
                    if await self._write_batch(own_only=True):
                        continue
                    if self._pending and trio.current_time() >= self._fallback_at:
                        # Catch up first, since most changes have a record already. Newer changes get their own grace.
                        limit = self._replicator.replica.keyspace.revision
                        await self._replicator.barrier()
                        while await self._write_batch(own_only=False, limit=limit):
                            pass
                        self._fallback_at = trio.current_time() + GRACE_S
                        continue
                    with trio.move_on_at(self._fallback_at):
                        await self._wake.wait()
        except ReplikvError:
            pass  # the cluster has closed; the next process to start records what is missing
        finally:
            self._is_writing, self._fallback_at = False, math.inf
            self._written.set()
            self._written = trio.Event()

    async def _write_batch(self, *, own_only: bool, limit: float = math.inf) -> bool:
        """Write some of the pending records. Return False if there were none."""
        keyspace = self._replicator.replica.keyspace
        batch: list[tuple[str, int]] = []
        steps: list[Step] = []
        size = 0
        for key, records in self._pending.items():
            revisions = [each for each in records if (each in self._authors if own_only else each <= limit)]
            if revisions:
                step, step_bytes = self._step(keyspace, key, revisions[0])
                batch.append((key, revisions[0]))
                steps += step
                size += step_bytes
                if size >= BATCH_BYTES_MAX or len(batch) >= min(BATCH_RECORDS_MAX, self._records_per_command):
                    break
        if steps:
            result = await self._replicator.propose(CommandKind.MAP, encode_transact(RawTxn((), steps, ())))
            if result[0]:  # the map is full
                get_logger("settings").warning("history not recorded", reason=result[1:].decode(errors="replace"))
        for key, revision in batch:
            self._discard(key, revision)
        self._written.set()
        self._written = trio.Event()
        return bool(batch)

    def _step(self, keyspace: Keyspace, key: str, revision: int) -> tuple[list[Step], int]:
        """Return the steps that write one record and delete the oldest ones, and the record's size."""
        name, entries = record_key(key, revision), entries_of(keyspace, key)
        new = history.Entry(revision, revision, name)
        deletions = evictions(entries, new)
        if deletions is None or (new in entries and revision not in self._authors):
            return [], 0
        step: Step = (put := put_step(name, self._record(key, revision)))
        if revision not in self._authors:  # never replace a record that has an author
            step = RawTxn([Comparison(Target.MOD_REVISION, name, Relation.LESS, revision + 1)], [step], ())
        return [step, *deletions], len(put.value)


def _versions_since(keyspace: Keyspace, key: str, revision: int) -> list[Record]:
    """Return a key's recent versions, newest first. If possible, they reach back to ``revision``."""
    versions = keyspace.versions(key, 2)
    is_enough = len(versions) < 2 or mod_revision_of(versions[-1]) <= revision
    return versions if is_enough else keyspace.versions(key, RECORDS_MAX)


def _is_recorded(keyspace: Keyspace, key: str, revision: int) -> bool:
    """Return whether a setting's change has a record. One that is older than the change is from another cluster."""
    record = keyspace.get(record_key(key, revision))
    return record is not None and mod_revision_of(record) > revision


def _is_signed(keyspace: Keyspace, key: str, revision: int) -> bool:
    return _is_recorded(keyspace, key, revision) and read_record(keyspace, record_key(key, revision))["via"] is not None
