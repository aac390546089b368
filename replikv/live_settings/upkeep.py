"""Keeps the map's knowledge of secrets up to date with the classes that this process has bound, in the background.

It declares each bound prefix (``declarations.py``), and rewrites the history records that hold a secret or credential.
Those come from 0.7.0, or from a class in which the field was an ordinary one. They are not deleted, because a record
may be the only evidence that a key is secret.

Invariant: unless a limit prevents them, this process writes a secret only after both are done for its prefix, so that
no process sees the value before it can know that it is a secret.
"""

import contextlib
import itertools
import sys
from collections.abc import Iterable, Iterator
from typing import Any, Final

import trio

from replikv.errors import OutcomeUnknownError, ReplikvError, UnavailableError, ValueTooLargeError
from replikv.live_settings import history
from replikv.live_settings.binding import Binding
from replikv.live_settings.declarations import updated_declaration
from replikv.live_settings.index import BindingIndex
from replikv.live_settings.secrecy import has_password, secrecy_of
from replikv.machine.envelope import CommandKind
from replikv.machine.keyspace import Keyspace
from replikv.machine.ranges import KeyRange
from replikv.machine.record import mod_revision_of
from replikv.machine.reserved_keys import DECLARATIONS_PREFIX, HISTORY_PREFIX
from replikv.machine.txn import (
    Comparison,
    Put,
    RawTxn,
    Relation,
    Target,
    TransactResult,
    decode_transact_result,
    encode_transact,
)
from replikv.machine.values import decode_value, encode_value
from replikv.peer.replicator import Replicator
from replikv.process.logs import get_logger

__all__ = ["SecrecyUpkeep"]

BATCH_KEYS_MAX: Final = 50
BATCH_BYTES_MAX: Final = 64 * 1024
"""The size at which no further key is added to a command."""

OPERATIONS_PER_KEY: Final = 4
"""An upper bound on the transaction operations that it takes to write a key if it is unchanged."""

STEP_BYTES: Final = 64
"""An upper bound on the size of those operations, apart from the key and the value."""

SLICE_BYTES: Final = 16 * 1024
"""How much to examine before yielding to other tasks. Each key counts as ``KEY_BYTES`` more than its value."""

KEY_BYTES: Final = 1024

RETRY_S: Final = 10.0
"""The pause after the map has refused a write."""


