"""Decoding of text files in the various encodings and line endings that editors produce."""

import json

from replikv.errors import ConfigurationError, EncodingError

__all__ = ["decode"]


def decode(data: bytes, encoding: str | None = None) -> str:
    """Decode a file's contents and normalize its line endings to LF.

    Without ``encoding``, UTF-8 is assumed unless a byte-order mark or null bytes indicate otherwise. Legacy code pages
    have no such markers, so they are never guessed. Raise EncodingError, with the line number, if decoding fails, and
    ConfigurationError if the encoding is unknown.
    """
    name = encoding or json.detect_encoding(data)
    try:
        text = data.decode(name)
    except LookupError as exc:
        raise ConfigurationError(f"unknown text encoding {name!r:.100}; try cp1252, cp1250, cp850 or utf-8") from exc
    except UnicodeDecodeError as exc:
        raise EncodingError(_undecodable(data, exc, given=encoding is not None)) from exc
    return text.removeprefix("\ufeff").replace("\r\n", "\n").replace("\r", "\n")


def _undecodable(data: bytes, exc: UnicodeDecodeError, *, given: bool) -> str:
    if given or not exc.encoding.startswith("utf-8"):
        return f"byte {exc.start + 1} of the file is not valid {exc.encoding.upper()}; set the encoding with --encoding"
    line = data.count(b"\n", 0, exc.start) + 1
    seen = data[exc.start : exc.start + 1].decode("cp1252", "replace")  # not the whole word, which may be a password
    return (
        f"line {line}: invalid UTF-8. In the Western European Windows code page, the character is {seen!r}. If that is"
        " correct, add --encoding cp1252; otherwise specify the file's encoding"
    )
