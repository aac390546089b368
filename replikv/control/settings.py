"""Listing, changing and undoing bound settings through the control socket.

The ``settings`` call describes each setting with the fields below, which are part of the control protocol. A nested
object has a row for each of its fields, and a row for itself only if its own key exists or it can be set to null.

- ``key``, ``prefix``, ``name``: the key and its two parts.
- ``type``, ``nullable``, ``description``: the type as text, whether it accepts null, and the description or null.
- ``kind``, ``choices``: the kind of input, which is ``bool``, ``int``, ``float``, ``text``, ``json`` or ``enum``, and
  the values of an ``enum``.
- ``format``: for ``text``, one of ``date``, ``time``, ``datetime``, ``duration`` and ``decimal``, or null.
- ``bounds``: an object with any of ``ge``, ``gt``, ``le``, ``lt``, ``multiple_of``, ``min_length``, ``max_length`` and
  ``pattern``.
- ``value``, ``default``, ``initial``: the value in effect, the class's default, and the value at the time of ``bind``,
  which a reset restores.
- ``secret``: whether those values are replaced with asterisks. If not, credentials inside them still are.
- ``texts``: if the class converts text to a list or dict, the text for ``value`` and for ``initial``, where known.
- ``source``, ``source_key``: ``default``, ``environment``, ``application``, ``derived`` or ``cluster``, and for
  ``cluster``, the key that holds the value.
- ``stored``: whether the key exists.
- ``lease``: the ID of the key's lease or, if the key does not exist, of ``source_key``'s lease. Null if there is none.
- ``rejected``: null, or the ``value`` and ``reason`` if the stored value is not in effect.
- ``revision``: a number that changes whenever the key or a parent's key does.
- ``last_change``: the newest history record, or null. A record has ``key``, ``revision`` and the stored fields that
  ``docs/format.md`` lists.
"""

import contextlib
import difflib
import functools
import json
import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import trio

from replikv.control.rendering import is_large, render
from replikv.errors import ConfigurationError, EncodingError, LeaseExpiredError, SchemaError
from replikv.introspection.conversion import structured
from replikv.introspection.fields import MISSING, library_of
from replikv.live_settings.bindings import Bindings
from replikv.live_settings.effective import EffectiveValues
from replikv.live_settings.history import RECORDS_MAX, entries_of, undo_key, with_values
from replikv.live_settings.listing import describe_field, displayed, is_in_environment
from replikv.live_settings.objects import same
from replikv.live_settings.secrecy import Secrecy
from replikv.machine.json_values import from_json, to_json
from replikv.machine.keyspace import Keyspace
from replikv.machine.record import lease_of, mod_revision_of
from replikv.machine.values import decode_value
from replikv.masking import HIDDEN
from replikv.store.lowlevel.records import keyspace_of
from replikv.store.lowlevel.writes import encoded_value
from replikv.store.store import Store
from replikv.store.txn import Compare, Delete, Put

if TYPE_CHECKING:
    from replikv.live_settings.binding import Binding

__all__ = ["LiveSettings"]

SLICE_S: Final = 0.002
"""How long to spend describing settings before yielding to other tasks."""

_SPLIT: Final = (list, tuple, set, frozenset, dict, frozendict)
"""The types that a class may split a text into."""

_NOT_RECORDED: Final = {
    "secret": "the previous value is a secret, and secrets are not recorded; set the value again",
    "credential": "the previous value has a credential, and credentials are not recorded; set the value again",
    "too large": "the previous value was too large to record; set the value again",
}


class _Values(NamedTuple):
    """The values for a field's row, before they are masked."""

    value: Any
    default: Any
    initial: Any
    rejected: Any
    texts: dict[str, str | None]
    secrecy: Secrecy
    """That of the field's key."""
    last_change_secrecy: Secrecy


