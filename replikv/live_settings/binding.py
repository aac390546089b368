"""Binds a settings object to its keys, and turns their values into versions of the object."""

import contextlib
import difflib
import os
import types
from collections.abc import Collection, Container, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, Final, NamedTuple

from replikv.errors import ConfigurationError, SchemaError
from replikv.introspection.annotations import alternatives, is_unresolved, notes_of
from replikv.introspection.conversion import structured, unknown_fields
from replikv.introspection.fields import (
    MISSING,
    Field,
    InvalidValueError,
    class_of,
    fields_of,
    holds_text,
    is_secret,
    library_of,
    types_in,
)
from replikv.live_settings.assignments import assigned_fields, is_assigned, literal_of
from replikv.live_settings.attribution import current_attribution
from replikv.live_settings.caches import guard_caches
from replikv.live_settings.collected import BoundSecrets
from replikv.live_settings.credentials import NOT_SECRET, Credentials, is_credential
from replikv.live_settings.libraries import template_of
from replikv.live_settings.literals import as_written
from replikv.live_settings.misreadings import misreadings
from replikv.live_settings.objects import attributes_of, same, update_in_place
from replikv.live_settings.stored import Stored, StoredValues
from replikv.live_settings.templates import Version
from replikv.live_settings.unknown_entries import UnknownEntry, unknown_entries
from replikv.machine.ranges import KeyRange
from replikv.masking import HIDDEN, error_text, holds_secret, quotes, redact, texts_of

__all__ = ["Binding", "BoundField", "Refusal", "Values"]

type Values = Mapping[str, bytes | None]
"""Maps each key to its encoded value, or to None if the key is absent."""

REASON_CHARACTERS_MAX: Final = 300


class BoundField(NamedTuple):
    """A field of a bound object, or of an object nested in it."""

    path: tuple[str, ...]
    field: Field
    initial: Any
    """The field's value at ``bind``."""
    is_nested: bool
    """Whether the field holds an object whose own fields have keys, too."""
    keeps_extra_items: bool
    """Whether a TypedDict in the field keeps its extra items. It does unless msgspec converts it, which drops them."""

    def unknown_entries(self, value: Any) -> Iterator[UnknownEntry]:
        """Yield each distinct entry in a plain value that the field's type does not declare."""
        # The initial object may be of a subclass with more fields.
        kinds = [self.field.annotation, *([class_of(self.initial)] if library_of(type(self.initial)) else [])]
        return unknown_entries(kinds, value, extra_items=self.keeps_extra_items)

    @property
    def may_hold_object(self) -> bool:
        """Like ``is_nested``, but also true of a union of several classes that starts out as None."""
        return self.is_nested or any(map(library_of, alternatives(self.field.annotation)))

    @property
    def is_union(self) -> bool:
        """Whether the field may hold an object or a value of another type, other than None."""
        members = alternatives(self.field.annotation)
        return self.may_hold_object and sum(each is not types.NoneType for each in members) > 1


class Refusal(NamedTuple):
    """Why a class rejected some changes. It may contain secrets, so display it only with :meth:`Binding.explain`."""

    keys: list[str]
    """The changed keys that are at fault."""
    path: tuple[str, ...]
    reason: str
    values: Mapping[str, Stored]


