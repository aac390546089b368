"""Recognizes credentials by their names, and masks them for display.

Unlike a declared secret (see ``replikv.masking``), a credential is recognized by a guess, so the CLI prints it on
request. Otherwise it is hidden from displays, messages and the history in the same way.
"""

import datetime
import decimal
import enum
import functools
import itertools
import json
import re
import types
import uuid
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, Final

from replikv.introspection import dates
from replikv.introspection.conversion import structured
from replikv.introspection.fields import MISSING, fields_of, library_of
from replikv.live_settings.listing import DEPTH_MAX as DISPLAYED_DEPTH_MAX
from replikv.live_settings.listing import displayed
from replikv.masking import HIDDEN, texts_of, without_passwords

__all__ = ["NOT_SECRET", "Credentials", "is_credential"]


NOT_SECRET = sentinel("NOT_SECRET", repr="replikv.NOT_SECRET")
"""Marks a live setting that only looks like a credential, as in ``routing_key: Annotated[str, NOT_SECRET]``.

Nothing in the field is masked because of its name. Declared secrets and the passwords in URLs are still masked. For
objects in a list or a dict, mark the field that holds the collection.

A few common names, such as ``sort_key``, ``api_base`` and ``auth_backend``, are shown without the marker, unless the
value is a dict or seems to contain a login or a token.
"""

_CREDENTIAL: Final = re.compile(
    r"secret|credential|signature|authoriz|pass(w|phrase|code)|(keys?|tokens?|pass|pwd|salt|dsn|cookie)(?![a-z])"
    # These two count only in the last part of a path, because they often name a whole section of settings.
    r"|(api|auth)(?![a-z])(?!.*(/|(url|uri|host|endpoint|prefix|version)$))"
)

_STEM: Final = re.compile("secret|credential|signature|auth|pass|key|token|pwd|salt|dsn|cookie|api")
"""Every match of ``_CREDENTIAL`` contains one of these, which are much faster to search for."""

# These are whole phrases, because the same words also occur in SECRET_KEY_BASE and API_KEY_BACKEND. Some services call
# their credentials a cache key, a primary key or a routing key, so those are not listed.
_HARMLESS: Final = re.compile(
    r"(?<![a-z])((sort|partition|shard|foreign|idempotency)[_-]keys?|key[_-](prefix|separator)"
    r"|(key|token|signature)[_-](name|type|algorithm)|cookie[_-](name|domain|path|samesite)"
    r"|api[_-](base|base[_-]path|path|region|title|type)|(?<!basic[_-])auth[_-](backend|method|mode|scheme|type)s?)$"
)

_EMBEDDED: Final = re.compile(r"[@?={]|[A-Za-z0-9]{32}")
"""Signs that a text has a credential inside it: a login, a query, options, JSON or a long token."""

_JUDGED: Final = (str, bytes, list, set, dict, frozendict)
"""The types of the dict entries that may be credentials."""

_NO_TEXT: Final = frozenset(
    {types.NoneType, bool, int, float, decimal.Decimal, uuid.UUID, dates.datetime, dates.date, datetime.timedelta}
)

DEPTH_MAX: Final = 100
"""The nesting depth at which a value is masked without being examined."""


def is_credential(path: str) -> bool | None:
    """Return whether a name, or a path of names separated by slashes, suggests a credential.

    Return None for a name such as ``api_base``, which is harmless unless its value has a credential inside it.
    """
    end = path[-200:]
    return _verdict(end) if _STEM.search(end.lower()) else False


@functools.lru_cache(1024)
def _verdict(path: str) -> bool | None:
    name = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", path).lower()
    if not _CREDENTIAL.search(name):
        return False
    return True if _CREDENTIAL.search(_HARMLESS.sub("", name)) else None


