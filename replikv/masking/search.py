"""Finds secrets and their abbreviations in a text, in a time that does not grow with the number of secrets."""

import bisect
import functools
import itertools
import operator
import re
from collections.abc import Iterable, Iterator
from typing import Final

from replikv.masking.escapes import Unescaped, spellings_of
from replikv.process.forks import ForkGuard

__all__ = ["FRAGMENT_CHARACTERS_MIN", "SHORT_CHARACTERS_MAX", "SecretSet", "is_short"]

SHORT_CHARACTERS_MAX: Final = 3
"""The maximum length of a "short" secret. Such secrets are likely to appear inside other words or numbers by chance."""

FRAGMENT_CHARACTERS_MIN: Final = 12
"""The length from which the start or the end of a secret is hidden, even if no ellipsis shows that it was cut."""

_KEY_CHARACTERS: Final = SHORT_CHARACTERS_MAX + 1
"""How many characters of a secret are its key in the index. This is also the shortest abbreviation that is found."""

_FEW_KEYS: Final = 100
"""Up to this number, searching a text for each key is faster than looking up each of its positions."""

_WINDOW_CHARACTERS: Final = 64
"""How much of a text is compared at first. Secrets and texts can both be long, and most comparisons fail early."""

_ELLIPSIS: Final = re.compile(r"[ \[\]<>()]{0,2}(?:\.\.\.|…)")
_ESCAPE_CHARACTERS_MAX: Final = 9
_CUT_CHARACTERS_MAX: Final = FRAGMENT_CHARACTERS_MIN + _ESCAPE_CHARACTERS_MAX + len(" [...")
_WORDS: Final = re.compile(r"[A-Z]?[a-z ]+[A-Z]?|[A-Z ]+|[0-9]+")  # in either direction

_guard: Final = ForkGuard()


def is_short(secret: str) -> bool:
    """Return whether a secret is recognized only where it is a whole word or number."""
    return len(secret) <= SHORT_CHARACTERS_MAX and secret.isascii() and (secret.isdigit() or secret.isalpha())


class SecretSet:
    """The texts to search for. A text that was added twice remains until it is removed twice. Thread-safe."""

    def __init__(self, secrets: Iterable[str] = ()) -> None:
        self._starts = _Starts("input_value=")
        self._ends = _Starts("input_type="[::-1])  # it holds the secrets backwards, and reads texts backwards
        self.add(secrets)

    def add(self, secrets: Iterable[str]) -> None:
        """Start searching for these texts."""
        for spelling in _searched_for(secrets):
            with _guard.lock:
                self._starts.add(spelling)
                self._ends.add(spelling[::-1])

    def remove(self, secrets: Iterable[str]) -> None:
        """Undo :meth:`add`."""
        for spelling in _searched_for(secrets):
            with _guard.lock:
                self._starts.remove(spelling)
                self._ends.remove(spelling[::-1])

    def find(self, text: str) -> bytearray:
        """Return a byte for each character of a text, which is 1 if it belongs to a secret."""
        marks = self._find_verbatim(text)
        # The original is searched too, because a backslash or percent sign before a secret looks like an escape.
        if self._starts and (plain := Unescaped(text)).text != text and 1 in (more := self._find_verbatim(plain.text)):
            either = int.from_bytes(marks) | int.from_bytes(plain.in_original(more))
            return bytearray(either.to_bytes(len(text)))
        return marks

    def _find_verbatim(self, text: str) -> bytearray:
        marks = bytearray(len(text))  # marked first and replaced later, because secrets can overlap
        for side, read in (self._starts, text), (self._ends, text[::-1]):
            for start, length in side.find(read):
                marks[start : start + length] = b"\1" * length
            marks.reverse()
        return marks


