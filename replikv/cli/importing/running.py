"""Imports into a running cluster, through the control socket of one of its peers."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterator
from typing import Any, Final

from replikv.control.client import ControlClient
from replikv.control.protocol import LINE_BYTES_MAX
from replikv.errors import ConfigurationError, EncodingError, ValueTooLargeError
from replikv.machine.commands import ITEM, UPDATE
from replikv.machine.json_values import from_json, to_json
from replikv.machine.values import decode_value

__all__ = ["Difference", "compare", "fit_to_settings", "write"]

_REQUEST_BYTES: Final = 1024
"""What a request has beside the keys and values."""


@dataclasses.dataclass
class Difference:
    """What an import changes in the map."""

    new: list[str] = dataclasses.field(default_factory=list)
    changed: dict[str, Any] = dataclasses.field(default_factory=dict)
    """Key -> the present value."""
    same: set[str] = dataclasses.field(default_factory=set)


def fit_to_settings(peer: ControlClient, items: dict[str, bytes]) -> tuple[dict[str, bytes], set[str]]:
    """The items with the keys of bound fields in place of the names of their variables; and the keys of secrets.

    Raises EncodingError if the class of bound settings refuses a value.
    """
    try:
        bindings = peer.call("bindings")
    except ConfigurationError:  # a peer of a release without this call
        bindings = []
    fields = {key for each in bindings for key in each["keys"]}
    spellings = {name: key for each in bindings for name, key in each["spellings"].items()}
    prefixes = tuple(each["prefix"] for each in bindings)
    fitted: dict[str, bytes] = {}
    for name, value in items.items():
        key = spellings.get(name.lower(), name) if name.startswith(prefixes) and name not in fields else name
        if key in fitted:
            raise EncodingError(f"{key} is there twice, in different spellings")
        fitted[key] = value
    if bound := {key: to_json(decode_value(value)) for key, value in fitted.items() if key.startswith(prefixes)}:
        peer.call("check", values=bound)
    return fitted, {key for each in bindings for key in each["secrets"]}


def compare(peer: ControlClient, items: dict[str, bytes]) -> Difference:
    """Compare the items with the newest state of the map. A key with a lease differs: an import takes the lease off."""
    found = Difference()
    if not items:
        return found
    for page in peer.items("list", start=min(items), stop=max(items) + "\0"):
        for entry in page:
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
    """Equality that tells 1, 1.0 and True apart."""
    if type(left) is not type(right):
        return False
    if type(left) is list:
        return len(left) == len(right) and all(map(_identical, left, right))
    if type(left) is dict:
        return left.keys() == right.keys() and all(_identical(value, right[key]) for key, value in left.items())
    return bool(left == right) or repr(left) == repr(right) == "nan"


def write(peer: ControlClient, items: dict[str, bytes], limits: dict[str, int]) -> Iterator[int]:
    """Put the items, and yield how many are written after each batch.

    A batch is atomic, and as large as the limits allow. All batches are formed before the first is written, so an item
    that does not fit raises ValueTooLargeError before anything is changed.
    """
    written = 0
    for batch in list(_batches(items, limits)):
        peer.call("update", values={key: to_json(decode_value(items[key])) for key in batch})
        written += len(batch)
        yield written


def _batches(items: dict[str, bytes], limits: dict[str, int]) -> Iterator[list[str]]:
    """The keys of each batch."""
    batch: list[str] = []
    command = request = 0
    for key, value in items.items():
        in_command = ITEM.size + len(key.encode()) + len(value)
        in_request = len(json.dumps({key: to_json(decode_value(value))}, ensure_ascii=False).encode())
        if in_request + _REQUEST_BYTES > LINE_BYTES_MAX:
            raise ValueTooLargeError(
                f"the key {key!r:.100}: its value takes {in_request} bytes of JSON, and a request at most"
                f" {LINE_BYTES_MAX}: put it from a program"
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
