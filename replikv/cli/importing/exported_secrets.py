"""Keeps an export's secrets hidden, although the cluster that it goes to may not know that they are secrets."""

import sys
from collections.abc import Mapping

from replikv.cli.importing.listing import entries_of
from replikv.control.client import ControlClient
from replikv.live_settings.declarations import Declaration, prefixes_of
from replikv.live_settings.index import BindingIndex
from replikv.live_settings.secrecy import Secrecy, SecrecyScan, has_password
from replikv.machine.json_values import from_json
from replikv.machine.keyspace import Keyspace
from replikv.machine.reserved_keys import DECLARATIONS_PREFIX, HISTORY_PREFIX, RESERVED_PREFIX
from replikv.machine.values import decode_value, encode_value

__all__ = ["exported_secrecy", "with_merged_declarations"]


def exported_secrecy(items: Mapping[str, bytes]) -> dict[str, Secrecy]:
    """Return what the file's own declarations and history say about its keys."""
    known = [(key, data, 0) for key, data in items.items() if key.startswith((DECLARATIONS_PREFIX, HISTORY_PREFIX))]
    if not known:
        return {}
    keyspace = Keyspace()
    keyspace.commit(known)
    scan = SecrecyScan(BindingIndex(), lambda: keyspace)
    return {key: secrecy for key in items if (secrecy := scan.secrecy(key)) is not None}


def with_merged_declarations(
    peer: ControlClient, items: dict[str, bytes], exported: Mapping[str, Secrecy]
) -> dict[str, bytes]:
    """Return the items with declarations that add the file's secrets to those that the cluster has.

    An import leaves out the history, which is the only sign of a secret in an export from 0.7.0.
    """
    declarations = {
        key: Declaration(key.removeprefix(DECLARATIONS_PREFIX), data)
        for key, data in items.items()
        if key.startswith(DECLARATIONS_PREFIX)
    }
    for key, secrecy in exported.items():
        is_undeclared = key in items and RESERVED_PREFIX not in key and secrecy.hides() and not secrecy.is_declared
        # 0.7.0 records a URL with a password as if it were a secret.
        if is_undeclared and not has_password(decode_value(items[key])) and (prefix := next(prefixes_of(key), "")):
            declarations.setdefault(DECLARATIONS_PREFIX + prefix, Declaration(prefix, None)).secrets.add(key)
    stored = {entry["key"]: entry["value"] for entry in entries_of(peer, declarations)}
    merged = {}
    for key, declaration in declarations.items():
        own = Declaration(declaration.prefix, encode_value(from_json(stored.get(key)), sys.maxsize))
        merged[key] = own.merged_with(declaration.fields, declaration.secrets, declaration.not_secret).encoded()
    return items | merged
