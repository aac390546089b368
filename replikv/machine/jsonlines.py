"""Export and import of the map in JSON Lines format.

The first line is a header. Each subsequent line holds one key, with its value encoded as in ``json_values.py``.
"""

from __future__ import annotations

import codecs
import itertools
import json
import math
from collections.abc import Iterable, Iterator
from typing import Any, Final, NoReturn

from replikv.errors import EncodingError
from replikv.machine.commands import encode_key
from replikv.machine.json_values import from_json, to_json
from replikv.machine.keyspace import Keyspace
from replikv.machine.record import unpack_record
from replikv.machine.values import decode_value, encode_value

__all__ = ["FORMAT", "ExportReader", "count_leased", "export_lines"]

FORMAT: Final = "replikv-export"
VERSION: Final = 1


def count_leased(keyspace: Keyspace) -> int:
    """Return the number of keys that are attached to a lease. :func:`export_lines` omits these keys."""
    attachments = keyspace.attachments
    return sum(map(attachments.count, attachments.leases()))


def export_lines(keyspace: Keyspace, about: dict[str, str]) -> Iterator[str]:
    """Yield the header, and then one line for each key without a lease, in key order. Each line ends with a newline.

    Keys with a lease are omitted, because their purpose is to signal that a process is alive. If they were imported
    into another cluster, they would never be deleted.

    ``about`` is merged into the header. Each key's revisions and version are informational only.
    """
    leased = count_leased(keyspace)
    header = {"format": FORMAT, "format-version": VERSION, "revision": keyspace.revision}
    yield _dumps(header | {"keys": len(keyspace) - leased, "leased-keys-left-out": leased} | about)
    for key, record in keyspace.scan():
        value, created, modified, version, lease = unpack_record(record)
        assert value is not None  # scans skip tombstones
        if not lease:
            line = {"key": key, "value": to_json(decode_value(value))}
            yield _dumps(line | {"create_revision": created, "mod_revision": modified, "version": version})


class ExportReader:
    """A parser for the output of :func:`export_lines`. Error messages include the line number.

    The constructor raises EncodingError if the first line is not a header.
    """

    def __init__(self, lines: Iterable[bytes], *, key_bytes_max: int, value_bytes_max: int) -> None:
        self._lines = self._decoded(iter(lines))
        self._key_bytes_max = key_bytes_max
        self._value_bytes_max = value_bytes_max
        self._line_number = 0
        self.leased = 0
        """The number of leased keys that :meth:`items` skipped. Exports from earlier releases include such keys."""
        header = self._next()
        if header is None or header.get("format") != FORMAT:
            minimal_header = json.dumps({"format": FORMAT, "format-version": VERSION})
            raise self._error(f"missing header; add this as the first line: {minimal_header}")
        if header.get("format-version") != VERSION:
            found = header.get("format-version")
            advice = "; upgrade replikv" if type(found) is int and found > VERSION else '; use "format-version": 1'
            raise self._error(f"unsupported format version {found!r} (expected {VERSION}){advice}")
        self.revision = self._count(header, "revision") or 0
        """The revision of the exported map, or 0 if the header does not specify one."""
        self._keys = self._count(header, "keys")

    def items(self) -> Iterator[tuple[str, bytes]]:
        """Yield each key that has no lease, with its encoded value."""
        seen: set[str] = set()
        while (line := self._next()) is not None:
            if "key" not in line or "value" not in line:
                raise self._error('the object must have both "key" and "value"')
            key = line["key"]
            try:
                encode_key(key, self._key_bytes_max)
                data = encode_value(from_json(line["value"]), self._value_bytes_max)
            except EncodingError as exc:
                raise type(exc)(f"line {self._line_number}: {exc}") from exc
            except RecursionError as exc:
                raise self._error("the value is nested too deeply") from exc
            if key in seen:
                raise self._error(f"the key {key!r} occurs twice")
            seen.add(key)
            if line.get("lease"):
                self.leased += 1
            else:
                yield key, data
        if self._keys is not None and self._keys != len(seen):
            raise self._error(
                f"the input ends after {len(seen)} keys, but the header says {self._keys}, so lines may be missing; if"
                ' you edited the file on purpose, delete "keys" from the header'
            )

    def _next(self) -> dict[str, Any] | None:
        """Parse and return the next non-blank line, or None at the end of the input."""
        for line in self._lines:
            self._line_number += 1
            if line.strip():
                return self._parsed(line)
        return None

    def _decoded(self, lines: Iterator[bytes]) -> Iterator[str]:
        """Decode the lines as UTF-8, unless a byte-order mark or null bytes indicate a different encoding."""
        first = next(lines, b"")
        if first.startswith(b"replikv"):
            raise EncodingError(
                "line 1: this is a backup, not an export; use 'replikv restore' to create a cluster from it"
            )
        encoding = json.detect_encoding(first)
        lines = itertools.chain([first.removeprefix(codecs.BOM_UTF8)], lines)
        try:
            if encoding.startswith("utf-8"):
                for line in lines:
                    yield line.decode()
                return
            text = ""
            # The input was split at newline bytes, which cuts multibyte newlines in two, so split it again as text.
            for part in codecs.iterdecode(lines, encoding):
                *whole, text = (text + part).split("\n")
                yield from whole
            yield text
        except UnicodeDecodeError as exc:
            self._line_number += 1
            raise self._error(
                f"byte {exc.start + 1} is not valid {exc.encoding.upper()}; save the file as UTF-8"
            ) from exc

    def _parsed(self, line: str) -> dict[str, Any]:
        try:
            parsed = json.loads(line, parse_constant=_reject_constant, parse_float=_finite, object_pairs_hook=_distinct)
        except RecursionError as exc:
            raise self._error("the value is nested too deeply") from exc
        except ValueError as exc:
            wrong_line_breaks = line.strip() in {"{", "["} or (
                isinstance(exc, json.JSONDecodeError) and exc.msg == "Extra data"
            )
            hint = "; put each object on its own line, as jq -c does" if wrong_line_breaks else ""
            raise self._error(f"invalid JSON: {exc}{hint}") from exc
        if type(parsed) is not dict:
            raise self._error("each line must be a JSON object")
        return parsed

    def _count(self, header: dict[str, Any], name: str) -> int | None:
        count = header.get(name)
        if count is not None and (type(count) is not int or not 0 <= count < 2**63):
            raise self._error(f'"{name}" must be a number, not {count!r:.100}')
        return count

    def _error(self, what: str) -> EncodingError:
        return EncodingError(f"line {self._line_number}: {what}")


def _dumps(line: dict[str, Any]) -> str:
    return json.dumps(line, ensure_ascii=False, allow_nan=False) + "\n"


def _reject_constant(constant: str) -> NoReturn:
    raise ValueError(f'{constant} is not valid JSON; write {{"$float": ...}}')


def _finite(text: str) -> float:
    number = float(text)
    if math.isinf(number):
        raise ValueError(f"{text[:40]} is too large for a float")
    return number


def _distinct(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        raise ValueError("a key occurs twice in one object")
    return found
