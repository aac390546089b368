"""Keeps an export's secrets hidden, although the cluster that it goes to may not know that they are secrets."""

from collections.abc import Mapping
from typing import Any, Final

from replikv.control.client import ControlClient
from replikv.errors import ReplikvError
from replikv.live_settings.declarations import FORMAT, Declaration, prefixes_of
from replikv.live_settings.index import BindingIndex
from replikv.live_settings.secrecy import Secrecy, SecrecyScan, has_password
from replikv.machine.keyspace import Keyspace
from replikv.machine.reserved_keys import DECLARATIONS_PREFIX, HISTORY_PREFIX, RESERVED_PREFIX
from replikv.machine.values import decode_value

__all__ = ["declare_secrets", "exported_secrecy"]

CONFLICTS_MAX: Final = 10


def exported_secrecy(items: Mapping[str, bytes], prefix: str) -> dict[str, Secrecy]:
    """Return what the file's own declarations and history say about its keys, which have been given ``prefix``."""
    own, keyspace = (prefix + DECLARATIONS_PREFIX, prefix + HISTORY_PREFIX), Keyspace()
    if not (known := [(key.removeprefix(prefix), data, 0) for key, data in items.items() if key.startswith(own)]):
        return {}
    keyspace.commit(known)
    scan = SecrecyScan(BindingIndex(), lambda: keyspace)
    return {key: secrecy for key in items if (secrecy := scan.secrecy(key.removeprefix(prefix))) is not None}


def declare_secrets(peer: ControlClient, items: Mapping[str, bytes], exported: Mapping[str, Secrecy]) -> None:
    """Add the secrets among the items to the cluster's declarations, unless the items include theirs."""
    names: dict[str, set[str]] = {}
    for key, secrecy in exported.items():
        if key not in items or RESERVED_PREFIX in key or not secrecy.hides():
            continue
        # 0.7.0 records a URL with a password as if it were a secret.
        is_secret = secrecy.is_declared or not has_password(decode_value(items[key]))
        prefixes = [each for each in prefixes_of(key) if each != key]
        if is_secret and not any(Declaration(one, items.get(DECLARATIONS_PREFIX + one)).hides(key) for one in prefixes):
            for parent in ([each for each in prefixes if each.endswith("/")] or prefixes)[-1:]:
                names.setdefault(parent, set()).add(key.removeprefix(parent))
    for parent, secrets in names.items():
        _declare(peer, DECLARATIONS_PREFIX + parent, secrets)


def _declare(peer: ControlClient, key: str, secrets: set[str]) -> None:
    for _ in range(CONFLICTS_MAX):
        entry = peer.call("get", key=key) or {"value": None, "mod_revision": 0}
        stored: dict[str, Any] = entry["value"] if type(entry["value"]) is dict else {"format": FORMAT}
        old = [name for name in stored["secrets"] if type(name) is str] if type(stored.get("secrets")) is list else []
        if secrets.issubset(old):
            return
        value = stored | {"secrets": sorted(secrets.union(old))}
        if peer.call("put", key=key, value=value, if_revision=entry["mod_revision"]) is not None:
            return
    raise ReplikvError(f"another client keeps changing {key}, so nothing was imported; try again")