class Binding:
    """A settings object bound to a key prefix.

    The constructor raises ConfigurationError if an argument is invalid, or if the object cannot be validated again.
    """

    def __init__(self, prefix: str, settings: object, fields: Iterable[str] | None = None) -> None:
        if not issubclass(type(prefix), str) or not prefix or prefix[-1].isalnum():
            raise ConfigurationError(f"a prefix must end with a separator, like 'settings/', not {prefix!r:.100}")
        self.name = type(settings).__name__
        if not library_of(type(settings)):
            given = f"the class: write {settings.__name__}()" if isinstance(settings, type) else f"a {self.name}"
            raise ConfigurationError(
                f"bind takes an instance of a pydantic 2 model, dataclass, attrs class or msgspec Struct, not {given}"
            )
        self.prefix = str.__str__(prefix)
        self.range = KeyRange(prefix=self.prefix)
        self.settings = settings
        self.fields: dict[str, BoundField] = {}
        """Maps the key of every field, live or not, to the field. A nested object precedes its fields."""
        self.secrets: dict[str, object] = {}
        """Maps the key of each secret field to its original value."""
        self.opaque: set[str] = set()
        """The keys of the fields that are secret as a whole, and not just because they contain secrets."""
        self.spellings: dict[str, str] = {}
        """Maps alternative spellings of each field's key to the real key. The alternatives are lowercase versions of
        environment variable names."""
        self._add_fields(class_of(settings), settings, (), (), hidden=False)
        names = {self.key_of((*one.path[:-1], one.field.argument)): one for one in self.fields.values()} | self.fields
        exempt = [key for key, one in names.items() if _is_marked_not_secret(one.field)]
        self.credentials = Credentials(self.prefix, {key: _is_credential(one) for key, one in names.items()}, exempt)
        self.collected = BoundSecrets(self)
        self._names = {name for one in self.fields.values() for name in (one.path[-1], one.field.argument)}
        self.paths = self.select(fields)
        """Maps the key of each live field to its attribute path, in the order of ``fields``."""
        reason = None
        try:
            self._template = template_of(settings, class_of(settings), self._live(()))
        except InvalidValueError as exc:
            reason = self._without_secrets(exc.reason, ())
        if reason is not None:  # raised here, so that the original error is not chained to it
            raise ConfigurationError(
                f"{self.name} cannot be bound, because it rejects this object's current values: {reason}"
            )
        guard_caches(type(settings))
        self.first: Version = self._template.first
        """The version in which no field is set."""
        # The version built from the map's values, and the one that was last copied into the application's object.
        self._made: Version = self.first
        self._shown: Version = self.first
        self.sequence = 0
        """A sequence lock that advances with every update. It is odd while the object may not match ``_shown``."""
        self._assignments: list[str] = []
        # The attributes that the next update copies even if they are the same in both versions.
        self._to_restore: set[str] = set()
        # The values that tests have overridden, outermost first.
        self._overrides: list[dict[str, Any]] = []

    def _add_fields(
        self, kind: Any, settings: object, above: tuple[str, ...], within: tuple[Any, ...], *, hidden: bool
    ) -> None:
        variables = getattr(type(self.settings), "model_config", {}).get("env_prefix", "")
        for name, field in fields_of(kind).items():
            path, value = (*above, name), getattr(settings, name, None)
            key, nested = self.key_of(path), field.nested_class(value)
            is_nested = nested is not None and (value is not None or nested not in within)
            has_struct = "msgspec" in map(library_of, [kind, *within, type(value), *types_in(field.annotation)])
            self.fields[key] = BoundField(path, field, value, is_nested, keeps_extra_items=not has_struct)
            for spelling in ("__".join(path), variables + "__".join(path), "__".join((*above, field.argument))):
                self.spellings[(self.prefix + spelling).lower()] = key
            if hidden or not field.shown or any(map(is_unresolved, types_in(field.type_with(value)))):
                self.opaque.add(key)
            if key in self.opaque or is_secret(field.type_with(value)) or holds_secret(value):
                self.secrets[key] = value
            if is_nested:
                self._add_fields(nested, value, path, (*within, kind), hidden=hidden or not field.shown)
                if any(other.startswith(f"{key}/") for other in self.secrets):
                    self.secrets[key] = value

    def key_of(self, path: Iterable[str]) -> str:
        """Return the key for an attribute path."""
        return self.prefix + "/".join(path)

    def select(self, fields: object) -> dict[str, tuple[str, ...]]:
        """Return the keys and paths that are live with this ``fields`` argument, or raise ConfigurationError."""
        if fields is None:
            return {key: one.path for key, one in self.fields.items()}
        names = list(fields) if isinstance(fields, Iterable) and not isinstance(fields, str | bytes) else []
        if not names or not all(isinstance(name, str) for name in names):
            raise ConfigurationError(f"fields must list one or more field names, like ['debug'], not {fields!r:.100}")
        chosen = [self.prefix + name.replace(".", "/") for name in names]
        for name, key in zip(names, chosen, strict=True):
            if key not in self.fields:
                known = [".".join(one.path) for one in self.fields.values()]
                meant = self.spellings.get(key.lower(), key).removeprefix(self.prefix)
                nearest = difflib.get_close_matches(meant[:100], known, n=1, cutoff=0)
                hint = f"; the closest match is {nearest[0]!r}" if nearest else ""
                raise ConfigurationError(f"{self.name} has no field {name!r:.100}{hint}")
        below = tuple(f"{key}/" for key in chosen)
        return {key: one.path for key, one in self.fields.items() if f"{key}/".startswith(below)}

    def _live(self, above: tuple[str, ...]) -> Any:
        if self.key_of(above) in self.paths:
            return None
        names = {path[len(above)] for path in self.paths.values() if path[: len(above)] == above}
        return {name: self._live((*above, name)) for name in names}

    # -- building versions ---------------------------------------------------------------------------------------------

    def make(self, values: StoredValues, changes: StoredValues, previous: Version) -> Version | Refusal:
        """Build a version of the object from ``values``, with ``changes`` applied on top."""
        merged = {**values, **changes}
        stored = {key: one for key in self.paths if (one := merged.get(key)) is not None}
        plain: dict[str, Any] = {}
        try:
            plain = {key: one.plain for key, one in stored.items()}
            return self._template.make(self._tree(plain, stored), previous)
        except (Exception, SystemExit) as exc:  # a validator may call sys.exit if it expects to run only at startup
            wrong = InvalidValueError.of(exc)
        path = self._public_part(wrong.path)
        # Find the changed keys that refer to the invalid field, to one of its ancestors, or to one of its descendants.
        keys = [key for key in changes if all(a == b for a, b in zip(self.paths[key], path, strict=False))]
        return Refusal(keys or list(changes), path, wrong.reason, stored if plain else {})

    def explain(self, refusal: Refusal) -> str:
        """Return the message for a refusal, without any secrets."""
        keys, path, reason, values = refusal
        text = self._without_secrets(reason, (self._reveals_stored(reason, *each) for each in values.items()))
        if path and path != self.paths[keys[0]][: len(path)]:
            text = f"{'.'.join(path):.100}: {text}"
        return f"{', '.join(keys)}: {text}"

    def error_for(self, refusal: Refusal) -> SchemaError:
        """Return the exception for a refused write. It shares parts of the value, so that must not be used again."""
        key = refusal.keys[0]
        value = refusal.values[key].plain if key in refusal.values else None
        masked = self.masked(key, value)
        if masked is value or masked == value:  # it has no secrets, so do not search a large value a second time
            refusal = refusal._replace(values={each: one for each, one in refusal.values.items() if each != key})
        return SchemaError(self.explain(refusal), key, ".".join(refusal.path), masked)

    def masked(self, key: str, value: Any) -> Any:
        """Return a key's plain value with placeholders for the secrets and credentials in it."""
        return HIDDEN if key in self.secrets else self.credentials.masked(key, value)

    def hides(self, key: str) -> bool:
        """Return whether a key's value is secret. An unknown key below a secret may be one to another release."""
        if key in self.fields or not key.startswith(self.prefix):
            return key in self.secrets
        return any(key.startswith(f"{secret}/") for secret in self.secrets)

    def overwritten(self, version: Version, above: tuple[str, ...] = ()) -> Iterator[str]:
        """Yield the keys of the fields that are set, but to which the class assigns a value of its own."""
        for name in version.inputs.keys() & version.trace.writes.keys() - version.trace.reads:
            if name in version.values and not same(getattr(version.settings, name, MISSING), version.values[name]):
                yield self.key_of((*above, name))
        for name, nested in version.nested.items():
            yield from self.overwritten(nested, (*above, name))

    def limitations(self) -> str | None:
        """Return a message that names the parts of the object that do not follow changes, if there are any."""
        found = dict.fromkeys(self._template.limitations())
        return f"{self.prefix}: {'. '.join(found)}" if found else None

    def is_derived(self, path: tuple[str, ...]) -> bool:
        """Return whether the class computes a field's initial value from other fields."""
        return self._template.is_derived(path)

    def unknown_in(self, key: str, value: Any) -> tuple[str, str] | None:
        """If a value has a dict key that matches no field, and is thus ignored, return a reason and its path."""
        one = self.fields[key]
        with contextlib.suppress(RecursionError):
            for path in unknown_fields(one.field.annotation, value, one.initial, extra_items=one.keeps_extra_items)[:1]:
                if self.is_hidden(key):
                    return "the value has an entry that is not a field", ""
                field = ".".join((*one.path, *path))
                return f"{field:.100}: there is no such field", field
        return None

    def check_known(self, key: str, value: Any) -> None:
        """Raise SchemaError if :meth:`unknown_in` finds anything."""
        if unknown := self.unknown_in(key, value):
            reason, field = unknown
            raise SchemaError(f"{key}: {reason}", key, field, self.masked(key, value) if field else HIDDEN)

    def misreading(self, key: str, typed: Any, made: Version, previous: Version) -> str | None:
        """Return the expected form if ``made`` does not hold a key's new value as its author meant it."""
        one, origin = self.fields[key], current_attribution.get()
        by_person = origin is not None and origin.via in ("cli", "dashboard")
        if by_person and HIDDEN in self.credentials.found(key, typed):
            return "the asterisks stand for a hidden credential: enter the real one"
        before = one.initial if one.initial is not None else self.value_at(one.path, previous.settings)
        with contextlib.suppress(RecursionError):
            return next(misreadings(typed, self.value_at(one.path, made.settings), before, by_person=by_person), None)
        return None

    def as_written(self, key: str, value: Any, literal: Any) -> Any:
        """Return a field's value from a file, with the text of its literals wherever the field takes text."""
        one = self.fields[key]
        with contextlib.suppress(RecursionError):
            return as_written(one.field.type_with(one.initial), value, literal)
        return value

    def _tree(self, plain: dict[str, Any], stored: Mapping[str, Stored]) -> dict[str, Any]:
        """Arrange the values in nested dicts.

        If a field is set both by its own key and by a dict stored under its parent's key, its own key takes precedence.
        """
        tree: dict[str, Any] = {}
        for key, value in plain.items():
            *above, name = self.paths[key]
            if key in self.secrets and value == HIDDEN:
                raise InvalidValueError("this is the placeholder for a hidden secret: put the real value", *above, name)
            branch = tree
            for length, step in enumerate(above, 1):
                parsed = branch.get(step, {})
                if isinstance(parsed, str):
                    parent = stored.get(self.key_of(above[:length]))
                    parsed = structured(parsed) if parent is None else parent.result_of(structured)
                if not isinstance(parsed, dict):
                    raise InvalidValueError(f"{step} is set to a value without fields, but {key} is also set", *above)
                branch[step] = dict(parsed)
                branch = branch[step]
            branch[name] = value
        return tree

    def is_hidden(self, key: str) -> bool:
        """Return whether a field is a secret or may be a credential, so that no message may quote a part of it."""
        return key in self.secrets or self.credentials.fields[key] is not False

    def _public_part(self, path: tuple[str, ...]) -> tuple[str, ...]:
        """Cut the location of an error off where it enters a secret value, because it consists of that value's keys."""
        for length in range(len(path), 0, -1):
            if (key := self.key_of(path[:length])) in self.fields:
                return path[:length] if self.is_hidden(key) else path
        return path

    def _without_secrets(self, reason: str, revealed: Iterable[bool]) -> str:
        """Return the validator's error message, or a generic message if the original contains a secret.

        ``revealed`` has the result of :meth:`_reveals` for each value that the validator was given.
        """
        first = self.collected.first
        with contextlib.suppress(RecursionError):
            if not self._quotes(reason, first, first) and not any(revealed):
                return error_text(reason)[:REASON_CHARACTERS_MAX]
        return f"{self.name} rejected the value; the reason is hidden because it may contain a secret"

    def _reveals_stored(self, reason: str, key: str, stored: Stored) -> bool:
        found = stored.result_of(self.credentials.found, key)
        return stored.cached((self._reveals, reason, key), partial(self._reveals, reason, key, stored.plain, found))

    def _reveals(self, reason: str, key: str, value: Any, found: list[Any] | None = None) -> bool:
        """Return whether a message contains a secret or a credential from a key's plain value.

        ``found`` has the value's credentials, if they are already known.
        """
        if found is None:
            found = self.credentials.found(key, value)
        if key not in self.secrets:
            return bool(found) and self._quotes(reason, found, found)
        return self._quotes(reason, [*found, value], found if self.fields[key].is_nested else [*found, value])

    def _quotes(self, reason: str, secrets: list[Any], leaves: list[Any]) -> bool:
        """Return whether a message contains one of the secrets verbatim, or one of the leaves in any form."""
        quoted = {text for text in set(texts_of(secrets, keys=True)) if quotes(reason, text)}
        if quoted and (quoted - self._names or not quoted.isdisjoint(texts_of(secrets))):
            return True
        return redact(reason, leaves) != reason

    # -- the application's object --------------------------------------------------------------------------------------

    def show(self, made: Version) -> None:
        """Copy the values of a version into the application's settings object."""
        self._made = made
        with contextlib.suppress(SchemaError):  # the new values conflict with an override, so they have to wait
            self._update()

    def without_assignments(
        self, made: Version, written: Collection[str], unchanged: Container[str], bound: Container[int]
    ) -> Version:
        """Return ``made`` without what the application has done to the written keys' fields, for :meth:`show`.

        Versions share their nested objects, lists and dicts with the application, so the affected ones are built again.
        That is due anyway if the key's value has changed. Nested objects with an ID in ``bound`` are not modified.
        """
        paths, assigned = [], False
        # This runs the application's code, and the class may no longer accept a value that is in effect.
        with contextlib.suppress(Exception, SystemExit):
            for key in written:
                if is_assigned(self.settings, self._shown.expected, path := self.paths[key]):
                    paths.append(path)
                    assigned = True
                elif key in unchanged and isinstance(self.value_at(path), list | dict | set):  # as after ``+=``
                    paths.append(path)
            for key in written:
                self._template.restore(self.paths[key], bound)
            fresh = self._template.remake(made, paths) if paths else made
            if assigned or any(self.value_at(path, fresh.settings) != self.value_at(path) for path in paths):
                made, assigned = fresh, True
        if assigned:
            self._to_restore |= made.trace.affected_by({path[0] for path in paths})
        return made

    def value_at(self, path: tuple[str, ...], settings: object = None) -> Any:
        """Return the value at an attribute path of the application's object or of ``settings``, or None."""
        value = self.settings if settings is None else settings
        for name in path:
            value = getattr(value, name, None)
        return value

    def reset(self) -> None:
        """Restore the values that the object had when it was bound."""
        self.show(self.first)

    def add_override(self, values: dict[str, Any]) -> None:
        """Make these fields ignore the map. Raises SchemaError, in which case nothing is changed."""
        for name, value in values.items():
            if (key := self.key_of([name])) not in self.fields:
                raise SchemaError(f"{name}: {self.name} has no such field", name, name, value)
            try:
                self.check_known(key, value)
            except SchemaError as exc:
                raise SchemaError(str(exc).removeprefix(f"{key}: "), name, exc.field, exc.value) from None
        self._overrides.append(values)
        try:
            self._update()
        except SchemaError:
            self._overrides.pop()
            raise

    def remove_override(self, values: dict[str, Any]) -> None:
        """Undo :meth:`add_override`."""
        self._overrides = [each for each in self._overrides if each is not values]
        self.show(self._made)

    def _merged(self, inputs: Mapping[str, Any], values: Mapping[str, Any], above: tuple[str, ...]) -> dict[str, Any]:
        merged = {**inputs, **values}
        for name, value in values.items():
            before = structured(inputs.get(name))
            one = self.fields.get(self.key_of((*above, name)))
            if one is not None and one.is_nested and isinstance(before, dict) and isinstance(value, dict | frozendict):
                merged[name] = self._merged(before, value, one.path)
        return merged

    def _update(self) -> None:
        made = self._made
        for values in self._overrides:
            try:
                made = self._template.make(self._merged(made.inputs, values, ()), made)
            except InvalidValueError as exc:
                path = self._public_part(exc.path)
                field, key = ".".join(path), "/".join(path)
                revealed = map(
                    partial(self._reveals, exc.reason), [self.prefix + n for n in values], values.values(), strict=True
                )
                reason = self._without_secrets(exc.reason, revealed)
                value = self.masked(self.prefix + key, values.get(key))
                raise SchemaError(f"{field or ', '.join(values)}: {reason}", key, field, value) from None
        if made is self._shown and not self._to_restore:
            return
        # Leave the other attributes alone, because the application may have assigned to them.
        shown, wanted = attributes_of(self._shown.settings), attributes_of(made.settings)
        names = {name for name in {*shown, *wanted} if wanted.get(name, MISSING) is not shown.get(name, MISSING)}
        before = self._shown.inputs
        names |= {n for n in wanted.keys() - names if not same(before.get(n, MISSING), made.inputs.get(n, MISSING))}
        names, self._to_restore = names | self._to_restore, set()
        self.collected.before_update(made.settings)
        self.sequence += 1
        try:
            update_in_place(self.settings, made.settings, names)
            self._shown = made
        finally:
            self.sequence += 1
        self.collected.refresh()

    def assignments(self, bound: Container[int]) -> list[str]:
        """Return a message for each live field that the application has assigned a different value to. Thread-safe.

        Nested objects with an ID in ``bound`` have their own binding. During an update, the last result is returned.
        """
        sequence, found = self.sequence, {}
        for path, value in assigned_fields(self.settings, self._shown.expected, bound):
            # The fields of some members of a union have no keys of their own.
            keys = (self.key_of(path[:length]) for length in range(len(path), 0, -1))
            if key := next((each for each in keys if each in self.paths), None):
                literal = literal_of(value if self.paths[key] == path and not self.is_hidden(key) else MISSING)
                found[key] = (
                    f"{key}: {self.name}.{'.'.join(path)} was assigned in process {os.getpid()}, which changes no other"
                    f" process: use cluster.store.put({key!r}, {literal}) instead, which replaces the assigned value"
                )
        if sequence == self.sequence and sequence % 2 == 0:
            self._assignments = list(found.values())
        return self._assignments

    def known_secrets(self) -> list[object]:
        """Return the original, recent and current secrets and credentials. Thread-safe."""
        return self.collected.known()


def _is_credential(one: BoundField) -> bool | None:
    verdict = is_credential(one.field.argument) or is_credential("/".join(one.path))
    if verdict is False or one.is_nested or not holds_text(one.field.type_with(one.initial)):
        return False
    return verdict


def _is_marked_not_secret(field: Field) -> bool:
    # pydantic moves the outermost ``Annotated`` metadata to its own description of the field.
    notes = [*notes_of(field.annotation), *getattr(field.declaration, "metadata", ())]
    return any(note is NOT_SECRET for note in notes)
