"""Reader for ``.env`` files, using python-dotenv's parser."""

import io
from collections.abc import Iterator

from dotenv.parser import parse_stream

from replikv.cli.importing.document import Document, DocumentEntry
from replikv.cli.importing.text import check_no_mark
from replikv.errors import EncodingError

__all__ = ["read_env"]


def read_env(text: str) -> Document:
    """Read each variable as a key with a string value. Variable references in values are not expanded."""
    return Document(_entries(text), lambda line: line)


def _entries(text: str) -> Iterator[DocumentEntry]:
    for found in parse_stream(io.StringIO(text)):
        written = found.original.string
        blank = written[: len(written) - len(written.lstrip())]
        line = found.original.line + blank.count("\n")
        if found.error:
            raise EncodingError(f"line {line}: expected NAME=value; check for a missing quote")
        if found.key is None:
            continue
        check_no_mark(found.key, line)
        if found.value is None:  # the line is not quoted, because it may be the rest of a wrapped password
            raise EncodingError(f"line {line}: expected NAME=value; for an empty value, end the line with =")
        yield DocumentEntry(found.key, found.value, line)
