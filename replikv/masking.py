"""Masks secret settings and the passwords in URLs in a text, such as an error message.

Whatever stores, shows or logs the text of an application's exception passes it through :func:`error_text`.
"""

import collections
import contextlib
import functools
import json
import re
import traceback
import types
import urllib.parse
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, Protocol

from replikv.introspection.conversion import interpretations, may_be_json
from replikv.introspection.fields import ATOMS, fields_of, is_secret, library_of
from replikv.process.logs import describe

__all__ = [
    "HIDDEN",
    "error_text",
    "holds_secret",
    "parts_of",
    "quotes",
    "redact",
    "redactor",
    "texts_of",
    "without_passwords",
]

HIDDEN: Final = "**********"
"""The placeholder displayed instead of a secret, as in pydantic."""

_ALL_HIDDEN: Final = "the error is hidden because it may contain a secret"

SHORT_CHARACTERS_MAX: Final = 3
"""The maximum length of a "short" secret. Such secrets are likely to appear inside other words or numbers by chance."""

FRAGMENT_CHARACTERS_MIN: Final = 12
"""The length from which the start or the end of a secret is hidden too. Many error messages abbreviate long values."""

ERROR_CHARACTERS_MAX: Final = 32_000
"""How much of an exception is kept. Masking runs in an event loop, and an error may quote a whole response body."""

_LOOKAHEAD_CHARACTERS: Final = 1_001
"""How far to read past that limit to recognize a secret that crosses it: the longest URL password, and its ``@``."""

# A bracket starts an IPv6 address, digits alone are a port, and a quote before a comma ends a string in JSON.
_URL_PASSWORD: Final = re.compile(
    r"""(://(?!\[)(?:(?!"[,}\]])[^\s/:]){0,200}:)(?!\d+(?:[/,?]|["'][,)}\]]|$))\S{1,1000}@"""
)

_GROUP_MARGIN: Final = re.compile(r"\n( {2,24}\| )")  # a traceback shows ten levels of groups

_TOKEN: Final = re.compile(r"[A-Za-z0-9_.~+/=-]*")
"""The usual form of a key, of which a table may have thousands. Only a URL escapes any of these characters."""

_COLLECTIONS: Final = (list, tuple, set, frozenset, collections.deque)

_DICTS: Final = (dict, frozendict, types.MappingProxyType, collections.ChainMap, collections.UserDict)
"""The mappings that are searched for secrets. Another one, such as a store, may run any code when it is iterated."""

type _KeyTest = Callable[[Any, Any], bool] | None


class HasSecrets(Protocol):
    """A bound settings object."""

    def searched_in_errors(self) -> set[str]:
        """Return the texts that an error must not quote."""


def error_text(error: BaseException | str, bindings: Iterable[HasSecrets] = ()) -> str:
    """Return an error as text that is safe to store, show or log. Thread-safe.

    The passwords in URLs and the secrets and credentials of the bindings are replaced with the placeholder. An
    exception is described by the start of its type, message and notes, while a text is kept whole. Shorten the result,
    never the argument, because a secret that is cut in two is no longer recognized.
    """
    text = error if isinstance(error, str) else _formatted(error)
    length = len(text) if isinstance(error, str) else ERROR_CHARACTERS_MAX  # a traceback ends with its main point
    if not (text := text[: length + _LOOKAHEAD_CHARACTERS]):
        return ""
    try:
        secrets = set[str]().union(*(binding.searched_in_errors() for binding in bindings))
        hidden = _find(*_index(secrets, text), text)
    except RecursionError:
        return _ALL_HIDDEN
    # Both kinds are found in the original text. Replacing one kind first could make the other unrecognizable.
    for url in _URL_PASSWORD.finditer(text) if "@" in text else ():
        start, end = url.end(1), url.end() - len("@")
        hidden[start:end] = b"\1" * (end - start)
    return _replace(text, hidden[:length]).encode(errors="replace").decode()


def _formatted(error: BaseException) -> str:
    try:
        return "".join(traceback.format_exception_only(error)).strip()
    except Exception:  # raised by the application's class, as when its ``__getattr__`` is asked for ``__notes__``
        return describe(error)


def without_passwords(text: str) -> str:
    """Replace the password in each URL with the placeholder."""
    return _URL_PASSWORD.sub(rf"\1{HIDDEN}@", text) if "@" in text else text


def holds_secret(value: Any) -> bool:
    """Return whether a value is or contains a secret, whatever its field's annotation says."""
    pending, seen = [value], {}
    while pending:
        if type(value := pending.pop()) in ATOMS or id(value) in seen:
            continue
        seen[id(value)] = value  # a value may contain itself
        if library_of(type(value)):
            fields = fields_of(value.__class__)
            if not all(field.shown for field in fields.values()):
                return True
            pending += [getattr(value, name, None) for name in fields]
        elif type(value) not in _COLLECTIONS + _DICTS and is_secret(type(value)):
            return True
        elif isinstance(value, _COLLECTIONS + _DICTS):
            pending += [*value, *value.values()] if isinstance(value, _DICTS) else value
    return False


def _is_short(secret: str) -> bool:
    return len(secret) <= SHORT_CHARACTERS_MAX and secret.isascii() and (secret.isdigit() or secret.isalpha())


def quotes(reason: str, secret: str) -> bool:
    """Return whether a message contains a secret."""
    if _is_short(secret):
        return secret in reason and ("\\" in reason or secret in re.findall("[0-9]+|[A-Za-z]+", reason))
    return bool(secret) and (secret in reason or repr(secret)[1:-1] in reason)


