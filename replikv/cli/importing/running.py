"""Importing into a running cluster through a peer's control socket."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import json
import sys
from collections.abc import Callable, Iterator
from typing import Any, Final

from replikv.control.client import ControlClient
from replikv.control.protocol import LINE_BYTES_MAX
from replikv.errors import ConfigurationError, EncodingError, ReplikvError, ValueTooLargeError
from replikv.machine.commands import ITEM, UPDATE
from replikv.machine.json_values import from_json, to_json
from replikv.machine.reserved_keys import HISTORY_PREFIX, RESERVED_PREFIX
from replikv.machine.values import decode_value, encode_value
from replikv.store.bound.credentials import Credentials

__all__ = ["Difference", "compare", "fit_to_settings", "masked", "write"]

_REQUEST_BYTES: Final = 1024
"""The space reserved in a request for everything other than keys and values."""


@dataclasses.dataclass
class Difference:
    """The changes that an import would make to the map."""

    new: list[str] = dataclasses.field(default_factory=list)
    changed: dict[str, Any] = dataclasses.field(default_factory=dict)
    """Maps each changed key to its current value."""
    same: set[str] = dataclasses.field(default_factory=set)


def fit_to_settings(
    peer: ControlClient, items: dict[str, bytes], literals: Callable[[], dict[str, Any]]
) -> tuple[dict[str, bytes], list[dict[str, Any]]]:
    """Match the imported items to the settings objects that the application has passed to ``Cluster.bind``.

    A key spelled like an environment variable, such as ``app/MAX_RETRIES``, is renamed to the key of the corresponding
    field, ``app/max_retries``. A field that takes text gets it as written, from ``literals``. Return the resulting
    items and the peer's description of its bindings.

    The history of settings in an export is left out. It is that of another cluster, and an undo must restore the value
    that this one had.

    Raise EncodingError if a settings class rejects a value.
    """
    try:
        bindings = peer.call("bindings")
    except ConfigurationError:  # the peer runs an earlier release that lacks this call
        bindings = []
    fields = {key for each in bindings for key in each["keys"]}
    spellings = {name: key for each in bindings for name, key in each["spellings"].items()}
    prefixes = tuple(each["prefix"] for each in bindings)
    fitted: dict[str, bytes] = {}
    names: dict[str, str] = {}
    for name, value in items.items():
        if name.startswith(HISTORY_PREFIX):
            continue
        key = spellings.get(name.lower(), name) if name.startswith(prefixes) and name not in fields else name
        if key in fitted:
            raise EncodingError(f"{key} occurs twice, with different spellings")
        fitted[key], names[key] = value, name
    if bound := {key: to_json(decode_value(value)) for key, value in fitted.items() if key.startswith(prefixes)}:
        written = literals()
        texts = {key: to_json(written[names[key]]) for key in bound if names[key] in written}
        if texts := {key: text for key, text in texts.items() if text != bound[key]}:
            with contextlib.suppress(ConfigurationError):  # as above
                bound |= peer.call("as_written", values={key: bound[key] for key in texts}, literals=texts)
                fitted |= {key: encode_value(from_json(bound[key]), sys.maxsize) for key in texts}
        peer.call("check", values=bound)
    return fitted, bindings


def masked(bindings: list[dict[str, Any]], key: str, value: Any) -> Any:
    """Return a key's value with placeholders for the credentials of the bound settings."""
    for each in bindings:
        if key.startswith(each["prefix"]):
            credentials = Credentials(each["prefix"], each.get("credentials", {}), each.get("not_secret", ()))
            value = credentials.masked(key, value)
    return value


def compare(peer: ControlClient, items: dict[str, bytes]) -> Difference:
    """Compare the items with the latest state of the map.

    A leased key always counts as changed, because importing it detaches the lease.
    """
    found = Difference()
    # A range includes internal keys only if it starts among them.
    for _, group in itertools.groupby(sorted(items), lambda key: key.startswith(RESERVED_PREFIX)):
        keys = list(group)
        for entry in itertools.chain.from_iterable(peer.items("list", start=keys[0], stop=keys[-1] + "\0")):
            key = entry["key"]
            if key not in items:
                continue
            value = from_json(entry["value"])
            if not entry["lease"] and _identical(value, decode_value(items[key])):
                found.same.add(key)
            else:
                found.changed[key] = value
    found.new = [key for key in items if key not in found.same and key not in found.changed]
    return found


def _identical(left: Any, right: Any) -> bool:
    """Return whether two values are equal, treating 1, 1.0 and True as different."""
    if type(left) is not type(right):
        return False
    if type(left) is list:
        return len(left) == len(right) and all(map(_identical, left, right))
    if type(left) is dict:
        return left.keys() == right.keys() and all(_identical(value, right[key]) for key, value in left.items())
    return bool(left == right) or repr(left) == repr(right) == "nan"


def write(peer: ControlClient, items: dict[str, bytes], limits: dict[str, int]) -> None:
    """Write the items in batches. If writing is interrupted, the error reports how many keys were written.

    Each batch is atomic and as large as the limits allow. All batches are built before the first one is written, so an
    oversized item raises ReplikvError before anything changes.
    """
    written = 0
    try:
        for batch in list(_batches(items, limits)):
            peer.call("update", values={key: to_json(decode_value(items[key])) for key in batch})
            written += len(batch)
    except (ReplikvError, KeyboardInterrupt) as exc:
        reason = "interrupted" if isinstance(exc, KeyboardInterrupt) else exc
        raise ReplikvError(
            f"{reason}; at least {written} of {len(items)} keys were written: import the file again to write the rest"
        ) from exc


def _batches(items: dict[str, bytes], limits: dict[str, int]) -> Iterator[list[str]]:
    """Split the keys into batches that fit within the limits."""
    batch: list[str] = []
    command = request = 0
    for key, value in items.items():
        in_command = ITEM.size + len(key.encode()) + len(value)
        in_request = len(json.dumps({key: to_json(decode_value(value))}, ensure_ascii=False).encode())
        if in_request + _REQUEST_BYTES > LINE_BYTES_MAX:
            raise ValueTooLargeError(
                f"the key {key!r:.100}: its value is {in_request} bytes as JSON, but a request is limited to"
                f" {LINE_BYTES_MAX} bytes; store it through the Python API instead"
            )
        if batch and (
            len(batch) == limits["operations_per_command_max"]
            or UPDATE.size + command + in_command > limits["command_bytes_max"]
            or _REQUEST_BYTES + request + in_request > LINE_BYTES_MAX
        ):
            yield batch
            batch, command, request = [], 0, 0
        batch.append(key)
        command += in_command
        request += in_request
    if batch:
        yield batch
