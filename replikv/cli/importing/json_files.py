"""Readers for JSON: an object, an array of key-value pairs, or the output of ``etcdctl`` or ``consul``."""

import base64
import json
import math
import re
from collections.abc import Iterable, Iterator
from typing import Any, Final, NoReturn, override

from replikv.cli.importing.document import Document, DocumentEntry, StaysWhole, at_line, flattened, unparsable
from replikv.cli.importing.text import undecodable
from replikv.errors import EncodingError

__all__ = ["read_etcd", "read_json"]

_TOKEN: Final = re.compile(r'"[^"\\]*+(?:\\.[^"\\]*+)*+"|[][{},:]|[^][{},:"\s]++', re.DOTALL)

_INT_DIGITS_MAX: Final = 4000
"""The maximum number of digits in an integer. Python parses at most 4,300 by default."""

Path = tuple[str | int, ...]
"""The sequence of names and indices that locates a value in a JSON document."""


def read_json(content: bytes, *, stays_whole: StaysWhole, kind: str | None = None) -> Document:
    """Read a JSON object, or an array of objects that each have a "key" and a "value".

    If ``kind`` is None, the output of ``etcdctl`` and ``consul`` is detected from the contents.
    """
    try:
        text: str = json.loads(content, cls=_TextDecoder)
    except UnicodeDecodeError as exc:
        raise undecodable(exc) from None
    data = _parse(text)
    if kind == "etcd" or (kind is None and _is_etcd(data)):
        return read_etcd(text, data, explicit=kind is not None)
    consul = _consul_entries(data) if kind in ("consul", None) else None
    if kind == "consul" or (consul is not None and _is_consul(consul)):
        return _read_consul(text, consul)
    if consul and _may_be_consul(consul):
        raise EncodingError(
            "every value is valid Base64, as in a file for Consul; add --format consul to decode the values, or"
            " --format json to store them as they are"
        )
    if type(data) not in (dict, list):
        raise EncodingError("line 1: expected an object, such as {" + '"name": "value"}')

    def entries(tree: Any) -> Iterable[DocumentEntry]:
        return flattened(tree, stays_whole=stays_whole) if type(tree) is dict else list(_pairs(text, tree))

    return Document(
        entries(data),
        lambda path: _line_of(text, path),
        literals=lambda: entries(json.loads(text, parse_float=str)),
        has_mapping=type(data) is dict,
    )


# -- etcd and Consul ---------------------------------------------------------------------------------------------------


def _is_etcd(data: Any) -> bool:
    header = data.get("header") if type(data) is dict else None
    return type(header) is dict and "cluster_id" in header


def _is_consul(found: list[dict[str, Any]]) -> bool:
    return not found or any("flags" in each for each in found)


def _may_be_consul(found: list[dict[str, Any]]) -> bool:
    """Return whether a list of pairs could also be a handwritten file for Consul, which needs no flags."""
    values = [each.get("value") for each in found]
    try:
        return any([*map(_decoded, values)])
    except TypeError, ValueError:
        return False


def _consul_entries(data: Any) -> list[dict[str, Any]] | None:
    """Return the elements with their names in lower case, or None if this is not a list that Consul would import."""
    if type(data) is not list or not _objects(data):
        return None
    found = [{name.lower(): value for name, value in each.items()} for each in data]
    is_valid = all("key" in each and ("value" in each or each.keys() <= {"key", "flags"}) for each in found)
    return found if is_valid else None


def _objects(data: list[Any]) -> bool:
    return all(type(each) is dict for each in data)


def read_etcd(text: str, data: Any, *, explicit: bool) -> Document:
    """Read the output of ``etcdctl get --prefix "" -w json``.

    A file in which all values are empty is accepted only if ``explicit`` is true.
    """
    if not _is_etcd(data):
        raise EncodingError('this is not the output of "etcdctl get -w json": it has no header with a cluster_id')
    found, revision = data.get("kvs", []), data["header"].get("revision")  # "kvs" is omitted if there are no keys
    if type(found) is not list or not _objects(found) or type(revision) is not int:
        raise EncodingError(
            'line 1: "kvs" or "revision" has the wrong type; the file was modified after etcdctl wrote it'
        )
    if found and not explicit and not any("value" in each for each in found):
        raise EncodingError(
            "no key has a value; export again without --keys-only, or add --format etcd if all values really are empty"
        )
    kept = [(index, each) for index, each in enumerate(found) if not each.get("lease")]
    entries = [
        DocumentEntry(
            _key(text, each.get("key"), ("kvs", index)), _value(text, each.get("value"), ("kvs", index)), index
        )
        for index, each in kept
    ]
    document = Document(entries, lambda index: _line_of(text, ("kvs", index)))
    document.revision = revision
    document.leased = len(found) - len(kept)
    if data.get("more"):
        document.is_partial = True
        document.notes.append(
            f"the file has only {len(found)} of {data.get('count')} keys because it was written with --limit"
        )
    return document


def _read_consul(text: str, found: list[dict[str, Any]] | None) -> Document:
    """Read a file for ``consul kv import``, or Consul's response to ``GET /v1/kv/?recurse``.

    Consul's web UI creates an empty key for each folder, whose name ends with a slash. Those are left out.
    """
    if found is None:
        raise EncodingError('this is not in the format of "consul kv export": each element must have "key" and "value"')
    read = [
        DocumentEntry(_text(text, each["key"], (index,)), _value(text, each.get("value"), (index,)), index)
        for index, each in enumerate(found)
    ]
    entries = [entry for entry in read if entry.value or not entry.key.endswith("/")]
    document = Document(entries, lambda index: _line_of(text, (index,)))
    if flags := sum(bool(each.get("flags")) for each in found):
        document.notes.append(f"the flags of {flags} {'key' if flags == 1 else 'keys'} were left out")
    if folders := len(read) - len(entries):
        document.notes.append(f"{folders} folder {'key was' if folders == 1 else 'keys were'} left out")
    return document


