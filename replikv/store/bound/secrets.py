"""Finds the values of secret settings in a text, such as an error message."""

from __future__ import annotations

import contextlib
import functools
import json
import re
import urllib.parse
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from replikv.store.bound.conversion import interpretations
from replikv.store.bound.fields import fields_of, is_secret, library_of

__all__ = ["HIDDEN", "holds_secret", "parts_of", "quotes", "redact", "redactor", "texts_of", "without_passwords"]

HIDDEN: Final = "**********"
"""The placeholder displayed instead of a secret, as in pydantic."""

SHORT_CHARACTERS_MAX: Final = 3
"""The maximum length of a "short" secret. Such secrets are likely to appear inside other words or numbers by chance."""

FRAGMENT_CHARACTERS_MIN: Final = 12
"""The length from which the start or the end of a secret is hidden too. Many error messages abbreviate long values."""

_URL_PASSWORD: Final = re.compile(r"(://[^\s/:]{0,200}:)(?!\d+(?:[/,?]|$))\S{1,1000}@")  # digits alone are a port


def without_passwords(text: str) -> str:
    """Replace the password in each URL with the placeholder."""
    return _URL_PASSWORD.sub(rf"\1{HIDDEN}@", text)


def holds_secret(value: Any) -> bool:
    """Return whether a value is or contains a secret, whatever its field's annotation says."""
    if type(value) in (dict, list, tuple, set, frozenset):
        return any(map(holds_secret, [*value, *value.values()] if type(value) is dict else value))
    if library_of(type(value)):
        return any(not f.shown or holds_secret(getattr(value, n, None)) for n, f in fields_of(value.__class__).items())
    return is_secret(type(value))


def _is_short(secret: str) -> bool:
    return len(secret) <= SHORT_CHARACTERS_MAX and secret.isascii() and (secret.isdigit() or secret.isalpha())


def quotes(reason: str, secret: str) -> bool:
    """Return whether a message contains a secret."""
    if _is_short(secret):
        return secret in re.findall("[0-9]+|[A-Za-z]+", reason) or ("\\" in reason and secret in reason)
    return bool(secret) and (secret in reason or repr(secret)[1:-1] in reason)


def texts_of(value: Any, *, keys: bool = False) -> Iterator[str]:
    """Iterate over the texts as which a secret value or a part of it, optionally its dict keys, may appear."""
    if hasattr(value, "get_secret_value"):
        value = value.get_secret_value()
    if isinstance(value, str):
        yield value.strip()
        *_, value = interpretations(value)
    if isinstance(value, dict | list | tuple | set | frozenset):
        for item in [*value.values(), *(value if keys else ())] if isinstance(value, dict) else value:
            yield from texts_of(item, keys=keys)
    elif isinstance(value, bytes):
        yield repr(value)[2:-1]
    elif isinstance(value, str | int | float):
        with contextlib.suppress(ValueError):  # str() rejects an int with thousands of digits
            yield str(value)


def redact(text: str, secrets: Iterable[object]) -> str:
    """Replace each of the secrets in a text with a placeholder, including its quoted and URL-encoded forms."""
    return redactor(secrets)(text)


def redactor(secrets: Iterable[object]) -> Callable[[str], str]:
    """Return a function that does what :func:`redact` does, and is faster for several texts."""
    try:
        plain = {found for part in parts_of(secrets) for found in texts_of(part) if found}
    except RecursionError:
        return lambda _: "the error is hidden because it may contain a secret"
    return functools.partial(_redact, {spelling for secret in plain for spelling in _spellings(secret)})


def parts_of(secrets: Iterable[object]) -> frozenset[object]:
    """Return the plain values that the secrets consist of."""
    return frozenset(part for secret in secrets for part in _parts(secret))


def _redact(spellings: set[str], text: str) -> str:
    hidden = bytearray(len(text))  # marked first and replaced later, because secrets can overlap
    for spelling in spellings:
        for start, end in _beginnings(text, spelling):
            hidden[start:end] = b"\1" * (end - start)
        for start, end in (
            _beginnings(text[::-1], spelling[::-1]) if spelling[-FRAGMENT_CHARACTERS_MIN:] in text else ()
        ):
            hidden[len(text) - end : len(text) - start] = b"\1" * (end - start)
    return "".join(
        HIDDEN if hidden[run.start()] else text[run.start() : run.end()] for run in re.finditer(b"\0+|\1+", hidden)
    )


def _beginnings(text: str, secret: str) -> Iterator[tuple[int, int]]:
    """Iterate over the ranges of a text that contain the secret, or a long enough beginning of it."""
    if (beginning := secret[:FRAGMENT_CHARACTERS_MIN]) in text:
        pattern = re.escape(beginning)
        if _is_short(secret):
            alike = "[0-9]" if secret.isdigit() else "[A-Za-z]"
            pattern = f"(?<!{alike}){pattern}(?!{alike})"
        for match in re.finditer(pattern, text):
            start, end = match.span()
            limit = min(len(text), start + len(secret))
            while end < limit and text[end] == secret[end - start]:
                end += 1
            yield start, end


def _parts(value: Any) -> Iterator[object]:
    """Iterate over the plain values in a secret, which may be an object such as a URL, or a list of objects."""
    if hasattr(value, "get_secret_value"):
        yield from _parts(value.get_secret_value())
    elif isinstance(value, dict | list | tuple | set | frozenset):
        for item in [*value.values(), *value] if isinstance(value, dict) else list(value):
            yield from _parts(item)
    elif library_of(type(value)):
        for name, field in fields_of(value.__class__).items():
            if not field.shown or is_secret(field.annotation):
                yield from _parts(getattr(value, name, None))
    elif value is not None and not isinstance(value, bool):
        yield value if isinstance(value, bytes | int) else str(value)
        if isinstance(value, bytes):
            yield value.decode(errors="replace")


def _spellings(secret: str) -> set[str]:
    found = {secret}
    with contextlib.suppress(ValueError):
        if password := urllib.parse.urlsplit(secret).password:
            found |= {password, urllib.parse.unquote(password)}
    for each in found.copy():
        data = each.encode(errors="replace")
        found |= {repr(each)[1:-1], repr(f'"{each}')[2:-1], repr(data)[2:-1], json.dumps(each)[1:-1]}
        found |= {urllib.parse.quote(data), urllib.parse.quote(data, safe=""), urllib.parse.quote_plus(data)}
    return found
