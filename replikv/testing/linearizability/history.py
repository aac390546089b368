"""Histories of client operations, with their responses and timestamps, as objects and in JSON Lines format."""

import dataclasses
import json
import math
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final, Literal, TextIO, get_args

from replikv.store.entry import ABSENT

__all__ = ["Operation", "Status", "read_history", "write_history"]

type Status = Literal["ok", "fail", "unknown"]

_STATUSES: Final = frozenset(get_args(Status.__value__))
_ABSENT_MARK: Final = "$absent"
"""``{"$absent": true}`` represents a missing value. MongoDB's extended JSON encodes non-JSON values the same way."""
_ANSWERED: Final = frozenset({"get", "delete", "cas", "increment", "pop", "setdefault", "txn"})
"""Operations whose response depends on the map's state. Omitting their ``result`` is an error, because it would
otherwise be read as null."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Operation:
    """A single operation performed by a client.

    Times are in seconds and may come from any clock, as long as all operations use the same one. Only their order
    matters: an operation precedes another if it returned *before* the other was called. If one returns at the very
    instant that the other is called, they are considered concurrent.

    Values are plain JSON. ``replikv.ABSENT`` represents a missing value, which is distinct from None. For the fields
    that each operation uses, see :func:`~replikv.testing.linearizability.model.register_map`.
    """

    client: str | int
    op: str
    key: str | None = None
    """None for multi-key operations, which list their keys in ``value``."""
    value: Any = None
    called: float
    returned: float | None = None
    """When the response arrived, or None if it has not arrived yet. Used only if the status is "ok"."""
    status: Status = "unknown"
    """"ok" means that the operation took effect and ``result`` is its response. "fail" means that it did not take
    effect and never will. "unknown" means that it may have taken effect, or may still do so."""
    expect: Any = None
    result: Any = None
    rev: int | None = None
    """The revision at which a write took effect, if the client knows it."""

    def __post_init__(self) -> None:
        if self.status not in _STATUSES:
            raise ValueError(f"status must be ok, fail or unknown, not {self.status!r}")
        if self.returned is None and self.status == "ok":
            raise ValueError(f"{self.op} by client {self.client} has status ok but no return time")
        if not math.isfinite(self.called) or not self.called <= (math.inf if self.returned is None else self.returned):
            raise ValueError(
                f"{self.op} by client {self.client} has invalid times: called {self.called}, returned {self.returned}"
            )

    def __str__(self) -> str:
        words = [f"{self.client}: {self.op}"]
        if self.key is not None:
            words.append(repr(self.key))
        if self.op == "cas":
            words.append(f"{_show(self.expect)} => {_show(self.value)}")
        elif self.value is not None or self.op in {"put", "setdefault"}:
            words.append(_show(self.value))
        if self.status != "ok":
            words.append(f"-> {self.status}")
        elif self.result is not None or self.op in _ANSWERED:
            words.append(f"-> {_show(self.result)}")
        if self.rev is not None:
            words.append(f"at revision {self.rev}")
        until = "" if self.returned is None or self.status == "unknown" else f"{self.returned:g}"
        words.append(f"[{self.called:g} .. {until}]")
        return " ".join(words)


def _show(value: Any) -> str:
    return "absent" if value is ABSENT else f"{value!r:.200}"


# -- JSON lines --------------------------------------------------------------------------------------------------------


def read_history(source: str | os.PathLike[str] | Iterable[str]) -> list[Operation]:
    """Read operations from a file path or an iterable of lines, one JSON object per line. Empty lines are skipped.

    Unknown fields are ignored, so a log may carry extra information. Raises ValueError, with the line number, if a line
    is not a valid operation.
    """
    if isinstance(source, str | os.PathLike):
        with Path(source).open(encoding="utf-8") as lines:
            return read_history(lines)
    history = []
    for number, line in enumerate(source, 1):
        if line.strip():
            try:
                history.append(_decode(line))
            except (ValueError, TypeError, RecursionError) as exc:
                raise ValueError(f"line {number} is not a valid operation: {exc}") from exc
    return history


def write_history(history: Iterable[Operation], target: str | os.PathLike[str] | TextIO) -> None:
    """Write operations as JSON lines that :func:`read_history` can read.

    ``target`` is an open file or a path. An existing file at that path is overwritten.

    Raises ValueError or TypeError if a value cannot be represented in JSON.
    """
    if isinstance(target, str | os.PathLike):
        with Path(target).open("w", encoding="utf-8") as file:
            write_history(history, file)
        return
    for operation in history:
        target.write(_encode(operation) + "\n")


def _encode(operation: Operation) -> str:
    marks = 0

    def mark(value: object) -> object:
        nonlocal marks
        if value is not ABSENT:
            raise TypeError(
                f"{operation.op} by client {operation.client} has a non-JSON value of type {type(value).__qualname__}"
            )
        marks += 1
        return {_ABSENT_MARK: True}

    record = {"client": operation.client, "op": operation.op, "key": operation.key, "value": operation.value}
    record |= {"call": operation.called, "return": operation.returned, "status": operation.status}
    record |= {"expect": operation.expect, "result": operation.result, "rev": operation.rev}
    line = json.dumps(record, default=mark, allow_nan=False)
    if line.count(f'"{_ABSENT_MARK}": ') != marks:
        raise ValueError(f"a value with the key {_ABSENT_MARK!r} would be read back as ABSENT; use a different key")
    return line


def _decode(line: str) -> Operation:
    record = json.loads(line, object_hook=lambda found: ABSENT if found == {_ABSENT_MARK: True} else found)
    if not isinstance(record, dict):
        raise TypeError("not a JSON object")
    missing = {"client", "op", "call", "status"} - record.keys()
    if missing:
        raise ValueError(f"missing {', '.join(sorted(missing))}")
    if record["status"] == "ok" and record["op"] in _ANSWERED and "result" not in record:
        raise ValueError(f"a successful {record['op']} must have a result")
    for name, kinds in _FIELDS.items():
        if isinstance(record.get(name), bool) or not isinstance(record.get(name), kinds):
            raise TypeError(f"invalid {name}: {record.get(name)!r:.100}")
    return Operation(
        client=record["client"],
        op=record["op"],
        key=record.get("key"),
        value=record.get("value"),
        called=record["call"],
        returned=record.get("return"),
        status=record["status"],
        expect=record.get("expect"),
        result=record.get("result"),
        rev=record.get("rev"),
    )


_FIELDS: Final[dict[str, Any]] = {
    "client": str | int,
    "op": str,
    "key": str | None,
    "call": int | float,
    "return": int | float | None,
    "status": str,
    "rev": int | None,
}
