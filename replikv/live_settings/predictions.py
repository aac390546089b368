"""Writes the history records of a change in the same log entry as the change, which saves a consensus round.

A record's key has the revision of its change. The writer predicts that revision: the one after its replica's. If that
is right, the command runs on exactly the writer's state, so the writer also knows the old values. The command goes
between two transactions, which test the same *condition*: the predicted revision is the latest one, and it gave one of
the settings its new value. If that holds, the transaction after the command writes the records.

The condition alone does not prove the author. Another process may have written the same value at that revision, and
this command may then have been rejected, or have failed a comparison. The transaction before the command is the *guard*
against that. If the condition already holds, it writes a marker, which advances the revision and so breaks the
condition. The transaction after the command deletes the marker again.

Invariant: the records are written only if the condition was false before the command and true after it, which means
that this command made the predicted revision. That relies on three things:

1. Nothing is applied between the three commands (see :class:`Bracket`).
2. The condition is false on the writer's replica, because the setting has yet to change.
3. No limit rejects the guard unless it also rejects the records. The guard has fewer operations, and adds less to the
   map. To that end, it deletes the old records that the other process's change to the setting displaces anyway.
"""

import contextlib
import itertools
import operator
from collections.abc import Callable, Mapping
from typing import Any, Final

from replikv.errors import EncodingError
from replikv.live_settings import history
from replikv.live_settings.binding import Values
from replikv.live_settings.composition import Seen, Signature, as_stored, change_of, changed_with, evictions, put_step
from replikv.live_settings.secrecy import Secrecy
from replikv.live_settings.writes import leased_keys
from replikv.machine.keyspace import Keyspace
from replikv.machine.ranges import KeyRange
from replikv.machine.reserved_keys import HISTORY_PREFIX
from replikv.machine.txn import Comparison, Delete, Put, RawTxn, Relation, Target, encode_transact
from replikv.machine.values import encode_value, equal_values
from replikv.peer.requests.brackets import Bracket

__all__ = ["predict"]

BYTES_MAX: Final = 4096
"""The maximum size of a command and the values that it replaces. Its bracket has more copies of the values."""

_EVERY_KEY: Final = KeyRange()
_MARKER: Final = Put(HISTORY_PREFIX + "@guard", encode_value(None, 1), 0)


def predict(
    keyspace: Keyspace,
    payload: bytes,
    writes: Values,
    settings: Mapping[str, Seen],
    secrecy: Callable[[str], Secrecy],
    signature: Signature,
) -> Bracket | None:
    """Return the bracket for a command that makes either these writes or none, or None if it should not have one.

    ``settings`` are the bound ones among the written keys. Their earlier changes must have been recorded.
    """
    size = len(payload) + sum(len(seen.data or b"") for seen in settings.values())
    if size > BYTES_MAX or (leased := leased_keys(payload, writes)) is None:
        return None
    changes: dict[str, dict[str, Any]] = {}
    for key, seen in settings.items():
        if history.record_key(key, keyspace.revision + 1) in keyspace:
            return None  # it was copied from another cluster
        if key not in keyspace and writes[key] is None:
            continue
        if change := change_of(seen, writes[key], key in leased, is_created=key not in keyspace):
            change["undoes"] = history.undone_in(writes.get(history.undo_key(key)))
            changes[key] = secrecy(key).recordable(change, keyspace.revision + 1, is_own=True)
    return _bracket(keyspace, writes, changes, signature) if changes else None


def _bracket(
    keyspace: Keyspace, writes: Values, changes: dict[str, dict[str, Any]], signature: Signature
) -> Bracket | None:
    revision = keyspace.revision + 1
    records: list[Put] = []
    deletions: list[list[Delete]] = []
    for key, change in changes.items():
        name = history.record_key(key, revision)
        records.append(put_step(name, as_stored(change | {"together": changed_with(key, changes)}, signature)))
        deletions.append(evictions(history.entries_of(keyspace, key), history.Entry(revision, revision, name)) or [])
    key = next(iter(changes))
    with contextlib.suppress(EncodingError):  # the old value is unreadable
        if (old := keyspace.get_value(key)) and (new := writes[key]) and equal_values(old, new):
            return None  # another write that meets the condition might not be a change, and would displace no record
    condition = [
        Comparison(Target.MOD_REVISION, key, Relation.EQUAL, 0 if writes[key] is None else revision),
        Comparison(Target.UNCHANGED, _EVERY_KEY, Relation.EQUAL, revision),
        Comparison(Target.VALUE, key, Relation.EQUAL, writes[key]),  # only so that the guard rarely has to write
    ]
    guard: list[Put | Delete] = [_MARKER, *deletions[0]]
    write: list[Put | Delete] = [*records, *itertools.chain.from_iterable(deletions)]
    if len(records) > 1 and any(map(operator.gt, _growth(keyspace, guard), _growth(keyspace, write), strict=True)):
        return None
    before, after = RawTxn(condition, guard, ()), RawTxn(condition, write, [Delete(_MARKER.key)])
    return Bracket(encode_transact(before), encode_transact(after))


def _growth(keyspace: Keyspace, steps: list[Put | Delete]) -> tuple[int, int]:
    return keyspace.growth(step if isinstance(step, Put) else (str(step.keys), None, 0) for step in steps)
