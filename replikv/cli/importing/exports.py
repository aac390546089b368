"""Reader for the files that ``replikv export`` writes."""

from collections.abc import Iterator
from typing import Any

from replikv.cli.importing.text import ENCODING_ADVICE
from replikv.errors import EncodingError
from replikv.machine.jsonlines import ExportReader
from replikv.masking import redact, texts_of

__all__ = ["RedactingExportReader"]


class RedactingExportReader(ExportReader):
    """An ExportReader whose errors do not quote the invalid value, which may be a password."""

    _encoding_advice = ENCODING_ADVICE
    _last: dict[str, Any]

    def items(self) -> Iterator[tuple[str, bytes]]:
        """Implement :meth:`ExportReader.items`."""
        try:
            yield from super().items()
        except EncodingError as exc:
            if not isinstance(exc.__cause__, EncodingError):  # the error is not about the line's key or value
                raise
            key = self._last["key"]
            line, _, reason = str(exc).partition(": ")
            try:
                texts = list(texts_of([self._last["value"], None if isinstance(key, str) else key]))
            except RecursionError:
                raise type(exc)(f"{line}: the value is invalid") from None
            raise type(exc)(f"{line}: {redact(reason, texts)}") from None

    def _parsed(self, line: str) -> dict[str, Any]:
        self._last = super()._parsed(line)
        if self._last.get("masked") or self._last.get("secret"):  # a line from 'replikv ls --json'
            raise self._error("the value is masked; remove this line, or take the values from 'replikv export'")
        return self._last