class SecrecyUpkeep:
    """Declares secrets and scrubs the history on one replica, for one run of the cluster."""

    def __init__(self, replicator: Replicator, index: BindingIndex) -> None:
        self._replicator = replicator
        self._index = index
        # The prefixes whose declaration and history must be examined, and the single records that must be. Each has a
        # number that changes if there is a new reason to examine it.
        self._prefixes: dict[str, int] = {}
        self._records: dict[str, int] = {}
        self._numbers = itertools.count()
        # The prefixes with a binding whose verdicts have yet to replace those of other classes.
        self._new: set[str] = set()
        self._is_running = False
        self._has_warned = False

    @property
    def _keyspace(self) -> Keyspace:
        return self._replicator.replica.keyspace

    def observe(self, added: Iterable[Binding], keys: Iterable[str]) -> None:
        """Take note of new bindings and of changed keys. After a reload, every binding counts as new."""
        for binding in added:
            self._prefixes[binding.prefix] = next(self._numbers)
            self._new.add(binding.prefix)
        for key in keys:
            if key.startswith(HISTORY_PREFIX):
                if self._is_suspect(key):
                    self._records[key] = next(self._numbers)
            elif key.startswith(DECLARATIONS_PREFIX) and self._bound_to(
                prefix := key.removeprefix(DECLARATIONS_PREFIX)
            ):
                self._prefixes[prefix] = next(self._numbers)
        if (self._prefixes or self._records) and not self._is_running:
            with contextlib.suppress(ReplikvError):  # the peer is shutting down
                self._replicator.start_soon(self._run, "secrets of settings")
                self._is_running = True

    def undeclared(self, keys: Iterable[str]) -> list[str]:
        """Return the prefixes that :meth:`declare` must be called for before these keys are written."""
        if not self._prefixes:
            return []
        found = {each.prefix for key in keys for each in self._index.above(key) if each.hides(key)}
        return sorted(found & self._prefixes.keys())

    async def declare(self, prefixes: list[str], deadline: float) -> None:
        """Do the work for some prefixes now. Raise UnavailableError if it is not known to be done by the deadline."""
        try:
            await self._settle(prefixes, [], deadline)
        except OutcomeUnknownError as exc:
            raise UnavailableError(
                f"the cluster did not confirm in time that {prefixes[0]!r} has secrets, so nothing was written"
            ) from exc

    async def _run(self) -> None:
        with contextlib.suppress(ReplikvError):  # the cluster has closed, or this member was removed
            while self._prefixes or self._records:
                prefixes = list(itertools.islice(self._prefixes, BATCH_KEYS_MAX))
                records = list(itertools.islice(self._records, BATCH_KEYS_MAX))
                pause_s = 0.0
                try:
                    if not await self._settle(prefixes, records, None):
                        pause_s = RETRY_S
                except UnavailableError, OutcomeUnknownError:
                    pause_s = self._replicator.settings.heartbeat_interval_s
                await trio.sleep(pause_s)
        self._is_running = False

    async def _settle(self, prefixes: list[str], records: list[str], deadline: float | None) -> bool:
        """Write until nothing is left to do for these prefixes and records. Return False if the map refuses a write."""
        work = [(self._prefixes, each) for each in prefixes] + [(self._records, each) for each in records]
        while True:
            numbers = [pending.get(name) for pending, name in work]
            has_written = False
            names = itertools.chain(*map(self._keys_of, prefixes), records)
            while steps := await self._next_batch(names):
                if not await self._write(steps, deadline):
                    return False
                has_written = True
            if not has_written:
                for (pending, name), number in zip(work, numbers, strict=True):
                    if pending.get(name) == number:
                        pending.pop(name, None)
                self._new -= {prefix for prefix in prefixes if prefix not in self._prefixes}
                return True

    def _keys_of(self, prefix: str) -> Iterator[str]:
        """Yield the key of a prefix's declaration and those of its history. The map may change in between."""
        yield DECLARATIONS_PREFIX + prefix
        rest = KeyRange(prefix=HISTORY_PREFIX + prefix)
        while names := self._keyspace.first_keys(rest, BATCH_KEYS_MAX):
            yield from names
            rest = KeyRange(names[-1] + "\0", rest.stop)

    async def _next_batch(self, names: Iterator[str]) -> list[RawTxn]:
        most = min(BATCH_KEYS_MAX, self._replicator.replica.cluster_settings.limits.operations // OPERATIONS_PER_KEY)
        key_bytes_max = self._replicator.settings.command_bytes_max // 2
        steps: dict[str, RawTxn] = {}  # a record can be named twice, and a transaction may put it only once
        size = examined = 0
        for name in names:
            record = self._keyspace.get(name)
            data = self._updated(name)
            if data is not None and (step_bytes := 2 * len(name.encode()) + len(data) + STEP_BYTES) > key_bytes_max:
                self._warn(f"{name} would take more than half of command_bytes_max")
            elif data is not None:
                revision = mod_revision_of(record) if record else 0
                unchanged = Comparison(Target.MOD_REVISION, name, Relation.EQUAL, revision)
                steps[name] = RawTxn([unchanged], [Put(name, data, 0)], ())
                size += step_bytes
                if size >= min(BATCH_BYTES_MAX, key_bytes_max) or len(steps) >= most:
                    break
            examined += KEY_BYTES + len(record or b"")
            if examined >= SLICE_BYTES:
                await trio.lowlevel.checkpoint()
                examined = 0
        return list(steps.values())

    async def _write(self, steps: list[RawTxn], deadline: float | None) -> bool:
        try:
            result = await self._replicator.propose(CommandKind.MAP, encode_transact(RawTxn((), steps, ())), deadline)
        except ValueTooLargeError as exc:  # another member has a lower limit
            self._warn(str(exc))
            return False
        if result[0]:  # the map is full
            self._warn(result[1:].decode(errors="replace"))
            return False
        for step, outcome in zip(steps, decode_transact_result(result[1:])[1].results, strict=True):
            if isinstance(outcome, TransactResult) and outcome.succeeded and isinstance(put := step.then[0], Put):
                self._new.discard(put.key.removeprefix(DECLARATIONS_PREFIX))
        return True

    def _warn(self, reason: str) -> None:
        if not self._has_warned:
            get_logger("settings").warning("secret settings not recorded", reason=reason)
        self._has_warned = True

    def _bound_to(self, prefix: str) -> list[Binding]:
        return [each for each in self._index.above(prefix) if each.prefix == prefix]

    def _updated(self, name: str) -> bytes | None:
        """Return the value that a declaration or a record should have, or None if it is up to date."""
        if name.startswith(HISTORY_PREFIX):
            return _scrubbed(self._index, self._keyspace, name) if self._is_suspect(name) else None
        prefix = name.removeprefix(DECLARATIONS_PREFIX)
        return updated_declaration(
            self._keyspace.get_value(name), self._bound_to(prefix), overrules=prefix in self._new
        )

    def _is_suspect(self, name: str) -> bool:
        """Return False if a key is not a record under a bound prefix that may need scrubbing. Nothing is decoded."""
        key, data = history.setting_of(name) or "", self._keyspace.get_value(name)
        if data is None or not name[-20:].isdecimal() or not (bindings := self._index.above(key)):
            return False
        return not history.omits_credentials(data) or any(
            each.hides(key) or each.credentials.fields.get(key) for each in bindings
        )


def _scrubbed(index: BindingIndex, keyspace: Keyspace, name: str) -> bytes | None:
    """Return a record without its secrets and credentials, or None if it has none."""
    key, entry = history.setting_of(name) or "", history.entry_of(keyspace, name)
    stored, secrecy = history.stored_record(keyspace, name), secrecy_of(index, keyspace, key)
    record = history.checked(stored)
    clean = secrecy.without_credentials(secrecy.without_secrets(record, entry.position, secrecy.was_secret_at))
    # Format 1 gives the same reason for a secret and for a URL with a password.
    is_ambiguous = stored.get("format") == 1 and secrecy.hides() and not secrecy.is_declared
    if is_ambiguous and entry == history.entries_of(keyspace, key)[-1] and _is_only_credential(index, keyspace, key):
        clean["new"] = clean["new"] and clean["new"] | history.CREDENTIAL
    changed: dict[str, Any] = {
        side: state for side in ("old", "new") if (state := clean[side]) and _reason(state) != _reason(record[side])
    }
    if not changed:
        return None
    changed |= {"format": history.FORMAT} | ({"copied": True} if entry.position < entry.revision else {})
    return encode_value(stored | changed, sys.maxsize)


def _reason(state: dict[str, Any]) -> object:
    return None if "value" in state else state["omitted"]


def _is_only_credential(index: BindingIndex, keyspace: Keyspace, key: str) -> bool:
    """Return whether a URL with a password explains why 0.7.0 has recorded an ordinary field's value as a secret."""
    data, fields = keyspace.get_value(key), [each.fields[key] for each in index.with_field(key)]
    if data is None or len(data) > history.VALUE_BYTES_MAX or not fields:
        return False
    with contextlib.suppress(Exception):  # it cannot be decoded, or is too deep to examine
        value = decode_value(data)
        return has_password(value) and not any(any(one.unknown_entries(value)) for one in fields)
    return False
