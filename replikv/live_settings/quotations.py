"""Decides which parts of a field's secrets and credentials are searched for in error texts.

A listing loses little by hiding too much. An error is garbled by it, so the parts that many texts share are left out.
"""

import re
from collections.abc import Iterator
from typing import Any, Final

from replikv.masking import FRAGMENT_CHARACTERS_MIN, HIDDEN, SHORT_CHARACTERS_MAX, holds_secret, parts_of

__all__ = ["credential_texts", "declared_texts"]

_URL: Final = re.compile(
    r"[a-z][a-z0-9+.:-]{0,40}://(?P<rest>(?P<login>[^/?#]+@|([^/?#:]+:|[^/?#:.]+[/#]).+@)?"
    r"(?P<host>\[[^]]*]|[\w.-]*)(:\d+(?!\w))?(?P<path>.*))",
    re.DOTALL,
)

_DESCRIPTIVE: Final = re.compile(
    r"(?!.*(secret|credential|pass|pwd|key|salt|token.*api)).*(api_?(v\d+_?)?(str|path|prefix|root)?|(algorithm|audience|class"
    r"|issuer|level|location|method|mode|model|provider|region|scheme|scope|strategy|type|version)s?)(?<!api)",
    re.IGNORECASE,
)
"""A name that describes something other than a credential, as ``SMTP_AUTH_STRATEGY`` does."""

_GENERATED: Final = re.compile(r"[^\w ./-]|\d[A-Za-z]\w|\d{4}|[A-Za-z]{16}|[a-z][A-Z].*[a-z][A-Z]")
"""Signs that a text is more than plain words, such as ``eu-west-1`` or ``HS256``."""

_TOKEN: Final = re.compile(
    r"(?<![\w-])(?=[\w-]*[a-z][A-Z])[\w-]{20,}|(?<![A-Za-z0-9])(?=[A-Za-z]*\d|[A-Za-z]*[a-z][A-Z])[A-Za-z0-9]{14,}"
)
"""A run of random characters, which is masked even in a host name or a dict key."""


def declared_texts(secrets: list[Any], *, is_opaque: bool) -> set[str]:
    """Return the texts that would reveal declared secrets. If ``is_opaque`` is true, even dict keys are secret."""
    parts = parts_of(secrets, None if is_opaque else _is_secret_key)
    return {_end_of(text, url["rest"]) if (url := _URL.match(text)) else text for text in parts}


def credential_texts(credentials: list[Any], name: str) -> set[str]:
    """Return the texts that would reveal credentials. ``name`` is the field's, if its whole value is the credential."""
    parts = parts_of(credentials, _is_secret_key) - {HIDDEN}
    is_flat = all(type(item) is str for each in credentials for item in (each if type(each) is list else [each]))
    if _DESCRIPTIVE.fullmatch(name) and is_flat and not any(map(_GENERATED.search, parts)):
        return set()
    urls = [url for text in parts if "://" in text and (url := _URL.match(text))]
    texts = parts.difference(url.string for url in urls).union(*map(_private_parts, urls))
    return {text for text in texts if len(text) > SHORT_CHARACTERS_MAX}


def _is_secret_key(key: Any, item: Any) -> bool:
    """A dict's keys usually name its values, but a table such as ``api_keys`` can also map tokens to their owners."""
    if type(key) is not str:
        return not holds_secret(item) or holds_secret(key)
    if len(key) < FRAGMENT_CHARACTERS_MIN and not _GENERATED.search(key):
        return False
    return _TOKEN.search(key) is not None or not (item is HIDDEN or holds_secret(item))


def _private_parts(url: re.Match[str]) -> Iterator[str]:
    """Yield a URL's password, a user or host name that may be a token, and a path that is more than an API's root."""
    user, has_password, password = (url["login"] or "").partition(":")
    yield password.removesuffix("@")
    if not has_password or _GENERATED.search(user):
        yield user
    yield from _TOKEN.findall(url["host"])
    if not re.fullmatch(r"(/api)?(/v\d+)?", path := url["path"].rstrip("/")):
        yield _end_of(url.string.rstrip("/"), path)


def _end_of(url: str, end: str) -> str:
    """Extend the end of a URL if it is so short, like ``/app``, that other texts would contain it by chance."""
    return url[-max(len(end), FRAGMENT_CHARACTERS_MIN) :]