def _searched_for(secrets: Iterable[str]) -> Iterator[str]:
    for secret in filter(None, secrets):
        yield from spellings_of(secret)
        if _KEY_CHARACTERS <= len(secret) <= 2 * SHORT_CHARACTERS_MAX:  # even less than a key is half of a PIN
            for length in range((len(secret) + 1) // 2, _KEY_CHARACTERS):
                yield from (f"'{secret[:length]}...", f"...{secret[-length:]}'")


class _Starts:
    """Finds the places where a secret starts. Change it only under the lock.

    ``landmark`` is the text that precedes a value which pydantic may have abbreviated.
    """

    def __init__(self, landmark: str) -> None:
        self._landmark = landmark
        # Each list is sorted, because thousands of secrets may start alike, as with ``sk_live_``.
        self._by_key: dict[str, list[str]] = {}
        self._key_lengths: frozenset[int] = frozenset()

    def __bool__(self) -> bool:
        return bool(self._by_key)

    def add(self, secret: str) -> None:
        if len(key := secret[:_KEY_CHARACTERS]) not in self._key_lengths:
            self._key_lengths |= {len(key)}
        bisect.insort(self._by_key.setdefault(key, []), secret)

    def remove(self, secret: str) -> None:
        alike = self._by_key.get(key := secret[:_KEY_CHARACTERS], [])
        if (index := bisect.bisect(alike, secret)) and alike[index - 1] == secret:
            del alike[index - 1]
            if not alike:
                del self._by_key[key]

    def find(self, text: str) -> Iterator[tuple[int, int]]:
        """Yield the position and length of each secret in a text, and of each beginning that would reveal one."""
        resume: dict[str, int] = {}  # without it, a secret such as "xxxx..." would take quadratic time
        # A key such as "0000" can be everywhere. Unless an ellipsis follows, a few characters rule such a place out.
        revealed_by = functools.lru_cache(1024)(self._revealed)
        has_cuts = _has_ellipsis(text)
        for start, key in self._keys_in(text, has_cuts=has_cuts):
            if start < resume.get(key, 0):
                continue
            before = 1 if start else 0
            is_possible = revealed_by(text[start - before : start + FRAGMENT_CHARACTERS_MIN], before, key) or (
                has_cuts and _has_ellipsis(text[start : start + _CUT_CHARACTERS_MAX])
            )
            if is_possible and (length := self._revealed(text, start, key)):
                resume[key] = start + length
                yield start, length

    def _keys_in(self, text: str, *, has_cuts: bool) -> Iterator[tuple[int, str]]:
        if len(self._by_key) <= _FEW_KEYS:
            for key, alike in self._by_key.copy().items():
                only = alike[:2]
                sought = only[0][:FRAGMENT_CHARACTERS_MIN] if len(only) == 1 and not has_cuts else key
                start = -1
                while (start := text.find(sought, start + 1)) >= 0:
                    yield start, key
            return
        for length in self._key_lengths:
            keys = map("".join, zip(*(text[offset:] for offset in range(length)), strict=False))
            for start in itertools.compress(itertools.count(), map(self._by_key.__contains__, keys)):
                yield start, text[start : start + length]

    def _revealed(self, text: str, start: int, key: str) -> int:
        """Return how many characters to hide at a position that has the key of a secret."""
        if len(key) < _KEY_CHARACTERS:
            alike = "[0-9]" if key.isdigit() else "[A-Za-z]"
            neighbours = text[max(start - 1, 0) : start] + text[start + len(key) : start + len(key) + 1]
            return 0 if is_short(key) and re.search(alike, neighbours) else len(key)
        length, secret = self._longest(text[start : start + _WINDOW_CHARACTERS])
        window = _WINDOW_CHARACTERS
        while length == window:
            window *= 4
            length, secret = self._longest(text[start : start + window])
        if length >= FRAGMENT_CHARACTERS_MIN or length == len(secret):
            return length
        wholes = (n for n in range(length, SHORT_CHARACTERS_MAX, -1) if self._has(text[start : start + n]))
        return max(self._abbreviated(text, start, length, secret), next(wholes, 0))

    def _neighbours(self, text: str) -> list[str]:
        with _guard.lock:
            alike = self._by_key.get(text[:_KEY_CHARACTERS], [])
            index = bisect.bisect(alike, text)
            return alike[max(index - 1, 0) : index + 1]

    def _has(self, text: str) -> bool:
        return text in self._neighbours(text)

    def _longest(self, text: str) -> tuple[int, str]:
        """Return the longest beginning that a text shares with any secret, as its length and that secret."""
        shared = ((_shared_length(text, secret), secret) for secret in self._neighbours(text))
        return max(shared, default=(0, ""))

    def _abbreviated(self, text: str, start: int, length: int, secret: str) -> int:
        """Return the distance to the ellipsis that cuts off a secret after ``length`` characters, or 0 if none does."""
        # The cut may have left a part of an escape sequence, which a secret can also contain literally.
        is_plain = secret[length].isascii() and secret[length].isalnum()
        slack = 0 if is_plain and length <= _KEY_CHARACTERS + 1 else _ESCAPE_CHARACTERS_MAX
        cut = _ELLIPSIS.search(text, start + _KEY_CHARACTERS, start + length + slack + len(" [..."))
        if cut is None or cut.start() > start + length + slack:
            return 0
        if not _is_escape_remnant(text[start + length : cut.start()]):
            return 0
        if _WORDS.fullmatch(text, start, min(cut.start(), start + length)):
            before, after = text[max(start - 1, 0) : start], text[cut.end() : cut.end() + 1]
            is_prose = before not in ("'", '"', "=") and not (after.isalnum() and cut[0] == "...")
            if is_prose and self._landmark not in text[max(start - 48, 0) : start]:  # as in "trying to connect..."
                return 0
        return cut.start() - start


def _has_ellipsis(text: str) -> bool:
    return "..." in text or "…" in text


def _is_escape_remnant(text: str) -> bool:
    return re.fullmatch(r"""[\\%&#;'"xuU0-9A-Fa-f\x80-\U0010ffff]*|[nrt]\\*""", text) is not None


def _shared_length(one: str, other: str) -> int:
    differences = itertools.compress(itertools.count(), map(operator.ne, one, other, strict=False))
    return next(differences, min(len(one), len(other)))
