"""Warnings about changes that are easy to overlook when a file is imported into a running cluster."""

from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final

from replikv.cli.importing.bound_fields import BoundFields, parents_of
from replikv.cli.importing.listing import entries_of
from replikv.cli.importing.running import Difference
from replikv.control.client import ControlClient
from replikv.introspection.conversion import structured
from replikv.machine.json_values import from_json

__all__ = ["changed_lifetimes", "ended_overrides", "examples", "overridden_entries"]

EXAMPLES_MAX: Final = 5


def ended_overrides(
    peer: ControlClient, fields: BoundFields, difference: Difference, *, is_export: bool
) -> Iterator[str]:
    """Yield a warning for each temporary value that the file replaces.

    An export may have thousands of other leased keys, which :func:`changed_lifetimes` summarizes.
    """
    remedy = "if you still need it, set it again with 'replikv put --ttl'"
    for key in difference.changed:
        if key in difference.leased and (key in fields.keys or not is_export):
            yield f"the file's value ends the temporary override of {key}; {remedy}"
    new = [key for key in difference.new if key in fields.keys]
    for entry in entries_of(peer, fields.nested.intersection(parent for key in new for parent in parents_of(key))):
        above = f"{entry['key']}/"
        for key in new if entry["lease"] else ():
            if key.startswith(above) and _may_set(from_json(entry["value"]), key.removeprefix(above)):
                yield f"the file's value for {key} takes precedence over the temporary override of {entry['key']}"


def _may_set(value: Any, path: str) -> bool:
    """Return whether a nested object's stored value decides one of its fields. A masked value is assumed to."""
    for name in path.split("/"):
        if not isinstance(value := structured(value), dict):
            return True
        if name not in value:
            return False
        value = value[name]
    return True


def changed_lifetimes(difference: Difference, ttls_ms: Mapping[str, int], settings: Collection[str]) -> Iterator[str]:
    """Yield warnings about the existing keys that start expiring, and those that stop but are not settings."""
    if keys := difference.leased.intersection(difference.changed).difference(ttls_ms, settings):
        yield f"these keys lose their TTL or lease, because they are permanent in the file: {examples(keys)}"
    if keys := (difference.changed.keys() & ttls_ms.keys()) - difference.leased:
        yield f"these permanent keys will expire, because they have a TTL in the file: {examples(keys)}"


def overridden_entries(
    peer: ControlClient, fields: BoundFields, difference: Difference, items: Mapping[str, bytes], *, is_flattened: bool
) -> Iterator[str]:
    """Yield a warning for each field's own key that takes precedence over a union's new value.

    In a flattened file, the user does not choose the keys, so those that are merely added to the value count too.
    """
    for key, value in fields.whole_unions(items):
        for own in sorted(each for each in fields.keys if each.startswith(f"{key}/")):
            if own in (difference.deleted or ()) or not peer.call("get", key=own):
                continue
            if own.removeprefix(f"{key}/") in value:
                yield f"{own} overrides that field in {key}; delete it to use the file's value"
            elif is_flattened and own not in items:
                yield f"{own} is still set, and may select another type for {key}; delete it unless you need it"


def examples(keys: Collection[str]) -> str:
    """Return the first few keys as text, and how many more there are."""
    more = f" and {len(keys) - EXAMPLES_MAX} more" if len(keys) > EXAMPLES_MAX else ""
    return ", ".join(sorted(keys)[:EXAMPLES_MAX]) + more
