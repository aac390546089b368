"""Adapt the docstrings of the trio API for the asyncio and threads APIs. Used by generate_apis.py.

A docstring goes through these steps:

1. Each paragraph, list item and ``Args:`` entry is joined into one line, so that line breaks do not affect matching.
2. The replacements from api_wording.py are applied: first the docstring's own, then the API's common phrases.
3. The syntax of the examples is converted.
4. The ``timeout_s`` parameter is documented, if the signature has one.
5. The text is checked for words that belong to another API, and wrapped again.

Every mismatch raises DocstringError, so an edit to a trio docstring cannot silently make a generated one wrong.
"""

import inspect
import re
import textwrap
from collections.abc import Iterator
from typing import Final

from api_wording import TIMEOUT_SIDE_EFFECTS, TIMEOUTS, Wording

LINE: Final = 120
QUOTES: Final = '"""'

_SECTION: Final = re.compile(r"(Args|Raises|Returns|Yields):")
_BULLET: Final = re.compile(r"- |\d+\. ")


class DocstringError(Exception):
    """A docstring is missing, or it is out of sync with api_wording.py."""


class Translator:
    """Adapts docstrings for one API, and tracks which of its replacements were used."""

    def __init__(self, wording: Wording) -> None:
        self._wording = wording
        self._unused = {*wording.passages, *wording.phrases}

    def translate(self, name: str, docstring: str | None, timeout: str | None = None) -> str:
        """Return the docstring of ``name``, such as ``"Store.put"``, adapted for this API and not yet wrapped.

        ``timeout`` is a key of ``TIMEOUTS`` if the signature has a ``timeout_s`` parameter.
        """
        if not docstring:
            raise DocstringError(f"{name} has no docstring: add one to the trio class")
        text = self._replace_passages(name, unwrap(docstring))
        text = "\n".join(
            self._convert_code(line) if is_code else self._replace_phrases(line) for is_code, line in classify(text)
        )
        if timeout is not None:
            text = _document_timeout(text, timeout)
        if words := self._wording.foreign_words(text):
            raise DocstringError(
                f"the {self._wording.name} docstring of {name} contains {', '.join(map(repr, words))}: reword the trio"
                " docstring so that it fits every API, or add a replacement to tools/api_wording.py"
            )
        return text

    def check_all_used(self) -> None:
        """Raise DocstringError if a replacement did not apply to any docstring."""
        if self._unused:
            raise DocstringError(
                f"the {self._wording.name} replacements for {', '.join(map(repr, sorted(self._unused)))} were never"
                " used: update or remove them in tools/api_wording.py"
            )

    def _replace_passages(self, name: str, text: str) -> str:
        self._unused.discard(name)
        for old, new in self._wording.passages.get(name, {}).items():
            if (count := text.count(old)) != 1:
                raise DocstringError(
                    f"the docstring of {name} must contain {old!r} exactly once, but contains it {count} times: update"
                    f" its {self._wording.name} replacement in tools/api_wording.py"
                )
            text = text.replace(old, new)
        return text

    def _replace_phrases(self, line: str) -> str:
        for old, new in self._wording.phrases.items():
            line, count = re.subn(rf"(?<!\w){re.escape(old)}(?!\w)", new, line)
            if count:
                self._unused.discard(old)
        return line

    def _convert_code(self, line: str) -> str:
        for pattern, replacement in self._wording.syntax.items():
            line = re.sub(pattern, replacement, line)
        return line


def _document_timeout(text: str, kind: str) -> str:
    """Describe ``timeout_s`` in the ``Args:`` section, or in a paragraph of its own if there is no such section."""
    description = TIMEOUTS[kind]
    if kind == "call" and "times out" not in text:  # otherwise the text already says what a timeout leaves behind
        description += f" {TIMEOUT_SIDE_EFFECTS}"
    paragraphs = text.split("\n\n")
    sections = {found[1]: index for index, each in enumerate(paragraphs) if (found := _SECTION.match(each))}
    if "Raises" in sections:
        paragraphs[sections["Raises"]] += "\n    TimeoutError: ``timeout_s`` elapsed."
    if "Args" in sections:
        paragraphs[sections["Args"]] += f"\n    timeout_s: {description}"
    else:
        sentence = f"``timeout_s`` is {description[0].lower()}{description[1:]}"
        paragraphs.insert(min(sections.values(), default=len(paragraphs)), sentence)
    return "\n\n".join(paragraphs)


def classify(text: str) -> Iterator[tuple[bool, str]]:
    """Yield each line with a flag that is true for code: an indented block after ``::``, or a doctest."""
    in_literal = in_doctest = False
    for line in text.split("\n"):
        in_literal = in_literal and (not line or line.startswith(" "))
        in_doctest = line.startswith(">>>") or (in_doctest and bool(line))
        yield in_literal or in_doctest, line
        in_literal = in_literal or line.endswith("::")


def unwrap(docstring: str) -> str:
    """Dedent a docstring, and join each paragraph, list item and section entry into one line."""
    lines: list[str] = []
    in_section = False
    for is_code, line in classify(inspect.cleandoc(docstring)):
        in_section = bool(_SECTION.fullmatch(line)) or (in_section and bool(line))
        starts_item = re.match(r" {4}\S", line) if in_section else _BULLET.match(line)
        if is_code or starts_item or not (line and lines and lines[-1]):
            lines.append(line)
        else:
            lines[-1] += f" {line.strip()}"
    return "\n".join(lines)


def literal(text: str, indent: int) -> str:
    """Return unwrapped text as a docstring literal that fits the line length once it is indented by ``indent``."""
    width = LINE - indent
    if "\n" not in text and len(text) + 2 * len(QUOTES) <= width:
        return f"{QUOTES}{text}{QUOTES}"
    if "\n" not in text:
        width -= len(QUOTES)  # forces a second line: ruff rejects a single line with the closing quotes below it
    lines = [
        wrapped for is_code, line in classify(QUOTES + text) for wrapped in ([line] if is_code else _wrap(line, width))
    ]
    return "\n".join([*lines, QUOTES])


def _wrap(line: str, width: int) -> list[str]:
    bullet = _BULLET.match(line)
    hanging = 8 if line.startswith(" ") else bullet.end() if bullet else 0
    line = re.sub(r"``.+?``", lambda found: found[0].replace(" ", "\0"), line)  # keeps inline code on one line
    lines = textwrap.wrap(line, width, subsequent_indent=" " * hanging, break_long_words=False, break_on_hyphens=False)
    return [each.replace("\0", " ") for each in lines] or [""]
