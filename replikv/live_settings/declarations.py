"""The stored declaration of a prefix: which keys the classes bound to it treat as secrets or credentials.

It lets a process mask settings that it has not bound. ``docs/format.md`` has the format.

Invariant: a key is never removed from a declaration's secrets, because no process knows which classes other processes
are running. The setting's history says whether such a key has become ordinary again (see ``secrecy.py``).
"""

import contextlib
import functools
import re
import sys
from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final

from replikv.errors import EncodingError
from replikv.live_settings.binding import Binding
from replikv.live_settings.credentials import Credentials
from replikv.machine.keyspace import Keyspace
from replikv.machine.reserved_keys import DECLARATIONS_PREFIX
from replikv.machine.values import decode_value, encode_value

__all__ = ["Declaration", "declarations_above", "prefixes_of", "updated_declaration"]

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
        self.not_secret = _keys(prefix, stored.get("not_secret"))

    @functools.cached_property
    def credentials(self) -> Credentials:
        """Finds the credentials under the prefix."""
        return Credentials(self.prefix, self.fields, self.not_secret)

    def merged_with(
        self,
        fields: Mapping[str, bool | None],
        secrets: Collection[str],
        not_secret: Collection[str],
        *,
        overrules: bool = False,
    ) -> Declaration:
        """Return a copy that includes another class. Unless that ``overrules`` it, it keeps its credential verdicts."""
        added = {key: verdict for key, verdict in fields.items() if overrules or key not in self.fields}
        merged = Declaration(self.prefix, None)
        merged.fields, merged.secrets = self.fields | added, self.secrets.union(secrets)
        merged.not_secret = self.not_secret.difference(added) | (added.keys() & not_secret)
        return merged

    def encoded(self) -> bytes:
        """Return the value to store."""
        value = {
            "format": FORMAT,
            "fields": {key.removeprefix(self.prefix): verdict for key, verdict in self.fields.items()},
            "secrets": sorted(key.removeprefix(self.prefix) for key in self.secrets),
            "not_secret": sorted(key.removeprefix(self.prefix) for key in self.not_secret),
        }
        return encode_value(value, sys.maxsize)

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
    merged = stored = _decoded(bindings[0].prefix, data)
    for each in bindings:
        merged = merged.merged_with(
            each.credentials.fields, each.secrets, each.credentials.not_secret, overrules=overrules
        )
    is_same = (merged.fields, merged.secrets, merged.not_secret) == (stored.fields, stored.secrets, stored.not_secret)
    return None if is_same else merged.encoded()
