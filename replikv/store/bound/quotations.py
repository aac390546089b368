"""Decides which parts of a field's secrets and credentials are searched for in error texts.

A listing loses little by hiding too much. An error is garbled by it, so the parts that many texts share are left out.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final

from replikv.store.bound.secrets import FRAGMENT_CHARACTERS_MIN, HIDDEN, SHORT_CHARACTERS_MAX, holds_secret, parts_of

__all__ = ["credential_texts", "declared_texts"]

_URL: Final = re.compile(
    r"[a-z][a-z0-9+.:-]{0,40}://(?P<rest>(?P<login>[^/?#]+@)?(\[[^]]*]|[\w.-]*)(:\d+(?!\w))?(?P<path>.*))", re.DOTALL
)

_DESCRIPTIVE: Final = re.compile(
    r"(api_?v\d+(_?(str|path|prefix))?|(algorithm|audience|class|issuer|location|method|mode|model|name|region|scheme"
    r"|scope|strategy|type|version)s?)$",
    re.IGNORECASE,
)
"""The end of a name that describes something other than a credential, as in ``SMTP_AUTH_STRATEGY``."""

_GENERATED: Final = re.compile(r"[@?={]|\d[A-Za-z]|\d{4}|[A-Za-z]{16}")
"""Signs that a text is or contains a token, as opposed to words such as ``eu-west-1`` or ``HS256``."""


def declared_texts(secrets: list[Any], *, is_opaque: bool) -> set[str]:
    """Return the texts that would reveal declared secrets. If ``is_opaque`` is true, even dict keys are secret."""
    parts = parts_of(secrets, None if is_opaque else _is_secret_key)
    return {_end_of(text, url["rest"]) if (url := _URL.match(text)) else text for text in parts}


def credential_texts(credentials: list[Any], name: str) -> set[str]:
    """Return the texts that would reveal credentials. ``name`` is the field's, if its whole value is the credential."""
    parts = parts_of(credentials, _is_secret_key) - {HIDDEN}
    is_flat = all(type(item) is str for each in credentials for item in (each if type(each) is list else [each]))
    if _DESCRIPTIVE.search(name) and is_flat and not any(":" in text or _GENERATED.search(text) for text in parts):
        return set()
    urls = [url for text in parts if "://" in text and (url := _URL.match(text))]
    texts = parts.difference(url.string for url in urls).union(*map(_private_parts, urls))
    return {text for text in texts if len(text) > SHORT_CHARACTERS_MAX}


def _is_secret_key(key: Any, item: Any) -> bool:
    """A dict's keys usually name its values, but a table such as ``api_keys`` can also map tokens to their owners."""
    if type(key) is not str:
        return holds_secret(key)
    return _GENERATED.search(key) is not None and item is not HIDDEN and not holds_secret(item)


def _private_parts(url: re.Match[str]) -> Iterator[str]:
    """Yield a URL's path, and its login if the user may be a token. :func:`parts_of` finds the password."""
    user, has_password, _ = (url["login"] or "").partition(":")
    if not has_password or _GENERATED.search(user):
        yield user
    if path := url["path"].rstrip("/"):
        yield _end_of(url.string.rstrip("/"), path)


def _end_of(url: str, end: str) -> str:
    """Extend the end of a URL if it is so short, like ``/app``, that other texts would contain it by chance."""
    return url[-max(len(end), FRAGMENT_CHARACTERS_MIN) :]