class Credentials:
    """Finds the credentials in the plain values of one binding's keys.

    ``fields`` maps the key of each field, and its spelling with the field's alias, to whether it holds a credential.
    Fields that map to None, other keys, and the entries of dicts are judged by their names and values. Nothing in the
    fields of ``not_secret`` is a credential.
    """

    def __init__(self, prefix: str, fields: Mapping[str, bool | None], not_secret: Collection[str]) -> None:
        self._prefix = prefix
        self.not_secret = not_secret
        self._exempt = tuple(f"{key}/" for key in not_secret)
        self.fields = {key: not self._is_exempt(key) and is_secret for key, is_secret in fields.items()}
        self._parents = {key[:end] for key in fields for end, character in enumerate(key) if character == "/"}
        # Stands for every key that has no bearing on its entries, so that the rows of a table share their verdicts.
        self._anywhere = f"{prefix}\0"

    def _is_neutral(self, key: str) -> bool:
        """Return whether the entries of a dict under this key are judged by nothing but their own names and values."""
        is_known = key in self._parents or self._is_exempt(key)
        return not is_known and is_credential(f"{key.removeprefix(self._prefix)}/") is False

    def _is_exempt(self, key: str) -> bool:
        return f"{key}/".startswith(self._exempt)

    def masked(self, key: str, value: Any) -> Any:
        """Return the value with a placeholder for each credential, and for the password in each URL."""
        return self._replaced(key, value, lambda _: HIDDEN, without_passwords)

    def found(self, key: str, value: Any) -> list[Any]:
        """Return the credentials in a value."""
        found: list[Any] = []
        self._replaced(key, value, found.append, str)
        return found

    def held_by(self, key: str, value: Any, other: Any = MISSING, depth: int = DISPLAYED_DEPTH_MAX) -> list[Any]:
        """Return the credentials in a field's converted value, except in fields that it shares with ``other``."""
        if value is other or self._is_exempt(key):
            return []
        parts = [(key, [value], depth)]
        if self.fields.get(key) is False:
            if key in self._parents and _is_record(type(value)) and depth > 1:
                names = fields_of(value.__class__)
                pairs = [(f"{key}/{n}", getattr(value, n, None), getattr(other, n, MISSING)) for n in names]
                return [each for pair in pairs for each in self.held_by(*pair, depth - 1)]
            if self._is_neutral(key):
                parts = [(f"{self._anywhere}/{name}", items, left) for name, items, left in _suspects([value], depth)]
        found: list[Any] = []
        for place, items, left in parts:
            is_secret = place not in self.fields and is_credential(place.removeprefix(self._prefix))
            for item in items:
                plain = displayed(item, left, is_masked=False)
                found += [plain] if is_secret and type(plain) is str else self.found(place, plain)
        return found

    def restored(self, key: str, edited: Any, current: Any) -> Any:
        """Put the current credentials back wherever an edited value still has their placeholders.

        An item of a list has no identity, so it gets its credentials back only if it is otherwise unchanged.
        """
        if type(edited) is dict and type(current) is dict:
            return {
                name: self.restored(f"{key}/{name}", item, current[name]) if name in current else item
                for name, item in edited.items()
            }
        if type(edited) is list and type(current) is list:
            originals: dict[str, list[Any]] = {}
            for item in current:
                if self.found(key, item):
                    originals.setdefault(repr(self.masked(key, item)), []).append(item)
            if edited == self.masked(key, current):
                return current if originals else edited
            return [same[0] if len(same := originals.get(repr(item), [])) == 1 else item for item in edited]
        return current if self.found(key, current) and edited == self.masked(key, current) else edited

    def _replaced(
        self, key: str, value: Any, replace: Callable[[Any], Any], text: Callable[[str], str], depth: int = DEPTH_MAX
    ) -> Any:
        is_secret = self.fields.get(key)
        if is_secret is None and isinstance(value, _JUDGED) and not self._is_exempt(key):
            is_secret = is_credential(key.removeprefix(self._prefix))
            if is_secret is None and type(value) is not list:
                is_secret = not isinstance(value, str) or _EMBEDDED.search(value) is not None
        if value is not None and (is_secret or not depth):
            return replace(value)
        if type(value) is list:
            return [self._replaced(key, item, replace, text, depth - 1) for item in value]
        if type(value) is dict or type(value) is frozendict:
            above = self._anywhere if self._is_neutral(key) else key
            if above is self._anywhere and depth > 1 and _is_harmless_row(value):
                return dict(value)
            if _is_changed_by(text, value):
                return replace(value)
            return {n: self._replaced(f"{above}/{n}", item, replace, text, depth - 1) for n, item in value.items()}
        if type(value) is not str:
            return replace(value) if type(value) in (set, frozenset, bytes) and _is_changed_by(text, value) else value
        if (parsed := structured(value)) is not value:
            changed = self._replaced(key, parsed, replace, text, depth - 1)
            return value if changed == parsed else json.dumps(changed, ensure_ascii=False)
        return text(value)


