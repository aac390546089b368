"""Keeps the secrets of the bound objects ready for masking errors. There may be an object for each tenant.

A field's secrets are collected when it is bound and whenever it changes. The application can also assign to a field or
modify its value, and nothing announces that. Each search therefore begins by confirming that the fields which could
hold a secret still hold the same objects, and collects only those that do not. That takes a fraction of a microsecond
for each field.
"""

import contextlib
import itertools
import operator
import types
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

from replikv.introspection.conversion import may_be_json, structured
from replikv.live_settings.contents import Contents, are_intact, contents_of
from replikv.live_settings.quotations import credential_texts, declared_texts
from replikv.live_settings.stored import Stored
from replikv.masking import HIDDEN, SecretSet
from replikv.process.forks import ForkGuard

if TYPE_CHECKING:
    from replikv.live_settings.binding import Binding

__all__ = ["AllSecrets", "BoundSecrets"]

FORMER_SECRETS_MAX: Final = 64
"""For how many changes of its field a secret is remembered. A connection pool may still be using an old password.

Each cause of changes is counted separately, because the application may replace a token in a field all the time.
"""

_UNREADABLE: Final = object()
"""Recorded in place of a value that could not be examined. No field holds it, so the next search tries again."""

_NOTHING: Final[frozenset[str]] = frozenset()

_guard: Final = ForkGuard()
"""Held while the results of a collection are stored, but never around the application's code."""


type _Cause = Literal["update", "application", "rejection"]


class _Reading(NamedTuple):
    """What a field held when it was last examined."""

    owner: object
    """The object of which the field is an attribute."""
    value: Any
    contents: Contents | None = None
    found: tuple[list[Any], list[Any]] | None = None
    """The declared secrets and the credentials in the value, if it has any."""
    texts: frozenset[str] = _NOTHING
    """The parts of ``found`` that an error must not quote."""