class LiveSettings:
    """The settings that this process has bound, as seen on one replica."""

    def __init__(self, store: Store, bindings: Bindings) -> None:
        self._store = store
        self._bindings = bindings

    @property
    def _keyspace(self) -> Keyspace:
        return keyspace_of(self._store)

    # -- reading -------------------------------------------------------------------------------------------------------

    async def describe(self) -> list[dict[str, Any]]:
        """Describe every live field."""
        rows: dict[str, dict[str, Any]] = {}
        until = time.perf_counter() + SLICE_S
        # The secrets are collected only for derived values, and again only if a setting has changed.
        redact: Callable[[str], str] = str
        next_change: trio.Event | None = None
        for effective in self._bindings.effective_values():
            for key in effective.binding.paths:
                self._bindings.refresh()
                if key not in rows and self._is_listed(effective, key):
                    row, values = self._row(effective, key)
                    is_derived = effective.binding.is_derived(effective.binding.paths[key])  # perhaps from a secret
                    if is_derived and (next_change is None or next_change.is_set()):
                        objects = [each.made.settings for each in self._bindings.effective_values()]
                        next_change = self._bindings.next_change()
                        redact = await render(self._bindings.redactor, in_thread=is_large(objects))
                    complete = functools.partial(self._completed, row, values, redact if is_derived else None)
                    rows[key] = await render(complete, in_thread=is_large([values, row["last_change"]]))
                if time.perf_counter() >= until:
                    await trio.lowlevel.checkpoint()
                    until = time.perf_counter() + SLICE_S
        return list(rows.values())

    def _is_listed(self, effective: EffectiveValues, key: str) -> bool:
        """A nested object needs a row of its own only if its key is in use, or to set it to None."""
        one = effective.binding.fields[key]
        if not one.is_nested or key in self._keyspace or key in effective.refused:
            return True
        return one.initial is not None and describe_field(one)["nullable"]

    def _row(self, effective: EffectiveValues, key: str) -> tuple[dict[str, Any], _Values]:
        """Read what is known about a field, for :meth:`_completed`."""
        binding = effective.binding
        secrecy = self._bindings.secrecy(key)
        is_secret = self._holds_secret(effective, key) or any(each.fields.get(key) for each in secrecy.credentials)
        one, value = binding.fields[key], binding.value_at(binding.paths[key], effective.made.settings)
        default = _default_of(binding, key)
        rejected = {"reason": _reason(effective.refused[key], key)} if key in effective.refused else None
        supplier = _source_key(effective, key)
        if source_key := None if key in binding.overwritten(effective.made) else supplier:
            source = "cluster"
        elif not same(value, one.initial) and (one.initial is not None or not same(value, default)):
            source = "derived"
        elif len(one.path) > 1 and binding.fields[binding.key_of(one.path[:-1])].initial is None:
            source = "default"
        elif is_in_environment(binding, one):
            source = "environment"
        else:
            source = None  # it depends on the masked values
        row = {"key": key, "prefix": binding.prefix, "name": "/".join(one.path), "secret": is_secret}
        row |= to_json(describe_field(one))
        row |= dict.fromkeys(("value", "default", "initial", "texts"))
        takes_text = row["kind"] == "text" or isinstance(one.field.default, str)
        stored = effective.stored(key)
        inputs = {"value": value, "initial": one.initial} if takes_text and not is_secret else {}
        texts = {name: effective.text_of(key, each) for name, each in inputs.items() if isinstance(each, _SPLIT)}
        row |= {"source": source, "source_key": source_key, "stored": key in self._keyspace, "rejected": rejected}
        row["lease"] = self._setting_lease(effective, key)
        row["revision"] = sum(self._revisions(key).values())
        changed = self._changed_through(key, supplier) or key
        row["last_change"] = next(iter(self._records(changed, 1)), None)
        refused = stored.plain if stored and rejected else MISSING
        if refused is not MISSING and refused is not None and self._hides(secrecy, key):
            refused = HIDDEN
        changed_secrecy = secrecy if changed == key else self._bindings.secrecy(changed)
        return row, _Values(value, default, one.initial, refused, texts, secrecy, changed_secrecy)

    def _holds_secret(self, effective: EffectiveValues, key: str) -> bool:
        """Return whether a field is a secret, or its value in effect includes one that another class has declared."""
        binding = effective.binding
        below = [each for each in binding.paths if each.startswith(f"{key}/")] if binding.fields[key].is_nested else []
        for each in key, *below:
            if not (secrecy := self._bindings.secrecy(each)).periods:
                continue
            if secrecy.is_own_secret:
                return True
            # If the latest value is refused, the one in effect may be from any revision.
            if (source := _source_key(effective, each)) and (
                source in effective.refused
                or (self._hides(secrecy, source) and self._hides(self._bindings.secrecy(source), source))
            ):
                return True
        return False

    def _hides(self, secrecy: Secrecy, key: str) -> bool:
        """Return whether a value is a secret if it was written along with the current value of ``key``."""
        return secrecy.hides(mod_revision_of(record) if (record := self._keyspace.get(key)) else 0)

    def _completed(self, row: dict[str, Any], values: _Values, redact: Callable[[str], str] | None) -> dict[str, Any]:
        """Add the masked values to a row. ``redact`` is given if the field is derived. Thread-safe."""

        def shown(value: Any) -> Any:
            if row["secret"] and value is not None:
                return HIDDEN
            plain = values.secrecy.masked(displayed(value))
            return to_json(_redacted(plain, redact) if redact else plain)

        row["initial"] = shown(values.initial)
        for name, value in ("value", values.value), ("default", values.default):
            row[name] = row["initial"] if value is values.initial else shown(value)
        row["texts"] = {name: shown(text) for name, text in values.texts.items() if text is not None}
        if values.rejected is not MISSING:
            row["rejected"]["value"] = shown(values.rejected)
        if row["source"] is None:
            is_default = same(values.initial, values.default) or (
                not row["secret"] and row["initial"] == row["default"]
            )
            row["source"] = "default" if is_default else "derived" if redact else "application"
        return row | {"last_change": row["last_change"] and _masked(row["last_change"], values.last_change_secrecy)}

    async def history(self, key: Any, *, keep_ttl: bool) -> dict[str, Any]:
        """Return a setting's records, and say which of them an undo would revert."""
        is_bound = any(isinstance(key, str) and key in binding.paths for binding in self._bindings)
        if not is_bound and not (isinstance(key, str) and entries_of(self._keyspace, key)):
            raise self._unknown(key)
        records = self._records(key)
        target = self._undo_target(key, records, keep_ttl=keep_ttl) if is_bound else None
        undo = target["revision"] if isinstance(target, dict) else None
        secrecy = self._bindings.secrecy(key)
        masked = await render(lambda: [_masked(each, secrecy) for each in records], in_thread=is_large(records))
        return {"records": masked, "undo": undo}

    def _records(self, key: str, limit: int = RECORDS_MAX) -> list[dict[str, Any]]:
        records = self._bindings.recorder.records(key, limit)
        for record in records:
            for name in ("old", "new"):
                if (state := record[name]) is None:
                    continue
                content = {"value": state["value"]} if "value" in state else {"omitted": state["omitted"]}
                record[name] = content | ({"leased": True} if state.get("leased") else {})
        return records

    def _binding_of(self, key: object) -> Binding:
        """Return the first binding in which a key is live, or raise ConfigurationError."""
        for binding in self._bindings:
            if isinstance(key, str) and key in binding.paths:
                return binding
        raise self._unknown(key)

    def _effective_of(self, key: str) -> EffectiveValues:
        return next(each for each in self._bindings.effective_values() if key in each.binding.paths)

    def _unknown(self, key: object) -> ConfigurationError:
        keys = [other for binding in self._bindings for other in binding.paths]
        nearest = difflib.get_close_matches(str(key)[:100], keys, n=1, cutoff=0)
        hint = f"the closest match is {nearest[0]}" if nearest else "this process has not bound any settings"
        return ConfigurationError(f"there is no setting {key!r:.200}; {hint}")

    def _revisions(self, key: str) -> dict[str, int]:
        """Return the revisions of the keys that can supply a field's value: its own, and those of its parents."""
        binding = self._binding_of(key)
        path = binding.paths[key]
        keys = [binding.key_of(path[:length]) for length in range(1, len(path) + 1)]
        return {each: 0 if (record := self._keyspace.get(each)) is None else mod_revision_of(record) for each in keys}

    def _key_lease(self, key: str) -> int | None:
        return None if (record := self._keyspace.get(key)) is None else lease_of(record) or None

    def _setting_lease(self, effective: EffectiveValues, key: str) -> int | None:
        """Return the lease that an edit keeps. A field of a temporary nested object expires along with that object."""
        return self._key_lease(key if key in self._keyspace else _source_key(effective, key) or key)

    # -- writing -------------------------------------------------------------------------------------------------------

    async def change(self, changes: Mapping[str, Any], revisions: Mapping[str, int], keep_ttl: Any) -> dict[str, Any]:
        """Set or reset several settings atomically."""
        if not isinstance(changes, dict) or not changes:
            raise ConfigurationError("changes must be an object with at least one key")
        if not isinstance(keep_ttl, list) or not all(isinstance(key, str) and key in changes for key in keep_ttl):
            raise ConfigurationError("keep_ttl must be a list of keys that are in changes")
        values = {key: self._value_for(key, change) for key, change in changes.items()}
        await self._store.barrier()
        values = {key: await self._restored(key, value) for key, value in values.items()}
        leases = {key: self._setting_lease(self._effective_of(key), key) for key in keep_ttl}
        return await self._write(values, revisions, {}, leases)

    async def _restored(self, key: str, value: Any) -> Any:
        """Return an edited value with the credentials that were masked in it."""
        effective = self._effective_of(key)
        binding = effective.binding
        if binding.credentials.fields[key] or HIDDEN not in repr(value):
            return value
        current = binding.value_at(binding.paths[key], effective.made.settings)
        return await render(
            lambda: binding.credentials.restored(key, value, displayed(current, is_masked=False)),
            in_thread=is_large([value, current]),
        )

    def _value_for(self, key: str, change: Any) -> Any:
        binding = self._binding_of(key)
        match change:
            case {"reset": True}:
                return MISSING
            case {"value": value}:
                return from_json(value)
            case {"text": str(text)}:
                field = describe_field(binding.fields[key])
                if field["kind"] != "text" and text not in (field["choices"] or ()):
                    with contextlib.suppress(ValueError, RecursionError):
                        return json.loads(text)
                return text
        raise ConfigurationError(f'the change to {key} must be {{"text": ...}}, {{"value": ...}} or {{"reset": true}}')

    async def undo(self, keys: Any, revisions: Mapping[str, int], *, keep_ttl: bool) -> dict[str, Any]:
        """Revert the latest change to each setting that has not been undone yet."""
        if not isinstance(keys, list) or not keys:
            raise ConfigurationError("keys must be a list with at least one key")
        for key in keys:
            self._binding_of(key)  # raises for an unknown key
        await self._store.barrier()
        if conflicts := self._conflicts(keys, revisions):
            return {"conflicts": conflicts}
        targets, errors = {}, {}
        for key in keys:
            if isinstance(target := self._undo_target(key, self._records(key), keep_ttl=keep_ttl), str):
                errors[key] = target
            else:
                targets[key] = target
        if errors:
            return {"errors": errors}
        values = {key: one["old"]["value"] if one["old"] else MISSING for key, one in targets.items()}
        leases = {key: self._key_lease(key) for key, one in targets.items() if "leased" in (one["old"] or ())}
        result = await self._write(values, revisions, {key: one["revision"] for key, one in targets.items()}, leases)
        if "revision" not in result:
            return result
        return result | {"undone": [_masked(one, self._bindings.secrecy(key)) for key, one in targets.items()]}

    def _undo_target(self, key: str, records: list[dict[str, Any]], *, keep_ttl: bool) -> dict[str, Any] | str:
        """Return the record that an undo of a setting would revert, or the reason why it would be refused."""
        if parent := self._changed_through(key, _source_key(self._effective_of(key), key)):
            return f"its latest change was made through {parent}; undo that key instead"
        if (target := _next_to_undo(records, keeps_lease=keep_ttl and self._key_lease(key) is not None)) is None:
            return "there is no recorded change to undo"
        if not self._is_latest(records[0]):
            return "the latest change was not recorded; set the value again"
        if "omitted" in (old := target["old"] or {}):
            return _NOT_RECORDED.get(old["omitted"], "the previous value is not known; set the value again")
        return target

    def _changed_through(self, key: str, source: str | None) -> str | None:
        """Return ``source``, which supplies a field's value, if it is a parent key that has changed more recently."""
        if source is None or source == key:
            return None
        own = self._records(key, 1)
        return source if not own or own[0]["revision"] < self._revisions(key)[source] else None

    def _is_latest(self, record: dict[str, Any]) -> bool:
        """Return whether a record accounts for the key's value. If the map is full, a change goes unrecorded."""
        data, new = self._keyspace.get_value(record["key"]), record["new"]
        if data is None or new is None:
            return data is new
        return "value" not in new or same(new["value"], decode_value(data))

    def _conflicts(self, keys: list[str], revisions: Mapping[str, int]) -> list[str]:
        if not isinstance(revisions, dict) or not all(type(each) is int for each in revisions.values()):
            raise ConfigurationError("revisions must be an object that maps keys to integers")
        return [key for key in keys if key in revisions and revisions[key] != sum(self._revisions(key).values())]

    async def _write(
        self,
        values: dict[str, Any],
        revisions: Mapping[str, int],
        undoes: dict[str, int],
        leases: dict[str, int | None],
    ) -> dict[str, Any]:
        if conflicts := self._conflicts(list(values), revisions):
            return {"conflicts": conflicts}
        if errors := self._errors(values):
            return {"errors": errors}
        seen = {key: self._revisions(key) for key in values if key in revisions or key in undoes or leases.get(key)}
        compares = [Compare.mod_revision(key, "==", at) for each in seen.values() for key, at in each.items()]
        steps: list[Put | Delete] = [
            Delete(key) if v is MISSING else Put(key, v, leases.get(key)) for key, v in values.items()
        ]
        # Marking an undo atomically lets every process recognize it, even before its record is written.
        steps += [Put(undo_key(key), revision) for key, revision in undoes.items()]
        await trio.lowlevel.checkpoint()  # the write validates the values again
        try:
            result = await self._store.txn(compares, steps)
        except LeaseExpiredError:  # a lease with many keys is partway through being revoked
            return {"conflicts": [key for key, lease in leases.items() if lease]}
        if not result:
            return {"conflicts": [key for key, before in seen.items() if self._revisions(key) != before] or list(seen)}
        return {"revision": result.revision}

    def _errors(self, values: dict[str, Any]) -> dict[str, str]:
        """Return the reason for each value that would not take effect."""
        errors: dict[str, str] = {}
        writes: dict[str, bytes | None] = {}
        for key, value in values.items():
            try:
                writes[key] = data = None if value is MISSING else encoded_value(self._store, key, value)
            except EncodingError as exc:
                errors[key] = "this value cannot be stored" if self._bindings.secrecy(key).hides() else str(exc)
            else:
                if data is not None and f":{HIDDEN}@".encode() in data:
                    errors[key] = "the asterisks stand for a hidden password: enter the real one"
        while writes:
            try:
                self._bindings.check(writes, deletions=True)
                break
            except SchemaError as exc:
                if exc.field:
                    errors[exc.key] = _reason(str(exc), exc.key)
                    del writes[exc.key]
                    continue
                # An error about the whole object may be due to the values that were left out.
                return errors or dict.fromkeys(writes, _reason(str(exc), exc.key))
        return errors