def _is_changed_by(text: Callable[[str], str], value: Any) -> bool:
    """Return whether masking affects bytes, a set's items or a dict's keys, which are hidden only as a whole."""
    if text is str:
        return False
    if type(value) is bytes:
        suspects = [value] if b"://" in value else []
    else:  # a large collection takes no function call for each item
        suspects = [each for each in value if ("://" in each if type(each) is str else type(each) not in _NO_TEXT)]
    return any(text(each) != each for each in texts_of(suspects))


def _is_harmless_row(row: Mapping[Any, Any]) -> bool:
    """Return whether a dict has only numbers and texts, with no suspicious name, no JSON and no login.

    Masking has to copy each row, so it cannot examine a table in bulk. For one row, :func:`_suspects` costs more than
    it saves, and it ignores the passwords in URLs.
    """
    for item in row.values():
        if type(item) not in _NO_TEXT and (type(item) is not str or "{" in item or "[" in item or "@" in item):
            return False
    names = "/".join(map(str, row))
    return "://" not in names and not _STEM.search(names.lower())


def _is_record(kind: Any) -> bool:
    """Return whether the instances of a class are displayed as a dict of all their fields."""
    if not library_of(kind) or hasattr(kind, "get_secret_value") or issubclass(kind, enum.Enum):
        return False
    return all(field.shown for field in fields_of(kind).values())


def _suspects(values: list[Any], depth: int) -> Iterator[tuple[str, list[Any], int]]:
    """Yield the parts of the values that may hold a credential, with their name (or "") and the remaining depth.

    All the rows of a table are examined together, one level at a time, which takes no function call for each row.
    """
    below: list[Any] = []
    for kind in set(map(type, values)) - _NO_TEXT:
        group: list[Any] = [value for value in values if type(value) is kind]
        named: dict[str, list[Any]] = {}
        if kind is str:
            yield "", [text for text in group if "{" in text or "[" in text], depth
        elif depth > 1 and kind in (list, tuple, set, frozenset):
            below += itertools.chain.from_iterable(group)
        elif depth > 1 and kind is dict and set(map(type, names := set[Any]().union(*group))) <= {str, int}:
            if _STEM.search("/".join(map(str, names)).lower()):
                named = {name: [] for name in names if type(name) is str and _STEM.search(name.lower())}
                for row in group:
                    for name, item in row.copy().items():  # the application may be modifying it
                        named.get(name, below).append(item)
            else:
                below += itertools.chain.from_iterable(map(dict.values, group))
        elif depth > 1 and _is_record(kind):
            named = {name: [] for name in fields_of(kind) if _STEM.search(name.lower())}
            for name in fields_of(kind):
                named.get(name, below).extend([getattr(value, name, None) for value in group])
        else:
            yield "", list({id(value): value for value in group}.values()), depth
        yield from ((name, items, depth - 1) for name, items in named.items())
    if below:
        yield from _suspects(below, depth - 1)