def _pairs(text: str, data: list[Any]) -> Iterator[DocumentEntry]:
    for index, each in enumerate(data):
        if type(each) is not dict or each.keys() != {"key", "value"}:
            line = _line_of(text, (index,))
            raise EncodingError(at_line(line, 'each array element must have the form {"key": "a", "value": 1}'))
        yield DocumentEntry(_text(text, each["key"], (index,)), each["value"], (index,))


def _text(text: str, key: Any, path: Path) -> str:
    if type(key) is not str:
        raise EncodingError(at_line(_line_of(text, path), "a key must be a string"))
    return key


def _key(text: str, encoded: Any, path: Path) -> str:
    key = _value(text, encoded, path)
    if type(key) is not str:
        raise EncodingError(
            at_line(_line_of(text, path), f"the key {key!r:.100} is not valid UTF-8; keys must be text")
        )
    return key


def _decoded(encoded: Any) -> bytes:
    """Decode Base64 as etcd and Consul do, which ignore line breaks. An empty value may be null."""
    return b"" if encoded is None else base64.b64decode(encoded, validate=True, ignorechars=b"\r\n")


def _value(text: str, encoded: Any, path: Path) -> str | bytes:
    """Decode a base64 value, returning text if it is valid UTF-8, as the etcd gateway does."""
    try:
        data = _decoded(encoded)
    except (TypeError, ValueError) as exc:
        raise EncodingError(
            at_line(_line_of(text, path), "invalid base64; if you edited the file, encode your changes")
        ) from exc
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data


# -- parsing -----------------------------------------------------------------------------------------------------------


class _TextDecoder(json.JSONDecoder):
    """Makes ``json.loads`` return the text that it decoded from bytes, which is needed to report line numbers."""

    @override
    def decode(self, s: str, *_: object, **__: object) -> str:
        return s


class _LiteralError(ValueError):
    """Raised for a number that cannot be stored."""

    def __init__(self, literal: str, reason: str) -> None:
        super().__init__(reason)
        self.literal = literal


class _DuplicateNameError(ValueError):
    """Raised when a JSON object contains a duplicate name."""


def _parse(text: str) -> Any:
    """Parse JSON text. Raise EncodingError, with the line number, if it is invalid."""
    try:
        return json.loads(
            text, parse_constant=_refuse, parse_float=_finite, parse_int=_readable, object_pairs_hook=_distinct
        )
    except json.JSONDecodeError as exc:
        raise unparsable("JSON", text, exc.lineno, _reason(text, exc)) from exc
    except _LiteralError as exc:
        offset = next(found.start() for found in _TOKEN.finditer(text) if found[0] == exc.literal)
        raise EncodingError(f"line {_line_at(text, offset)}: {exc}") from exc
    except _DuplicateNameError as exc:
        seen: set[Path] = set()
        for path, offset in _locations(text):
            if path in seen:
                raise EncodingError(f"line {_line_at(text, offset)}: the name {path[-1]!r:.100} occurs twice") from exc
            seen.add(path)
        raise
    except RecursionError as exc:
        raise EncodingError("the data is nested too deeply") from exc


def _reason(text: str, exc: json.JSONDecodeError) -> str:
    """Explain why the text is not valid JSON, with specific messages for the most common mistakes."""
    if re.compile(r"#|//|/\*").match(text, exc.pos):
        return "comments are not allowed"
    if re.compile(r",\s*[]}]").match(text, exc.pos):
        return "trailing comma before the closing bracket"
    return f"{exc.msg}, at character {exc.colno}"


def _refuse(constant: str) -> NoReturn:
    raise _LiteralError(constant, f"JSON does not support {constant}; use null or a string")


def _finite(literal: str) -> float:
    number = float(literal)
    if math.isinf(number):
        raise _LiteralError(literal, f"{literal:.40} is too large for a float; write it as a string")
    return number


def _readable(literal: str) -> int:
    if len(literal) > _INT_DIGITS_MAX:
        raise _LiteralError(literal, f"a number has more than {_INT_DIGITS_MAX} digits; write it as a string")
    return int(literal)


def _distinct(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        raise _DuplicateNameError
    return found


def _line_of(text: str, path: Path) -> int | None:
    """Return the line number of the value at the given path."""
    return next((_line_at(text, offset) for found, offset in _locations(text) if found == path), None)


def _line_at(text: str, offset: int) -> int:
    return text.count("\n", 0, offset) + 1


def _locations(text: str) -> Iterator[tuple[Path, int]]:
    """Yield the path and offset of each object member and array element.

    This is only used for error messages, and assumes that the text is valid JSON as far as it is scanned.
    """
    # One item per enclosing container: an array's current index, or an object's current name (None until it is read).
    path: list[Any] = []
    for found in _TOKEN.finditer(text):
        part = found[0]
        if part in "]}":
            path.pop()
        elif part == ",":
            path[-1] = path[-1] + 1 if type(path[-1]) is int else None
        elif part != ":":
            if path and path[-1] is None:
                path[-1] = json.loads(part)
                yield tuple(path), found.start()
                continue
            if path and type(path[-1]) is int:
                yield tuple(path), found.start()
            if part in "[{":
                path.append(0 if part == "[" else None)
