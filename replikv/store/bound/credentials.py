"""Recognizes credentials by their names, and masks them for display.

Unlike a declared secret (see ``secrets.py``), a credential is hidden only from displays and messages. The history
records it, so that a change can be undone, and ``replikv get`` prints it.
"""

from __future__ import annotations

import enum
import json
import re
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

from replikv.store.bound.conversion import structured
from replikv.store.bound.secrets import HIDDEN, without_passwords

__all__ = ["NOT_SECRET", "Credentials", "is_credential"]


class _NotSecret(enum.Enum):
    """A single-member enum, so that the marker survives copying and pickling."""

    NOT_SECRET = enum.auto()

    def __repr__(self) -> str:
        return "replikv.NOT_SECRET"


NOT_SECRET: Final = _NotSecret.NOT_SECRET
"""Marks a live setting that only looks like a credential, as in ``routing_key: Annotated[str, NOT_SECRET]``.

Nothing in the field is masked because of its name. Declared secrets and the passwords in URLs are still masked.
"""

_CREDENTIAL: Final = re.compile(
    r"secret|credential|signature|authoriz|pass(w|phrase|code)|(keys?|tokens?|pass|pwd|salt|dsn|cookie)(?![a-z])"
    # These two count only in the last part of a path, because they often name a whole section of settings.
    r"|(api|auth)(?![a-z])(?!.*(/|(url|uri|host|endpoint|prefix|version)$))"
)

# These are whole phrases, because the same words also occur in SECRET_KEY_BASE and API_KEY_BACKEND. Some services call
# their credentials a cache key, a primary key or a routing key, so those are not listed.
_HARMLESS: Final = re.compile(
    r"(?<![a-z])((sort|partition|shard|foreign|idempotency)[_-]keys?|key[_-](prefix|separator)"
    r"|(key|token|signature)[_-](name|type|algorithm)|cookie[_-](name|domain|path|samesite)"
    r"|api[_-](base|base[_-]path|path|region|title|type)|(?<!basic[_-])auth[_-](backend|method|mode|scheme|type)s?)$"
)

_EMBEDDED: Final = re.compile(r"[@?={]|[A-Za-z0-9]{32}")
"""Signs that a text has a credential inside it: a login, a query, options, JSON or a long token."""

DEPTH_MAX: Final = 100
"""The nesting depth at which a value is masked without being examined."""


def is_credential(path: str) -> bool | None:
    """Return whether a name, or a path of names separated by slashes, suggests a credential.

    Return None for a name such as ``api_base``, which is harmless unless its value has a credential inside it.
    """
    name = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", path[-200:]).lower()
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
        if is_secret is None and isinstance(value, str | bytes | list | set | dict) and not self._is_exempt(key):
            is_secret = is_credential(key.removeprefix(self._prefix))
            if is_secret is None and type(value) is not list:
                is_secret = not isinstance(value, str) or _EMBEDDED.search(value) is not None
        if value is not None and (is_secret or not depth):
            return replace(value)
        if type(value) is list:
            return [self._replaced(key, item, replace, text, depth - 1) for item in value]
        if type(value) is dict:
            return {n: self._replaced(f"{key}/{n}", item, replace, text, depth - 1) for n, item in value.items()}
        if type(value) is not str:
            return value
        if (parsed := structured(value)) is not value:
            changed = self._replaced(key, parsed, replace, text, depth - 1)
            return value if changed == parsed else json.dumps(changed, ensure_ascii=False)
        return text(value)
