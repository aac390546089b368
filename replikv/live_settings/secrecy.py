"""Decides which stored values must not be displayed.

A value is a secret if a bound class says so. It stays one after a rollback to a class without that field, because the
setting's history records that it was a secret. If the class still has the field, the class decides, unless the value
has parts that the class does not know.

The history omits a URL with a password in the same way as a secret, so for a value with such a URL, the record does not
prove that there was a secret. These values are judged as follows:

- If the key has no field, a value that is nothing but the URL counts as a credential. Any other value stays hidden.
- If the key has a field, a value with entries that the class would ignore stays hidden, even if those are harmless. If
  the class keeps them as extras, or expects a different type, the value is shown, even if it contains a secret.
"""

import contextlib
import re
import typing
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from replikv.errors import EncodingError
from replikv.introspection.fields import types_in
from replikv.live_settings.binding import BoundField
from replikv.live_settings.effective import LAST_VALID_PREFIX
from replikv.live_settings.history import has_password, recorded_values, setting_of, was_secret
from replikv.live_settings.index import BindingIndex
from replikv.live_settings.objects import same
from replikv.live_settings.unknown_entries import may_have_fields
from replikv.machine.keyspace import Keyspace
from replikv.machine.reserved_keys import RESERVED_PREFIX
from replikv.machine.values import decode_value

__all__ = ["IsSecret", "always", "secrecy_of", "subject_of"]

GATEWAY_TEXTS: Final = RESERVED_PREFIX + "json/"
"""The prefix under which the etcd gateway may store a second copy of a key's value (see ``etcd/values.py``)."""

_LONE_URL: Final = re.compile(r"[\w+.-]+://[^\s;]+")

type IsSecret = Callable[[Any], bool]
"""Returns whether one plain value of a particular key is or contains a secret. It can be called in any thread."""


def always(_: Any) -> bool:
    """The :data:`IsSecret` of a key whose every value is a secret."""
    return True


def secrecy_of(index: BindingIndex, keyspace: Keyspace, key: str, is_refused: Callable[[str], bool]) -> IsSecret | None:
    """Return the test for a key's values, or None if none of them is a secret.

    ``is_refused`` says whether a class rejects the value that a key has now.
    """
    subject = subject_of(key)
    if not (bindings := index.above(subject)):
        return None
    if any(binding.hides(subject) for binding in bindings):
        return always
    if not was_secret(keyspace, subject):
        return None
    fields = [binding.fields[subject] for binding in bindings if subject in binding.fields]
    if subject != key:  # a copy has a form of its own, so its value cannot be examined
        may_be_secret = not fields or any(may_have_fields(one.field.annotation) for one in fields)
        return always if may_be_secret or is_refused(subject) else None
    data = keyspace.get_value(key)
    is_secret = partial(_is_foreign_secret, fields, recorded_values(keyspace, key), data if is_refused(key) else None)
    with contextlib.suppress(EncodingError):
        if fields or (data is not None and not is_secret(decode_value(data))):
            return is_secret
    return always


def _is_foreign_secret(fields: list[BoundField], recorded: list[Any], refused: bytes | None, value: Any) -> bool:
    """Return whether the history omits a value for a reason that these fields do not account for.

    ``refused`` is the key's current value, if a class rejects it.
    """
    try:
        if value is None or any(same(value, each) for each in recorded):
            return False
        if not fields:
            return not (type(value) is str and _LONE_URL.fullmatch(value) and has_password(value))
        entries = [list(one.unknown_entries(value)) for one in fields]
        if all(any(not entry.is_extra for entry in each) for each in entries):
            return True
        is_for_other_type = (refused is not None and same(value, decode_value(refused))) or (
            _has_dict(value) and not any(_takes_dict(one.field.annotation) for one in fields)
        )
        return (is_for_other_type or all(entries)) and not has_password(value)
    except Exception:  # for example, the value is too deep to examine; this also runs as changes are applied
        return True


def _has_dict(value: Any) -> bool:
    return type(value) is dict or (type(value) is list and any(map(_has_dict, value)))


def _takes_dict(annotation: Any) -> bool:
    """Return False if a type consists of nothing but lists and single values."""
    for each in types_in(annotation):
        kind = typing.get_origin(each) or each
        is_untyped = kind in (Any, object) or (kind in (list, tuple) and not typing.get_args(each))
        if is_untyped or not isinstance(kind, type) or issubclass(kind, Mapping):
            return True
    return may_have_fields(annotation)


def subject_of(key: str) -> str:
    """Return the key whose value an internal key holds a copy of, or else the key itself."""
    return setting_of(key) or key.replace(GATEWAY_TEXTS, "", 1).removeprefix(LAST_VALID_PREFIX)
