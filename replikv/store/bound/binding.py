"""Binds a settings object to its keys and validates their values.

If some of the stored values are invalid, this module also decides which values take effect.
"""

from __future__ import annotations

import contextlib
import functools
from collections import deque
from collections.abc import Mapping
from typing import Any, Final, TypeAlias

from replikv.errors import ConfigurationError, SchemaError
from replikv.machine.keyspace import Keyspace
from replikv.machine.ranges import KeyRange
from replikv.machine.record import unpack_record
from replikv.machine.values import decode_value
from replikv.store.bound.conversion import interpretations
from replikv.store.bound.fields import InvalidValueError, fields_of, is_secret, library_of
from replikv.store.bound.objects import update_in_place
from replikv.store.bound.secrets import HIDDEN, quotes, texts_of
from replikv.store.bound.templates import template_of

__all__ = ["LAST_VALID_PREFIX", "Binding", "EffectiveValues", "Values"]

Values: TypeAlias = Mapping[str, bytes | None]
"""Maps each key to its encoded value, or to None if the key is absent."""

LAST_VALID_PREFIX: Final = "_replikv/last-right/"
"""The key prefix for saved copies. While a key holds an invalid value, a copy of its last valid value is kept under
this prefix (see ``copies.py``)."""

VERSIONS_MAX: Final = 32
"""The number of recent versions of a key that are searched for its last valid value."""

REASON_CHARACTERS_MAX: Final = 300

FORMER_SECRETS_MAX: Final = 64
"""How many replaced secrets are remembered for redaction. A connection pool may still be using an old password."""


class Binding:
    """A settings object bound to a key prefix.

    The constructor raises ConfigurationError if the object or the prefix is invalid.
    """

    def __init__(self, prefix: str, settings: object) -> None:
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
        self.paths: dict[str, tuple[str, ...]] = {}
        """Maps each key to the attribute path of its field. A nested object precedes its fields."""
        self.secrets: dict[str, object] = {}
        """Maps the key of each secret field to its original value."""
        self.spellings: dict[str, str] = {}
        """Maps alternative spellings of each field's key to the real key. The alternatives are lowercase versions of
        environment variable names."""
        self._add_fields(type(settings), settings, (), (), hidden=False)
        try:
            self._template = template_of(settings)
        except InvalidValueError as exc:
            raise ConfigurationError(
                f"{self.name} cannot be bound, because it rejects this object's current values:"
                f" {self._without_secrets(exc.reason, {})}"
            ) from None
        # The object built from the map's values, and the one that was last copied into the application's object.
        self._made = self._shown = self._template.original
        self._former_secrets: deque[object] = deque(maxlen=FORMER_SECRETS_MAX)
        # The values that tests have overridden, outermost first.
        self._overrides: list[dict[str, Any]] = []

    def _add_fields(
        self, kind: type, settings: object, above: tuple[str, ...], within: tuple[type, ...], *, hidden: bool
    ) -> None:
        variables = getattr(self.settings, "model_config", {}).get("env_prefix", "")
        for name, field in fields_of(kind).items():
            path, value = (*above, name), getattr(settings, name, None)
            key = self.prefix + "/".join(path)
            self.paths[key] = path
            for spelling in ("__".join(path), variables + "__".join(path), "__".join((*above, field.argument))):
                self.spellings[(self.prefix + spelling).lower()] = key
            if hidden or not field.shown or is_secret(field.annotation) or is_secret(type(value)):
                self.secrets[key] = value
            nested = field.nested_class(value)
            if nested is not None and (value is not None or nested not in within):
                self._add_fields(nested, value, path, (*within, kind), hidden=hidden or not field.shown)

    def make(self, values: Values, changes: Values) -> Any:
        """Build a settings object from ``values``, with ``changes`` applied on top.

        If validation fails, raises a SchemaError that names one of the changed keys.
        """
        merged = {**values, **changes}
        plain: dict[str, Any] = {}
        try:
            plain = {key: decode_value(data) for key in self.paths if (data := merged.get(key)) is not None}
            return self._template.make(self._tree(plain)) if plain else self._template.original
        except (Exception, SystemExit) as exc:  # a validator may call sys.exit if it expects to run only at startup
            wrong = InvalidValueError.of(exc)
            path, reason = wrong.path, self._without_secrets(wrong.reason, plain)
        # Find the changed keys that refer to the invalid field, to one of its ancestors, or to one of its descendants.
        keys = [key for key in changes if all(a == b for a, b in zip(self.paths[key], path, strict=False))]
        keys = keys or list(changes)
        field = ".".join(path)
        if path and path != self.paths[keys[0]][: len(path)]:
            reason = f"{field:.100}: {reason}"
        key = keys[0]
        raise SchemaError(f"{', '.join(keys)}: {reason}", key, field, HIDDEN if key in self.secrets else plain.get(key))

    def _tree(self, plain: dict[str, Any]) -> dict[str, Any]:
        """Arrange the values in nested dicts.

        If a field is set both by its own key and by a dict stored under its parent's key, its own key takes precedence.
        """
        tree: dict[str, Any] = {}
        for key, value in plain.items():
            *above, name = self.paths[key]
            if key in self.secrets and value == HIDDEN:
                raise InvalidValueError("this is the placeholder for a hidden secret: put the real value", *above, name)
            branch = tree
            for step in above:
                *_, parsed = interpretations(branch.get(step, {}))
                if not isinstance(parsed, dict):
                    raise InvalidValueError(f"{step} is set to a value without fields, but {key} is also set", *above)
                branch[step] = dict(parsed)
                branch = branch[step]
            branch[name] = value
        return tree

    def _without_secrets(self, reason: str, plain: dict[str, Any]) -> str:
        """Return the validator's error message, or a generic message if the original contains a secret."""
        secrets = [*self.secrets.values(), *(plain.get(key) for key in self.secrets)]
        with contextlib.suppress(RecursionError):
            if not any(quotes(reason, text) for text in texts_of(secrets)):
                return reason[:REASON_CHARACTERS_MAX]
        return f"{self.name} rejected the value; the reason is hidden because it may contain a secret"

    def show(self, made: Any) -> None:
        """Copy the values of a newly built object into the application's settings object."""
        self._made = made
        with contextlib.suppress(SchemaError):  # the new values conflict with an override, so they have to wait
            self._update()

    def value_at(self, path: tuple[str, ...]) -> Any:
        """Return the current value at an attribute path of the application's object, or None if there is none."""
        return functools.reduce(lambda parent, name: getattr(parent, name, None), path, self.settings)

    def reset(self) -> None:
        """Restore the values that the object had when it was bound."""
        self.show(self._template.original)

    def add_override(self, values: dict[str, Any]) -> None:
        """Make these fields ignore the map. Raises SchemaError, in which case nothing is changed."""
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

    def _update(self) -> None:
        made = self._made
        for values in self._overrides:
            try:
                made = template_of(made).make(values)
            except InvalidValueError as exc:
                field = ".".join(exc.path)
                key = "/".join(exc.path)
                reason = self._without_secrets(exc.reason, {self.prefix + name: v for name, v in values.items()})
                value = HIDDEN if self.prefix + key in self.secrets else values.get(key)
                raise SchemaError(f"{field or ', '.join(values)}: {reason}", key, field, value) from None
        if made is not self._shown:
            before = self._current_secrets()
            update_in_place(self.settings, made, self._shown)
            self._shown = made
            for old, new in zip(before, self._current_secrets(), strict=True):
                with contextlib.suppress(Exception):  # comparisons run the application's code
                    if old is not new and old != new:
                        self._former_secrets.append(old)

    def _current_secrets(self) -> list[object]:
        return [self.value_at(self.paths[key]) for key in self.secrets]

    def known_secrets(self) -> list[object]:
        """Return the original, recent and current values of the secret fields. Thread-safe."""
        return [*self.secrets.values(), *self._current_secrets(), *self._former_secrets.copy()]


