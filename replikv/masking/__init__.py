"""Masks secret settings and the passwords in URLs in a text, such as an error message.

Whatever stores, shows or logs the text of an application's exception passes it through :func:`error_text`.
"""

import collections
import contextlib
import functools
import re
import traceback
import types
import urllib.parse
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, Protocol

from replikv.introspection.conversion import interpretations, may_be_json
from replikv.introspection.fields import ATOMS, fields_of, is_secret, library_of
from replikv.masking.search import FRAGMENT_CHARACTERS_MIN, SHORT_CHARACTERS_MAX, SecretSet, is_short
from replikv.process.logs import describe

__all__ = [
    "DICTS",
    "FRAGMENT_CHARACTERS_MIN",
    "HIDDEN",
    "SHORT_CHARACTERS_MAX",
    "SecretSet",
    "error_text",
    "holds_secret",
    "parts_of",
    "quotes",
    "redact",
    "redactor",
    "secret_value_of",
    "texts_of",
    "without_passwords",
]

HIDDEN: Final = "**********"
"""The placeholder displayed instead of a secret, as in pydantic."""

_ALL_HIDDEN: Final = "the error is hidden because it may contain a secret"

ERROR_CHARACTERS_MAX: Final = 32_000
"""How much of an exception is kept. Masking runs in an event loop, and an error may quote a whole response body."""

_LOOKAHEAD_CHARACTERS: Final = 1_001
"""How far to read past that limit to recognize a secret that crosses it: the longest URL password, and its ``@``."""

# A bracket starts an IPv6 address, digits alone are a port, and a quote before a comma ends a string in JSON.
_URL_PASSWORD: Final = re.compile(
    r"""(://(?!\[)(?:(?!"[,}\]])[^\s/:]){0,200}:)(?!\d+(?:[/,?]|["'][,)}\]]|$))\S{1,1000}@"""
)

_COLLECTIONS: Final = (list, tuple, set, frozenset, collections.deque)

DICTS: Final = (dict, frozendict, types.MappingProxyType, collections.ChainMap, collections.UserDict)
"""The mappings that are searched for secrets. Another one, such as a store, may run any code when it is iterated."""

type _KeyTest = Callable[[Any, Any], bool] | None


class HasSecrets(Protocol):
    """The settings objects that are bound to a cluster."""

    def find(self, text: str) -> bytearray | None:
        """Implement :meth:`SecretSet.find`, or return None if the secrets cannot be determined."""


def error_text(error: BaseException | str, secrets: HasSecrets | None = None) -> str:
    """Return an error as text that is safe to store, show or log. Thread-safe.

    The passwords in URLs and the given secrets are replaced with the placeholder. An exception is described by the
    start of its type, message and notes, while a text is kept whole. Shorten the result, never the argument, because a
    secret that is cut in two may no longer be recognized.
    """
    text = error if isinstance(error, str) else _formatted(error)
    length = len(text) if isinstance(error, str) else ERROR_CHARACTERS_MAX  # a traceback ends with its main point
    if not (text := text[: length + _LOOKAHEAD_CHARACTERS]):
        return ""
    if (hidden := bytearray(len(text)) if secrets is None else secrets.find(text)) is None:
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
        elif type(value) not in _COLLECTIONS + DICTS and is_secret(type(value)):
            return True
        elif isinstance(value, _COLLECTIONS + DICTS):
            pending += [*value, *value.values()] if isinstance(value, DICTS) else value
    return False


def quotes(reason: str, secret: str) -> bool:
    """Return whether a message contains a secret."""
    if is_short(secret):
        return secret in reason and ("\\" in reason or secret in re.findall("[0-9]+|[A-Za-z]+", reason))
    return bool(secret) and (secret in reason or repr(secret)[1:-1] in reason)


def secret_value_of(wrapper: Any) -> Any:
    """Return what a wrapper holds, or None while it refuses to say, in which case no new error can quote it either."""
    try:
        return wrapper.get_secret_value()
    except RecursionError:
        raise
    except Exception:
        return None


def texts_of(value: Any, *, keys: bool = False) -> Iterator[str]:
    """Iterate over the texts as which a secret value or a part of it, optionally its dict keys, may appear."""
    if hasattr(value, "get_secret_value"):
        value = secret_value_of(value)
    if isinstance(value, str):
        yield value.strip()
        if not may_be_json(value):
            yield value
            return
        *_, value = interpretations(value)
    if isinstance(value, _COLLECTIONS + DICTS):
        for item in [*value.values(), *(value if keys else ())] if isinstance(value, DICTS) else value:
            yield from texts_of(item, keys=keys)
    elif isinstance(value, bytes):
        yield repr(value)[2:-1]
    elif isinstance(value, str | int | float):
        with contextlib.suppress(ValueError):  # str() rejects an int with thousands of digits
            yield str(value)


def redact(text: str, secrets: Iterable[object]) -> str:
    """Replace each of the secrets in a text with a placeholder, including its escaped and abbreviated forms."""
    return redactor(secrets)(text)


def redactor(secrets: Iterable[object]) -> Callable[[str], str]:
    """Return a function that does what :func:`redact` does, and is faster for several texts."""
    try:
        texts = SecretSet(parts_of(secrets))
    except RecursionError:
        return lambda _: _ALL_HIDDEN
    return lambda text: _replace(text, texts.find(text))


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


def _replace(text: str, hidden: bytearray) -> str:
    """Replace each run of marked characters with the placeholder. The result ends where ``hidden`` does."""
    if 1 not in hidden:
        return text[: len(hidden)]
    return "".join(
        HIDDEN if hidden[run.start()] else text[run.start() : run.end()] for run in re.finditer(b"\0+|\1+", hidden)
    )


def _add_parts(secrets: Iterable[Any], found: set[str], is_secret_key: _KeyTest) -> None:
    """Collect the texts in secrets, each of which may be an object such as a URL, or a list of objects."""
    for value in secrets:
        if type(value) is str:
            found.update(texts_of(value) if may_be_json(value) else (value, value.strip()))
        elif hasattr(value, "get_secret_value"):
            _add_parts([secret_value_of(value)], found, None)
        elif library_of(type(value)):
            for name, is_shown in _secret_fields(value.__class__):
                _add_parts([getattr(value, name, None)], found, is_secret_key if is_shown else None)
        elif isinstance(value, DICTS):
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