class BoundSecrets:
    """The original, recent, current and rejected secrets and credentials of one binding. Thread-safe."""

    def __init__(self, binding: Binding) -> None:
        self._binding = binding
        self._paths = {
            key: one.path
            for key, one in binding.fields.items()
            if key in binding.secrets or not any(one.field.annotation is kind for kind in (bool, int, float))
        }
        # This dict is replaced as a whole, so its identity shows whether another thread has collected in the meantime.
        self._readings = {key: self._read(key, *self._locate(key)) for key in self._paths}
        self.first = [one.found for one in self._readings.values() if one.found]
        """The declared secrets and the credentials of each field that had any when the object was bound."""
        self._first_texts = _NOTHING.union(*(one.texts for one in self._readings.values()))
        self._rejected: Mapping[str, frozenset[str]] = {}
        self._former: dict[tuple[str, _Cause], list[frozenset[str]]] = {}
        self._sequence = 0  # the binding's, as of the last complete update that has been collected
        self._all: AllSecrets | None = None
        self._positions: dict[str, int] = {}

    def join(self, everything: AllSecrets) -> None:
        """Have these secrets masked in a cluster's errors from now on. Call this before the object is updated."""
        assert self._all is None, "later secrets would reach only one of the two"
        everything.texts.add(self._first_texts)
        with _guard.lock:
            start = everything.reserve(self, [path[-1] for path in self._paths.values()])
            self._all, self._positions = everything, dict(zip(self._paths, itertools.count(start), strict=False))
            self._publish(self._readings)

    def known(self) -> list[object]:
        """Return all of them, including the parts that errors may quote."""
        self.refresh(lambda _: True)
        with _guard.lock:
            current = [one.found for one in self._readings.values()]
            return [*self.first, *current, *self._rejected.values(), *itertools.chain(*self._former.values())]

    def before_update(self, settings: object) -> None:
        """Collect whatever the application has put in the fields that ``settings`` is about to replace."""
        self.refresh(lambda key: self._binding.value_at(self._paths[key], settings) is not self._readings[key].value)

    def refresh(self, may_be_modified: Callable[[str], bool] = lambda _: False) -> bool:
        """Collect the fields that hold other objects than before, and return whether all of them could be examined.

        A value may be large, so its contents are compared only if ``may_be_modified`` returns true for its key.
        """
        while True:
            before, sequence = self._readings, self._binding.sequence
            changes = dict(self._changes(before, may_be_modified))
            with _guard.lock:
                if self._readings is before:
                    cause: _Cause = "application" if self._binding.sequence == self._sequence else "update"
                    self._sequence = sequence - sequence % 2
                    if changes:
                        self._replace({key: (before[key].texts, one.texts) for key, one in changes.items()}, cause)
                        self._publish(changes)
                    return all(one.value is not _UNREADABLE for one in changes.values())

    def set_rejected(self, values: Mapping[str, Stored]) -> None:
        """Include the stored values that the class rejects. The application can still read them from the map."""
        if values or self._rejected:
            texts = dict.fromkeys(values, _NOTHING)
            for key, stored in values.items():
                with contextlib.suppress(Exception):  # then the application cannot decode it either
                    texts[key] = stored.cached((self, key), partial(self._stored_texts, key, stored.plain, stored))
            with _guard.lock:
                before, self._rejected = self._rejected, texts
                changes = {key: (before.get(key, _NOTHING), texts.get(key, _NOTHING)) for key in {*before, *texts}}
                self._replace(changes, "rejection")

    def _locate(self, key: str) -> tuple[object, Any]:
        path = self._paths[key]
        owner = self._binding.value_at(path[:-1])
        return owner, getattr(owner, path[-1], None)

    def _changes(
        self, before: Mapping[str, _Reading], may_be_modified: Callable[[str], bool]
    ) -> Iterator[tuple[str, _Reading]]:
        parents: set[tuple[str, ...]] = set()  # the class of a nested object may make its fields secret
        for key, old in reversed(list(before.items())):
            owner, value = self._locate(key)
            is_same = value is old.value and self._paths[key] not in parents
            if not is_same or (old.contents and may_be_modified(key) and not are_intact([old.contents])[0]):
                parents.add(self._paths[key][:-1])
                yield key, self._read(key, owner, value)
            elif owner is not old.owner:
                yield key, old._replace(owner=owner)

    def _read(self, key: str, owner: object, value: Any) -> _Reading:
        binding, one = self._binding, self._binding.fields[key]
        if value is None or (one.is_nested and type(value) is type(one.initial)):  # its fields have their own keys
            return _Reading(owner, value)
        if type(value) is str and not binding.is_hidden(key) and not may_be_json(value):
            return _Reading(owner, value)
        try:
            names = [path[-1] for path in self._paths.values() if path[:-1] == one.path] if one.is_nested else []
            own_keys = {name: getattr(value, name, None) for name in names}
            # The contents come first, so that a modification during the collection is noticed later.
            contents = contents_of(value, own_keys.values(), with_texts=binding.is_hidden(key))
            declared = [value] if key in binding.secrets else []
            credentials = binding.credentials.held_by(key, value, types.SimpleNamespace(own_keys))
            if not declared and not credentials:
                return _Reading(owner, value, contents)
            return _Reading(owner, value, contents, (declared, credentials), self._texts(key, declared, credentials))
        except Exception:  # it contains itself, or runs the application's code
            return _Reading(owner, _UNREADABLE, None, ([value], []) if key in binding.secrets else None)

    def _texts(self, key: str, declared: list[Any], credentials: list[Any]) -> frozenset[str]:
        texts = declared_texts(declared, is_opaque=key in self._binding.opaque) if declared else set()
        if credentials:
            texts |= credential_texts(credentials, key if self._binding.credentials.fields[key] else "")
        return frozenset(texts)

    def _stored_texts(self, key: str, plain: Any, stored: Stored | None = None) -> frozenset[str]:
        binding = self._binding
        if binding.fields[key].is_nested and isinstance(entries := structured(plain), dict):
            below = {f"{key}/{name}": item for name, item in entries.items()}
            return _NOTHING.union(*(self._stored_texts(*each) for each in below.items() if each[0] in binding.fields))
        declared = [plain] if key in binding.secrets else []
        find = binding.credentials.found
        return self._texts(key, declared, stored.result_of(find, key) if stored else find(key, plain)) - {HIDDEN}

    def _replace(self, changes: Mapping[str, tuple[frozenset[str], frozenset[str]]], cause: _Cause) -> None:
        """Account for the old and new texts of some fields. The original texts are never counted again, or removed."""
        if self._all is None:
            return
        for key, (old, new) in changes.items():
            self._all.texts.add(new - old - self._first_texts)
            if gone := old - new - self._first_texts:
                former = self._former.setdefault((key, cause), [])
                former.append(gone)
                if len(former) > FORMER_SECRETS_MAX:
                    self._all.texts.remove(former.pop(0))

    def _publish(self, changes: Mapping[str, _Reading]) -> None:
        """Record the fields as collected. Their texts must already be searched for, since no search will wait."""
        self._readings = {**self._readings, **changes}
        if self._all is not None:
            # A search reads these without the lock. Once it sees a new nested object, it must see that object's fields.
            for key, position in reversed(self._positions.items()):
                if key in changes:
                    self._all.expect(position, changes[key])


class AllSecrets:
    """The secrets and credentials of all the objects that are bound to a cluster. Thread-safe."""

    def __init__(self) -> None:
        self.texts = SecretSet()
        # Each list has an item for each field, so that all the fields can be compared without a Python call for each.
        self._bindings: list[BoundSecrets] = []
        self._owners: list[object] = []
        self._names: list[str] = []
        self._values: list[Any] = []
        self._contents: dict[int, Contents] = {}

    def reserve(self, secrets: BoundSecrets, names: list[str]) -> int:
        """Add the fields of a binding, and return the position of the first."""
        self._bindings += [secrets] * len(names)
        self._owners += [None] * len(names)
        self._names += names
        self._values += [None] * len(names)
        return len(self._values) - len(names)

    def expect(self, position: int, reading: _Reading) -> None:
        """Record what a field holds."""
        if reading.contents is None:
            self._contents.pop(position, None)
        else:
            self._contents[position] = reading.contents
        self._owners[position], self._values[position] = reading.owner, reading.value

    def find(self, text: str) -> bytearray | None:
        """Implement :meth:`SecretSet.find` for the secrets as they are now. Return None if some cannot be examined."""
        held = map(getattr, self._owners, self._names, itertools.repeat(None), strict=False)
        stale = set(itertools.compress(self._bindings, map(operator.is_not, held, self._values, strict=False)))
        contents = self._contents.copy()
        modified = itertools.compress(contents, map(operator.not_, are_intact(contents.values())))
        stale.update(map(self._bindings.__getitem__, modified))
        return self.texts.find(text) if all(each.refresh(lambda _: True) for each in stale) else None