class EffectiveValues:
    """The values that are in effect for a binding, according to one replica.

    Normally these are the stored values. If the settings class rejects them, the retained changes are replayed in
    order, and each change that the class accepts takes effect. A process that starts later therefore arrives at the
    same values as the processes that saw the changes happen.
    """

    def __init__(self, binding: Binding) -> None:
        self.binding = binding
        self._stored: Values = {}
        self._used: Values = {}
        self.made = binding.make({}, {})
        """A settings object that holds the effective values."""
        self.refused: dict[str, str] = {}
        """The keys whose latest write or deletion did not take effect, each mapped to the reason."""

    def read(self, keyspace: Keyspace) -> None:
        """Load the replica's values, skipping any that are invalid."""
        self._stored = {key: keyspace.get_value(key) for key in self.binding.paths}
        if self._apply(self._stored) is not None:
            wanted: Values = {}
            for changes in [*self._history(keyspace), self._stored]:
                wanted = {**wanted, **changes}
                self._apply_valid(wanted)
                self._apply_valid(changes)
                for key, data in wanted.items():
                    self._apply({key: data})
        errors = {key: self._apply({key: data}) for key, data in self._differences(self._stored).items()}
        self.refused = {key: str(error) for key, error in errors.items() if error is not None}

    def used(self, key: str) -> bytes | None:
        """Return the value in effect for the key, or None if the field is not using a value from the replicated map."""
        return self._used.get(key)

    def check(self, changes: Values) -> None:
        """Raise SchemaError unless these changes would take effect."""
        if self.refused:
            with contextlib.suppress(SchemaError):  # previously rejected values may be valid after these changes
                self.binding.make(self._stored, changes)
                return
        self.binding.make(self._used, changes)

    def _differences(self, values: Values) -> dict[str, bytes | None]:
        return {key: data for key, data in values.items() if data != self._used.get(key)}

    def _apply(self, values: Values) -> SchemaError | None:
        """Apply all the values together, or apply none and return the validation error."""
        if differences := self._differences(values):
            try:
                self.made = self.binding.make(self._used, differences)
            except SchemaError as exc:
                return exc
            self._used = {**self._used, **differences}
        return None

    def _apply_valid(self, values: Values) -> None:
        """Apply the values together, leaving out those that the class reports as invalid."""
        differences = self._differences(values)
        while (error := self._apply(differences)) is not None and error.field:
            del differences[error.key]

    def _history(self, keyspace: Keyspace) -> list[Values]:
        """Return the changes in the key history that are newer than the values now in effect, grouped by revision.

        If a key's history does not go back far enough, the saved copy of its last valid value is used as well.
        """
        revisions: dict[int, dict[str, bytes | None]] = {}
        for key in self.binding.paths:
            for record in keyspace.versions(key, VERSIONS_MAX):
                data, _, revision, _, _ = unpack_record(record)
                if key in self._used and data == self._used[key]:
                    break
                revisions.setdefault(revision, {})[key] = data
            else:
                if (copy := keyspace.get_value(LAST_VALID_PREFIX + key)) is not None:
                    revisions.setdefault(0, {})[key] = copy
        return [revisions[revision] for revision in sorted(revisions)]
