"""Decides which stored values must not be displayed or recorded, whether or not this process has bound their keys.

Every value of a key is a secret to a process whose class says so. Any other process goes by the map:

- A key becomes secret when a class *declares* it (``declarations.py``), or when its history omits a value as a secret,
  which is the only trace that 0.7.0 leaves.
- It stays secret until its history has a newer record that does not. Only a process that has an ordinary field there
  writes such a record, and only for a value of its own that repeats nothing of the secret. The earlier values stay
  secret, and a process that still declares the key rewrites the record (``upkeep.py``).

Invariant: a value that was written while its key was secret, other than by such a process, is never recorded.
"""

import contextlib
import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from replikv.live_settings import history
from replikv.live_settings.credentials import DEPTH_MAX, Credentials
from replikv.live_settings.declarations import declarations_above, prefixes_of
from replikv.live_settings.history import CREDENTIAL, SECRET, setting_of, with_values
from replikv.live_settings.index import BindingIndex
from replikv.live_settings.objects import same
from replikv.machine.keyspace import Keyspace
from replikv.machine.ranges import KeyRange
from replikv.machine.reserved_keys import DECLARATIONS_PREFIX, HISTORY_PREFIX, LAST_VALID_PREFIX, RESERVED_PREFIX
from replikv.masking import SHORT_CHARACTERS_MAX, texts_of, without_passwords

__all__ = ["Secrecy", "SecrecyScan", "has_password", "secrecy_of", "subject_of"]

GATEWAY_TEXTS: Final = RESERVED_PREFIX + "json/"
"""The prefix under which the etcd gateway may store a second copy of a key's value (see ``etcd/values.py``)."""

_BY_NAME: Final = Credentials("", {}, ())
"""Judges a setting that has a history but no declaration, because only 0.7.0 has bound it."""

type State = dict[str, Any] | None


class Secrecy(NamedTuple):
    """What is known about the secrets and credentials of one key. Its methods can be called in any thread."""

    key: str
    credentials: Sequence[Credentials] = ()
    periods: Sequence[tuple[int, bool]] = ()
    """The revisions from which the key's values are or are not secrets, oldest first. Empty if none ever was."""
    is_own_secret: bool = False
    """Whether a class in this process declares the key to be a secret."""
    is_declared: bool = False
    """Whether any class has done so."""

    def hides(self, revision: float = math.inf) -> bool:
        """Return whether the value that the key had at a revision, by default the latest one, must not be shown."""
        return bool(self.periods) and (self.periods[-1][1] or self.was_secret_at(revision))

    def was_secret_at(self, revision: float) -> bool:
        """Like :meth:`hides`, but false for a value that the history shows, even if the key is secret now."""
        return next((is_secret for since, is_secret in reversed(self.periods) if since <= revision), bool(self.periods))

    def masked(self, value: Any) -> Any:
        """Return a plain value with placeholders for its credentials."""
        if self.credentials and (setting := setting_of(self.key)):
            return with_values(value, partial(self._masked, setting)) if type(value) is dict else value
        return self._masked(subject_of(self.key), value) if self.credentials else value

    def _masked(self, key: str, value: Any) -> Any:
        for each in self.credentials:
            value = each.masked(key, value)
        return value

    def recordable(self, change: dict[str, Any], revision: int, *, is_own: bool) -> dict[str, Any]:
        """Return the record of a change without secrets or credentials. ``is_own`` says that this process made it."""
        record = self.without_secrets(change, revision, self.hides)
        if is_own and not self.is_own_secret and self.hides(revision) and not _repeats(change["old"], change["new"]):
            record["new"] = change["new"]
        return self.without_credentials(record)

    @staticmethod
    def without_secrets(record: dict[str, Any], revision: int, hides: Callable[[int], bool]) -> dict[str, Any]:
        """Return a copy of the record of a change at a revision that omits the values for which ``hides`` is true."""
        sides = {"old": revision - 1, "new": revision}
        return record | {side: _omitted(record[side], SECRET) for side, at in sides.items() if hides(at)}

    def without_credentials(self, record: dict[str, Any]) -> dict[str, Any]:
        """Return a copy of a record that omits each value that is or contains a credential."""
        return record | {
            side: _omitted(state, CREDENTIAL)
            for side in ("old", "new")
            if (state := record[side]) and "value" in state and self._has_credential(state["value"])
        }

    def _has_credential(self, value: Any) -> bool:
        try:
            return any(each.held_by(self.key, value, depth=DEPTH_MAX) for each in self.credentials) or has_password(
                value
            )
        except Exception:  # any client can store any value, and the peer must survive it
            return True


