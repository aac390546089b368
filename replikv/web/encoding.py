"""The JSON that the dashboard exchanges with the browser.

Values travel as JSON-encoded strings, because JavaScript numbers would alter them: 1.0 would become 1.
"""

import json
from typing import Any, Final, NoReturn

from starlette.responses import Response

from replikv.errors import ConfigurationError

__all__ = ["encode_record", "encode_setting", "json_response", "parse_json", "with_lease_id", "with_preview"]

PREVIEW_CHARACTERS: Final = 300


def json_response(content: object, status: int = 200) -> Response:
    """Return a JSON response. Unlike ``JSONResponse``, this accepts lone surrogates, which an error may quote."""
    return Response(json.dumps(content, allow_nan=False, separators=(",", ":")), status, media_type="application/json")


def parse_json(text: str | bytes) -> Any:
    """Parse JSON from the browser. Raise ConfigurationError if it is invalid."""

    def refuse(word: str) -> NoReturn:
        raise ValueError(f'{word} must be written as {{"$float": "{word.lower()}"}}')

    try:
        return json.loads(text, parse_constant=refuse)
    except (ValueError, RecursionError) as exc:
        raise ConfigurationError(f'invalid JSON: {exc}. Strings need quotes, as in "on"') from exc


def with_preview(found: dict[str, Any], name: str = "value") -> dict[str, Any]:
    """Return the item with its value encoded as JSON text, truncated if it is long."""
    if name not in found:
        return found
    text = _text(found[name])
    return found | {name: text if len(text) <= PREVIEW_CHARACTERS else text[:PREVIEW_CHARACTERS] + "…"}


def with_lease_id(found: dict[str, Any]) -> dict[str, Any]:
    """If the item has a lease, add the ID as text, because JavaScript would round a large one."""
    return found | {"lease_id": str(found["lease"])} if found.get("lease") else found


def encode_setting(row: dict[str, Any]) -> dict[str, Any]:
    """Return a row of the ``settings`` call with every value encoded as JSON text."""
    row = {**row, **row["texts"]}  # the form edits what the class takes, not what it makes of it
    return with_lease_id(row) | {
        **{name: _text(row[name]) for name in ("value", "default", "initial")},
        "choices": row["choices"] and [_text(choice) for choice in row["choices"]],
        "bounds": {name: _text(bound) for name, bound in row["bounds"].items()},
        "rejected": _encode_state(row["rejected"]),
        "last_change": row["last_change"] and encode_record(row["last_change"]),
    }


def encode_record(record: dict[str, Any]) -> dict[str, Any]:
    """Return a record from a setting's history with its values encoded as JSON text."""
    return record | {name: _encode_state(record[name]) for name in ("old", "new")}


def _encode_state(state: dict[str, Any] | None) -> dict[str, Any] | None:
    return state | {"value": _text(state["value"])} if state and "value" in state else state


def _text(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)