def _masked(record: dict[str, Any], secrecy: Secrecy) -> dict[str, Any]:
    """Return a record for display, without its credentials. Thread-safe."""
    return with_values(record, lambda value: to_json(secrecy.masked(value)))


def _redacted(plain: Any, redact: Callable[[str], str]) -> Any:
    if isinstance(plain, dict):
        return {name: _redacted(item, redact) for name, item in plain.items()}
    if isinstance(plain, list):
        return [_redacted(item, redact) for item in plain]
    return redact(plain) if isinstance(plain, str) else plain


def _reason(message: str, key: str) -> str:
    """Remove the keys from the start of a SchemaError's message. ``key`` is the first of them."""
    return message.removeprefix(key).partition(": ")[2] or message


def _default_of(binding: Binding, key: str) -> Any:
    """Return a field's default. The default of an enclosing object takes precedence over the field's own."""
    one = binding.fields[key]
    for length in range(1, len(one.path)):
        if library_of(type(outer := binding.fields[binding.key_of(one.path[:length])].field.default)):
            return binding.value_at(one.path[length:], outer)
    return one.initial if one.field.default is MISSING else one.field.default


def _source_key(effective: EffectiveValues, key: str) -> str | None:
    """Return the key whose value is in effect for a field: its own, or that of a parent."""
    path = effective.binding.paths[key]
    for length in range(len(path), 0, -1):
        candidate = effective.binding.key_of(path[:length])
        if (stored := effective.used(candidate)) is not None:
            value = stored.result_of(structured) if length < len(path) else None
            for name in path[length:]:
                value = structured(value)
                value = value.get(name, MISSING) if isinstance(value, dict) else value
            if value is not MISSING:
                return candidate
    return None


def _next_to_undo(records: list[dict[str, Any]], *, keeps_lease: bool) -> dict[str, Any] | None:
    """Return the newest record that is not an undo and has not been undone.

    Unless the undo keeps a lease, a value that had one is skipped, because restoring it would make it permanent.
    """
    undone = set()
    for record in records:
        if record["undoes"] is not None:
            undone.add(record["undoes"])
        elif record["revision"] not in undone and (keeps_lease or "leased" not in (record["old"] or ())):
            return record
    return None
