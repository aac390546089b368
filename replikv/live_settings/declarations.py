"""The stored declaration of a prefix: which keys the classes bound to it treat as secrets or credentials.

It lets a process mask settings that it has not bound. ``docs/format.md`` has the format.

Invariant: a key is never removed from a declaration's secrets, because no process knows which classes other processes
are running. The setting's history says whether such a key has become ordinary again (see ``secrecy.py``).
"""

import contextlib
import functools
import re
import sys
from collections.abc import Iterator
from typing import Any, Final

from replikv.errors import EncodingError
from replikv.live_settings.binding import Binding
from replikv.live_settings.credentials import Credentials
from replikv.machine.keyspace import Keyspace
from replikv.machine.reserved_keys import DECLARATIONS_PREFIX
from replikv.machine.values import decode_value, encode_value

__all__ = ["FORMAT", "Declaration", "declarations_above", "prefixes_of", "updated_declaration"]

FORMAT: Final = 1

_SEPARATOR: Final = re.compile(r"[\W_]")
"""The last character of a prefix that can be bound."""


class Declaration:
    """A prefix's declaration. Anyone can write to its key, so parts that are not valid are ignored."""

    def __init__(self, prefix: str, data: bytes | None) -> None:
        stored: dict[Any, Any] = {}
        with contextlib.suppress(EncodingError):
            if data is not None and type(value := decode_value(data)) is dict:
                stored = value
        fields = found if type(found := stored.get("fields")) is dict else {}
        self.prefix = prefix
        self.secrets = _keys(prefix, stored.get("secrets"))
        self.fields: dict[str, bool | None] = {
            prefix + name: one for name, one in fields.items() if type(name) is str and one in (True, False, None)
        }
        self.credentials = Credentials(prefix, self.fields, _keys(prefix, stored.get("not_secret")))

    def hides(self, key: str) -> bool:
        """Return whether :meth:`Binding.hides` is true of this key for any class that has been bound to the prefix."""
        if key in self.secrets or key in self.fields:
            return key in self.secrets
        return any(key.startswith(f"{secret}/") for secret in self.secrets)


_decoded: Final = functools.lru_cache(256)(Declaration)


def _keys(prefix: str, names: object) -> set[str]:
    return {prefix + name for name in names if type(name) is str} if type(names) is list else set()


def prefixes_of(key: str) -> Iterator[str]:
    """Yield each prefix of a key that a class could be bound to, shortest first."""
    return (key[: separator.end()] for separator in _SEPARATOR.finditer(key))


def declarations_above(keyspace: Keyspace, key: str) -> Iterator[Declaration]:
    """Yield the declarations of the prefixes that a key starts with, shortest prefix first."""
    for prefix in prefixes_of(key):
        if (data := keyspace.get_value(DECLARATIONS_PREFIX + prefix)) is not None:
            yield _decoded(prefix, data)


def updated_declaration(data: bytes | None, bindings: list[Binding], *, overrules: bool) -> bytes | None:
    """Return an encoded declaration with the fields of one prefix's bindings added, or None if it has them already.

    Two classes may disagree on whether a field is a credential. Unless these bindings ``overrule`` the declaration, its
    verdicts stay, so that two processes do not keep undoing each other's writes.
    """
    prefix = bindings[0].prefix
    stored = _decoded(prefix, data)
    old = (stored.secrets, stored.fields, set(stored.credentials.not_secret))
    secrets, fields, not_secret = set(old[0]), dict(old[1]), set(old[2])
    for binding in bindings:
        secrets.update(binding.secrets)
        for key, verdict in binding.credentials.fields.items():
            if overrules or key not in fields:
                fields[key] = verdict
                (not_secret.add if key in binding.credentials.not_secret else not_secret.discard)(key)
    if (secrets, fields, not_secret) == old:
        return None
    value = {
        "format": FORMAT,
        "fields": {key.removeprefix(prefix): verdict for key, verdict in fields.items()},
        "secrets": sorted(key.removeprefix(prefix) for key in secrets),
        "not_secret": sorted(key.removeprefix(prefix) for key in not_secret),
    }
    return encode_value(value, sys.maxsize)