def texts_of(value: Any, *, keys: bool = False) -> Iterator[str]:
    """Iterate over the texts as which a secret value or a part of it, optionally its dict keys, may appear."""
    if hasattr(value, "get_secret_value"):
        value = value.get_secret_value()
    if isinstance(value, str):
        yield value.strip()
        if not may_be_json(value):
            yield value
            return
        *_, value = interpretations(value)
    if isinstance(value, _COLLECTIONS + _DICTS):
        for item in [*value.values(), *(value if keys else ())] if isinstance(value, _DICTS) else value:
            yield from texts_of(item, keys=keys)
    elif isinstance(value, bytes):
        yield repr(value)[2:-1]
    elif isinstance(value, str | int | float):
        with contextlib.suppress(ValueError):  # str() rejects an int with thousands of digits
            yield str(value)


def redact(text: str, secrets: Iterable[object]) -> str:
    """Replace each of the secrets in a text with a placeholder, including its quoted and URL-encoded forms."""
    return redactor(secrets, only_for=text)(text)


def redactor(secrets: Iterable[object], only_for: str = "") -> Callable[[str], str]:
    """Return a function that does what :func:`redact` does, and is faster for several texts."""
    try:
        by_fragment, lengths = _index(parts_of(secrets), only_for)
    except RecursionError:
        return lambda _: _ALL_HIDDEN
    return lambda text: _replace(text, _find(by_fragment, lengths, text))


def _index(plain: set[str], only_for: str) -> tuple[dict[str, list[str]], set[int]]:
    """Return the spellings of the secrets, indexed by their starts and ends, and the lengths of those fragments."""
    # A traceback indents every line of the exceptions in a group, which splits a secret such as a PEM key.
    margins = set(_GROUP_MARGIN.findall(only_for))
    indented = {margin.join(secret.splitlines(keepends=True)) for margin in margins for secret in plain}
    by_fragment: dict[str, list[str]] = {}
    for spelling in indented.union(spelling for secret in plain for spelling in _spellings(secret)):
        for fragment in {spelling[:FRAGMENT_CHARACTERS_MIN], spelling[-FRAGMENT_CHARACTERS_MIN:]}:
            by_fragment.setdefault(fragment, []).append(spelling)
    return by_fragment, set(map(len, by_fragment))


def parts_of(secrets: Iterable[object], is_secret_key: _KeyTest = None) -> set[str]:
    """Return the texts that the secrets consist of, and the password of each URL among them.

    ``is_secret_key`` is called with each entry of a dict that is not itself a secret. By default, every key is secret.
    """
    found: set[str] = set()
    _add_parts(secrets, found, is_secret_key)
    for text in [text for text in found if "@" in text]:
        with contextlib.suppress(ValueError):
            password = urllib.parse.urlsplit(text).password or ""
            found |= {password, urllib.parse.unquote(password)}
    return found - {""}


def _find(by_fragment: dict[str, list[str]], lengths: set[int], text: str) -> bytearray:
    """Return a byte for each character of a text, which is 1 if it belongs to a secret. See :func:`_index`."""
    if len(by_fragment) < len(text):
        fragments = {fragment for fragment in by_fragment if fragment in text}
    else:
        fragments = {text[start : start + length] for length in lengths for start in range(len(text))}
    hidden = bytearray(len(text))  # marked first and replaced later, because secrets can overlap
    for spelling in {spelling for fragment in fragments for spelling in by_fragment.get(fragment, ())}:
        for start, end in _beginnings(text, spelling):
            hidden[start:end] = b"\1" * (end - start)
        for start, end in (
            _beginnings(text[::-1], spelling[::-1]) if spelling[-FRAGMENT_CHARACTERS_MIN:] in text else ()
        ):
            hidden[len(text) - end : len(text) - start] = b"\1" * (end - start)
    return hidden


def _replace(text: str, hidden: bytearray) -> str:
    """Replace each run of marked characters with the placeholder. The result ends where ``hidden`` does."""
    if 1 not in hidden:
        return text[: len(hidden)]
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


def _add_parts(secrets: Iterable[Any], found: set[str], is_secret_key: _KeyTest) -> None:
    """Collect the texts in secrets, each of which may be an object such as a URL, or a list of objects."""
    for value in secrets:
        if type(value) is str:
            found.update(texts_of(value) if may_be_json(value) else (value, value.strip()))
        elif hasattr(value, "get_secret_value"):
            _add_parts([value.get_secret_value()], found, None)
        elif library_of(type(value)):
            for name, is_shown in _secret_fields(value.__class__):
                _add_parts([getattr(value, name, None)], found, is_secret_key if is_shown else None)
        elif isinstance(value, _DICTS):
            keys = [key for key, item in [*value.items()] if is_secret_key is None or is_secret_key(key, item)]
            _add_parts([*value.values(), *keys], found, is_secret_key)
        elif isinstance(value, _COLLECTIONS):
            _add_parts(list(value), found, is_secret_key)
        elif isinstance(value, bytes):
            found.update(texts_of([value, value.decode(errors="replace")]))
        elif value is not None and not isinstance(value, bool):
            found.update(texts_of(value if isinstance(value, int) else str(value)))


@functools.lru_cache(256)
def _secret_fields(kind: Any) -> list[tuple[str, bool]]:
    return [(name, one.shown) for name, one in fields_of(kind).items() if not one.shown or is_secret(one.annotation)]


def _spellings(secret: str) -> set[str]:
    if _TOKEN.fullmatch(secret):
        quoted = secret.replace("+", "%2B").replace("=", "%3D")
        return {secret, quoted, quoted.replace("/", "%2F")}
    data = secret.encode(errors="replace")
    escaped = repr(secret)[1:-1], repr(f'"{secret}')[2:-1], repr(data)[2:-1], json.dumps(secret)[1:-1]
    return {
        secret,
        *escaped,
        urllib.parse.quote(data),
        urllib.parse.quote(data, safe=""),
        urllib.parse.quote_plus(data),
    }
