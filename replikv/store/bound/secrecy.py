"""Decides which stored values must not be displayed.

A value is a secret if a bound class says so. It stays one after a rollback to a class without that field, because the
setting's history records that it was a secret. If the class still has the field, the class decides.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeAlias

from replikv.machine.keyspace import Keyspace
from replikv.machine.reserved_keys import RESERVED_PREFIX
from replikv.store.bound.binding import BoundField
from replikv.store.bound.effective import LAST_VALID_PREFIX
from replikv.store.bound.history import setting_of, was_secret
from replikv.store.bound.index import BindingIndex
from replikv.store.bound.unknown_entries import may_have_fields, unknown_entries

__all__ = ["IsSecret", "always", "secrecy_of", "subject_of"]

GATEWAY_TEXTS: Final = RESERVED_PREFIX + "json/"
"""The prefix under which the etcd gateway may store a second copy of a key's value (see ``etcd/values.py``)."""

IsSecret: TypeAlias = Callable[[Any], bool]
"""Returns whether one plain value of a particular key is or contains a secret. It can be called in any thread."""


def always(_: Any) -> bool:
    """The :data:`IsSecret` of a key whose every value is a secret."""
    return True


def secrecy_of(index: BindingIndex, keyspace: Keyspace, key: str) -> IsSecret | None:
    """Return the test for a key's values, or None if none of them is a secret."""
    subject = subject_of(key)
    if not (bindings := index.above(subject)):
        return None
    if any(binding.hides(subject) for binding in bindings):
        return always
    fields = [binding.fields[subject] for binding in bindings if subject in binding.fields]
    if not all(any(map(may_have_fields, one.types)) for one in fields) or not was_secret(keyspace, subject):
        return None
    return partial(_has_unknown_entry, fields) if fields and subject == key else always


def _has_unknown_entry(fields: list[BoundField], value: Any) -> bool:
    try:
        return all(next(unknown_entries(one.types, value), None) is not None for one in fields)
    except RecursionError:
        return True


def subject_of(key: str) -> str:
    """Return the key whose value an internal key holds a copy of, or else the key itself."""
    return setting_of(key) or key.replace(GATEWAY_TEXTS, "", 1).removeprefix(LAST_VALID_PREFIX)