def _omitted(state: State, reason: dict[str, str]) -> State:
    return state and reason | ({"leased": True} if state.get("leased") else {})


def _repeats(old: State, new: State) -> bool:
    """Return False only if the new value has none of the texts of the old one, as it would after an edit."""
    if old is None or new is None:
        return False
    if "value" not in old or "value" not in new or same(old["value"], new["value"]):
        return True
    try:
        before, after = set(texts_of(old["value"])), set(texts_of(new["value"], keys=True))
    except RecursionError:  # a text is deeply nested JSON
        return True
    joined = "\0".join(after)
    return any(text in joined if len(text) > SHORT_CHARACTERS_MAX else text in after for text in before)


def has_password(value: Any) -> bool:
    """Return whether a plain value has a URL with a password."""
    with contextlib.suppress(ValueError):  # repr() rejects an int with thousands of digits
        if "@" not in repr(value):
            return False
    return any(without_passwords(text) != text for text in texts_of(value, keys=True))


def secrecy_of(index: BindingIndex, keyspace: Keyspace, key: str) -> Secrecy:
    """Combine what this process's classes and the map say about a key, or about the setting that it is a copy of."""
    subject = subject_of(key)
    bindings = index.above(subject)
    credentials = [each.credentials for each in bindings]
    if any(each.hides(subject) for each in bindings):
        return Secrecy(key, credentials, [(0, True)], is_own_secret=True, is_declared=True)
    declarations = list(declarations_above(keyspace, subject))
    # A class knows best whether its own field is a credential.
    known = {each.prefix for each in bindings if subject in each.fields}
    declared = {each.prefix: each.credentials for each in declarations if each.fields and each.prefix not in known}
    credentials = [each.credentials for each in bindings if each.prefix not in declared] + [*declared.values()]
    is_declared = any(each.hides(subject) for each in declarations)
    reasons = history.omissions(keyspace, subject, only_with_secrets=not is_declared)
    if not credentials and (setting_of(key) or history.entries_of(keyspace, subject)):
        credentials = [_BY_NAME]
    # What 0.7.0 recorded as a secret may have been a URL with a password, which says nothing about the next value.
    ignored = ("unknown",) if known and not is_declared else ("unknown", "deleted")
    periods = [(revision, reason == "secret") for revision, reason in reasons if reason not in ignored]
    if is_declared or any(is_secret for _, is_secret in periods):
        # The revision of a copy says nothing about that of its value.
        periods = [(0, True), *(periods if subject == key else ())]
    else:
        periods = []
    return Secrecy(key, credentials, periods, is_declared=is_declared)


class SecrecyScan:
    """Like :func:`secrecy_of`, but faster for a run of keys under a prefix that has no settings, as in a listing.

    The keys' values must be older than the scan, which may miss a setting that is declared in the meantime.
    """

    def __init__(self, index: BindingIndex, keyspace: Callable[[], Keyspace]) -> None:
        self._index = index
        self._keyspace = keyspace
        self._ordinary: tuple[str, ...] = ()

    def secrecy(self, key: str) -> Secrecy | None:
        """Return None if nothing in the key's value is masked."""
        if RESERVED_PREFIX in key or self._index.above(key):
            return secrecy_of(self._index, self._keyspace(), key)
        if key.startswith(self._ordinary):
            return None
        keyspace, prefix = self._keyspace(), ""
        for prefix in prefixes_of(key):
            if DECLARATIONS_PREFIX + prefix in keyspace:
                break
            if not any(keyspace.count(KeyRange(prefix=own + prefix)) for own in (DECLARATIONS_PREFIX, HISTORY_PREFIX)):
                self._ordinary = (prefix,)
                return None
        return secrecy_of(self._index, keyspace, key) if prefix else None


def subject_of(key: str) -> str:
    """Return the key whose value an internal key holds a copy of, or else the key itself."""
    if RESERVED_PREFIX not in key:
        return key
    return setting_of(key) or key.replace(GATEWAY_TEXTS, "", 1).removeprefix(LAST_VALID_PREFIX)
