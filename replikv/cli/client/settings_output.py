"""Formatting of bound settings and their history.

A terminal gets a paragraph for each setting or change, wrapped to its width. A pipe gets one complete line for each,
with tabs between the columns, so that ``grep`` and ``cut`` work.
"""

import json
import sys
import time
from collections.abc import Sequence
from typing import Any, Final

from rich.text import Text

from replikv.cli.client.output import console, printable
from replikv.cli.client.times import format_duration, format_time
from replikv.cli.escapes import echo

__all__ = ["Record", "Row", "format_keys", "format_undo", "write_history", "write_settings"]

type Row = dict[str, Any]
"""A setting as the control socket describes it."""

type Record = dict[str, Any]
"""A change to a setting as the control socket describes it."""

VALUE_CHARACTERS_MAX: Final = 200
"""The length at which a value is truncated on a terminal."""

KEYS_MAX: Final = 10
"""The maximum number of keys that a sentence lists."""

_INDENT: Final = " " * 4

_SOURCES: Final = {
    "cluster": "set in the cluster",
    "environment": "from the environment",
    "application": "set by the application",
    "derived": "derived from other fields",
}

_BOUNDS: Final = {
    "ge": ">= {}",
    "gt": "> {}",
    "le": "<= {}",
    "lt": "< {}",
    "multiple_of": "multiple of {}",
    "min_length": "length >= {}",
    "max_length": "length <= {}",
    "pattern": "matching {}",
}

_OMISSIONS: Final = {"secret": "(secret)", "credential": "(credential)", "too large": "(too large to record)"}


def write_settings(rows: Sequence[Row]) -> None:
    """Print a list of settings."""
    if sys.stdout.isatty():
        _write_paragraphs([_setting_paragraph(row) for row in rows])
        return
    for row in rows:
        change = row["last_change"]
        echo(
            row["key"],
            _value(row["value"], row),
            row["source"],
            f"default {_value(row['default'], row)}",
            _type(row),
            _description(row),
            f"changed {_origin(change)}{_comment(change)}" if change else "",
            _rejection(row),
        )


def write_history(records: Sequence[Record]) -> None:
    """Print the changes to one setting."""
    if sys.stdout.isatty():
        _write_paragraphs([_change_paragraph(record) for record in records])
        return
    for record in records:
        echo(
            str(record["revision"]),
            "" if record["time"] is None else f"{format_time(record['time'])} UTC",
            record["author"] or "",
            record["via"] or "",
            _state(record["old"]),
            _state(record["new"]),
            record["comment"] or "",
            "; ".join(_notes(record)),
        )


def format_undo(record: Record, row: Row | None) -> str:
    """Describe the effect of undoing a change. ``row`` describes the setting after the undo."""
    restored = _state(record["old"])
    if record["old"] is None and row is not None and not row["stored"]:
        restored += f", so the value is {_value(row['value'], row)}"
    change, origin = f"{record['key']}: {_state(record['new'])} -> {restored}", _origin(record)
    return f"{printable(change)}\n{_INDENT}undid the change made {printable(origin)}"


def format_keys(keys: Sequence[str], conjunction: str = "and") -> str:
    """Join keys for use in a sentence."""
    *first, last = keys if len(keys) <= KEYS_MAX else [*keys[: KEYS_MAX - 1], f"{len(keys) - KEYS_MAX + 1} others"]
    return f"{', '.join(first)} {conjunction} {last}" if first else last


# -- layout ------------------------------------------------------------------------------------------------------------


def _write_paragraphs(paragraphs: list[list[Text]]) -> None:
    """Print each paragraph with a hanging indent, omitting its empty lines."""
    output = console()
    width = max(output.width - len(_INDENT), 1)
    for number, paragraph in enumerate(paragraphs):
        lines = [line for text in paragraph if text for line in text.wrap(output, width, overflow="fold")]
        for line in lines:
            line.rstrip()
        output.print(Text("\n" if number else "") + Text(f"\n{_INDENT}").join(lines), soft_wrap=True)


def _text(*parts: tuple[str, str]) -> Text:
    """Assemble a line from pairs of untrusted text and a style."""
    return Text.assemble(*((printable(text), style) for text, style in parts))


