r"""Undoes the escaping in a text, so that a secret is recognized however it was quoted on its way into an error.

Escapes nest in any order, as in the ``repr`` of a command line that contains a URL, so a secret has too many spellings
to list. Instead, the secret and the text are both reduced to a form that escaping does not affect. That form need not
be the original: a secret that happens to contain ``%41`` or ``\n`` is reduced in the same way as its quotations.
"""

import html
import json
import re
import urllib.parse
from collections.abc import Callable
from typing import Final

__all__ = ["Unescaped", "spellings_of"]

LAYERS_MAX: Final = 4
"""How many layers of URL or HTML escaping are undone. Any number of backslashes counts as one layer."""

_LATIN_1: Final = {0xDC00 + byte: byte for byte in range(0x80, 0x100)}
_CONTROLS: Final = {"b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t"}
_NEVER_ESCAPED: Final = re.compile(r"[A-Za-z0-9_.~-]*")


def _bytes(match: re.Match[str]) -> str:
    r"""Decode a run of bytes. ``\xe9`` is not UTF-8, but is how ``ascii()`` spells a character."""
    data = bytes.fromhex(match[0].replace("%", "").replace("\\", "").replace("x", ""))
    text = data.decode(errors="surrogateescape")
    return text if text.isascii() else text.translate(_LATIN_1)


def _utf_16(match: re.Match[str]) -> str:
    return bytes.fromhex(match[0].replace("\\", "").replace("u", "")).decode("utf-16-be", "surrogatepass")


type _Rule = tuple[str, re.Pattern[str], Callable[[re.Match[str]], str]]
"""A text that every match contains, the pattern, and a function that returns the replacement."""

_ESCAPES: Final[list[_Rule]] = [
    ("%", re.compile(r"%[0-9A-Fa-f]{2}(?:%[0-9A-Fa-f]{2})*"), _bytes),
    ("&", re.compile(r"&(?:amp|lt|gt|quot|apos|#[0-9]{1,7}|#x[0-9A-Fa-f]{1,6});"), lambda m: html.unescape(m[0])),
    ("\\\\", re.compile(r"\\\\+"), lambda _: "\\"),
    ("\\x", re.compile(r"\\x[0-9A-Fa-f]{2}(?:\\x[0-9A-Fa-f]{2})*"), _bytes),
    ("\\u", re.compile(r"\\u[0-9A-Fa-f]{4}(?:\\u[0-9A-Fa-f]{4})*"), _utf_16),
    ("\\U", re.compile(r"\\U(000[0-9A-Fa-f]{5})"), lambda m: chr(int(m[1], 16))),
    ("\\", re.compile(r"\\[bfnrt]"), lambda m: _CONTROLS[m[0][1]]),
]

_PADDING: Final[list[_Rule]] = [
    ("\\", re.compile(r"\\"), lambda _: ""),
    # A shell spells a quote as '"'"', and SQL and CSV double it.
    ("", re.compile(r"""['"]['"]+"""), lambda m: m[0][0]),
    # A traceback indents every line of the exceptions in a group, which splits a secret such as a PEM key.
    ("\n ", re.compile(r"\n +(?:\| +)?"), lambda _: "\n"),
]


class Unescaped:
    """A text without its escapes."""

    def __init__(self, text: str) -> None:
        self.text = text
        self._steps: list[tuple[str, _Rule]] = []
        for _ in range(LAYERS_MAX):
            if not self._apply(_ESCAPES):
                break
        self._apply(_PADDING)

    def _apply(self, rules: list[_Rule]) -> bool:
        count = len(self._steps)
        for rule in rules:
            sign, pattern, replace = rule
            if sign in self.text and (text := pattern.sub(replace, self.text)) != self.text:
                self._steps.append((self.text, rule))
                self.text = text
        return len(self._steps) > count

    def in_original(self, marks: bytearray) -> bytearray:
        """Given a byte for each character of ``text``, return one for each character of the original text."""
        for text, (_, pattern, replace) in reversed(self._steps):
            earlier, position = bytearray(), 0
            for match in pattern.finditer(text):
                start = position + match.start() - len(earlier)
                earlier += marks[position:start]
                position = start + len(replace(match))
                is_marked = 1 in marks[start:position] if position > start else marks[start - 1 : start + 1] == b"\1\1"
                earlier += bytes([is_marked]) * len(match[0])
            marks = earlier + marks[position:]
        return marks


def spellings_of(secret: str) -> set[str]:
    """Return the forms in which a secret may appear in a text, or in the unescaped version of that text."""
    if _NEVER_ESCAPED.fullmatch(secret):
        return {secret}
    # A query string has plus signs for spaces. A quote at either end merges with the quotes around the secret.
    reduced = {Unescaped(each).text.strip("'\"") for each in {secret, secret.replace(" ", "+")}}
    reduced = {each for each in reduced if len(each) > 1 and each.strip()}  # "%2e" must not hide every full stop
    # An end of the secret can form an escape with the character beside it, as in ``CORP\root``, and is then reduced
    # differently. The spellings with one layer of escaping are therefore searched for as they are.
    data = secret.encode(errors="replace")
    python = repr(secret)[1:-1], repr(f'"{secret}')[2:-1], repr(data)[2:-1]
    urls = urllib.parse.quote(data), urllib.parse.quote(data, safe=""), urllib.parse.quote_plus(data)
    return {secret, *python, *urls, json.dumps(secret)[1:-1], *reduced}
