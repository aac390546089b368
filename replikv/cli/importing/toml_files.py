"""Reader for TOML files, whose tables are treated as nested objects."""

import re
import tomllib
from typing import Any, Final

from replikv.cli.importing.document import Document, StaysWhole, flattened, unparsable
from replikv.errors import EncodingError

__all__ = ["parse_toml", "read_toml"]

_LOCATION: Final = re.compile(r" \(at (?:line (\d+), column \d+|end of document)\)$")


def read_toml(text: str, *, stays_whole: StaysWhole) -> Document:
    """Read the keys of a TOML file. Raise EncodingError, with the line number, if it is invalid."""
    return Document(
        flattened(parse_toml(text), stays_whole=stays_whole),
        lambda path: _line_of(text, path[-1]),
        literals=lambda: flattened(tomllib.loads(text, parse_float=str), stays_whole=stays_whole),
    )


def parse_toml(text: str) -> dict[str, Any]:
    """Parse TOML with ``tomllib``. Raise EncodingError, with the line number, if it is invalid."""
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as exc:
        location = _LOCATION.search(str(exc))
        line = int(location[1] or text.count("\n") + 1) if location else None
        raise unparsable("TOML", text, line, _LOCATION.sub("", str(exc))) from exc
    except ValueError as exc:  # an integer with thousands of digits
        raise unparsable("TOML", text, None, exc) from exc
    except RecursionError as exc:
        raise EncodingError("the data is nested too deeply") from exc


def _line_of(text: str, name: str) -> int | None:
    """Return the number of the line that assigns this name, or None unless there is exactly one such line.

    The text has to be searched because ``tomllib`` does not report line numbers for values.
    """
    sets = re.compile(rf"""\s*(?:[^=#]*\.\s*)?["']?{re.escape(name)}["']?\s*=""")
    lines = [number for number, line in enumerate(text.split("\n"), 1) if sets.match(line)]
    return lines[0] if len(lines) == 1 else None