def _setting_paragraph(row: Row) -> list[Text]:
    source: str = _SOURCES.get(row["source"]) or row["source"]
    facts, change = _type(row), row["last_change"]
    if row["source_key"] not in (None, row["key"]):
        source += f" by {row['source_key']}"
    if row["source"] not in ("default", "derived"):
        facts += f"; default {_value(row['default'], row)}"
    if row["source"] == "cluster" and row["initial"] != row["default"]:
        facts += f"; resets to {_value(row['initial'], row)}"
    return [
        _text(
            (row["key"], "cyan"),
            (" = ", ""),
            (_value(row["value"], row), "bold"),
            (f"  ({source})", "yellow" if row["source"] == "cluster" else "dim"),
        ),
        _text((_expiry(row), "yellow")),
        _text((_description(row), "")),
        _text((facts, "dim")),
        _text((f"changed {_origin(change)}{_comment(change)}" if change else "", "")),
        _text((_rejection(row), "red")),
    ]


def _change_paragraph(record: Record) -> list[Text]:
    when = "" if record["time"] is None else f", {format_time(record['time'])} UTC"
    return [
        _text((f"revision {record['revision']}", "cyan"), (f"{when}, {_author(record)}", "")),
        _text((f"{_state(record['old'])} -> {_state(record['new'])}", "bold")),
        _text((record["comment"] or "", "")),
        _text(("; ".join(_notes(record)), "dim")),
    ]


# -- wording -----------------------------------------------------------------------------------------------------------


def _value(value: Any, row: Row | None = None) -> str:
    """Format a value as JSON, which tells "1" from 1 and keeps an empty string visible."""
    if row is not None and row["secret"] and type(value) is str:
        return value  # a mask, which quotes would make look like the real value
    text = json.dumps(value, ensure_ascii=False)
    return f"{text[:VALUE_CHARACTERS_MAX]}..." if len(text) > VALUE_CHARACTERS_MAX and sys.stdout.isatty() else text


def _state(state: dict[str, Any] | None) -> str:
    if state is None:
        return "not set"
    return _value(state["value"]) if "value" in state else _OMISSIONS.get(state["omitted"], "(unknown)")


def _type(row: Row) -> str:
    parts = [row["type"]]
    # The type of a Literal field already spells out its choices.
    if not all(repr(choice) in row["type"].split(" | ") for choice in row["choices"] or ()):
        parts.append(f"one of {', '.join(map(_value, row['choices']))}")
    parts += [form.format(row["bounds"][name]) for name, form in _BOUNDS.items() if name in row["bounds"]]
    return ", ".join(parts)


def _description(row: Row) -> str:
    return " ".join((row["description"] or "").split())  # descriptions often come from indented docstrings


def _expiry(row: Row) -> str:
    if not row["lease"]:
        return ""
    if row.get("remaining_s") is None:
        return "has a TTL; the time left is unknown"
    return f"expires in {format_duration(row['remaining_s'])}{'' if row['key_lease'] else ' unless renewed'}"


def _rejection(row: Row) -> str:
    if (rejected := row["rejected"]) is None:
        return ""
    what = _value(rejected["value"], row) if "value" in rejected else "a reset"
    return f"rejected {what}: {rejected['reason']}"


def _origin(record: Record) -> str:
    """Say when a change was made and by whom."""
    if record["time"] is None:
        when = f"at revision {record['revision']}"
    elif not sys.stdout.isatty():
        when = f"{format_time(record['time'])} UTC"
    elif (age_s := time.time() - record["time"]) < 1:
        when = "just now"
    else:
        when = f"{format_duration(age_s)} ago"
    return f"{when} {_author(record)}"


def _author(record: Record) -> str:
    if record["via"] == "lease":
        return "by an expired lease"
    author = f"by {record['author'] or 'an unknown author'}"
    return f"{author} ({record['via']})" if record["via"] else author


def _comment(record: Record) -> str:
    return f": {record['comment']}" if record["comment"] else ""


def _notes(record: Record) -> list[str]:
    notes = [] if record["undoes"] is None else [f"undoes revision {record['undoes']}"]
    return [*notes, f"saved together with {format_keys(sorted(record['together']))}"] if record["together"] else notes
