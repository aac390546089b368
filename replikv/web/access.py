"""Decides what a request may do, based on the application's ``authorize`` callback and the token."""

import dataclasses
import hmac
from typing import Final

from starlette.datastructures import Headers

from replikv.errors import ConfigurationError
from replikv.live_settings.attribution import AUTHOR_CHARACTERS_MAX

__all__ = ["Access", "DeniedError", "Policy", "Visitor", "is_from_page"]

TOKEN_CHARACTERS_MIN: Final = 16

TOKEN_AUTHOR: Final = "token holder"  # noqa: S105 - a label
"""The author of a change that was made with the token and without a login."""


@dataclasses.dataclass(frozen=True, slots=True)
class Access:
    """The result of an ``authorize`` callback that admits a user: ``Access("viewer")`` or ``Access(name, write=True)``.

    Raises ConfigurationError if the name is empty or ``write`` is not a bool.
    """

    name: str
    """The name that the dashboard displays and records in the history of settings."""

    write: bool = dataclasses.field(default=False, kw_only=True)
    """Whether the user may change settings, keys and jobs."""

    def __post_init__(self) -> None:
        if not isinstance(self.name, str) or not self.name.strip():  # type: ignore[redundant-expr]
            raise ConfigurationError("Access needs the user's name as a non-empty string; return None to deny access")
        if not isinstance(self.write, bool):
            raise ConfigurationError(f"write must be True or False, not a {type(self.write).__name__}")


class DeniedError(Exception):
    """The request is not allowed. The message is shown to the user."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


@dataclasses.dataclass(frozen=True, slots=True)
class Visitor:
    """The sender of one request, who is at least allowed to load the static files."""

    name: str | None
    read_denial: str | None
    """The message that a read would be rejected with, or None if reads are allowed."""
    write_denial: tuple[int, str] | None
    """The status and message that a write would be rejected with, or None if writes are allowed."""

    @property
    def author(self) -> str:
        """The name to record in the history."""
        return (self.name or TOKEN_AUTHOR)[:AUTHOR_CHARACTERS_MAX]

    def check_read(self) -> None:
        """Raise DeniedError unless the visitor may read the cluster's data."""
        if self.read_denial is not None:
            raise DeniedError(401, self.read_denial)

    def check_write(self) -> None:
        """Raise DeniedError unless the visitor may make changes."""
        self.check_read()
        if self.write_denial is not None:
            raise DeniedError(*self.write_denial)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Policy:
    """The dashboard's access options, as described in ``status_page``."""

    has_login: bool
    token: str | None = dataclasses.field(default=None, repr=False)
    private: bool = True
    read_only: bool = False

    def __post_init__(self) -> None:
        if self.token is not None and len(self.token) < TOKEN_CHARACTERS_MIN:
            raise ConfigurationError(
                f"the token must have at least {TOKEN_CHARACTERS_MIN} characters; use secrets.token_urlsafe()"
            )
        if self.private and self.token is None and not self.has_login:
            raise ConfigurationError(
                "the dashboard needs a login or a token: pass authorize= to use your application's login, or token="
                " with a secret from secrets.token_urlsafe(); to let anyone who can reach it read the map, pass"
                " private=False"
            )

    @property
    def is_writable(self) -> bool:
        """Whether anyone at all can make changes."""
        return not self.read_only and (self.has_login or self.token is not None)

    def admit(self, verdict: object, method: str, headers: Headers) -> Visitor:
        """Return the visitor, given the result of ``authorize`` (True if there is no such callback).

        Raise DeniedError if the request is rejected, and ConfigurationError if the result makes no sense.
        """
        name, may_write = _interpret(verdict)
        has_token = self.token is not None and _has_token(headers, self.token)
        if self.has_login and method not in {"GET", "HEAD"} and not (has_token or is_from_page(headers)):
            raise DeniedError(403, "Changes require the header 'Replikv-Request: 1', which protects against CSRF.")
        if not self.is_writable:
            denial = 403, "This dashboard is read-only."
        elif may_write or has_token:
            denial = None
        elif not self.has_login:
            denial = 401, "Changes require the token that the dashboard was started with."
        elif name is None:
            denial = 403, "Changes require a user name for the history, but authorize returned True instead of a name."
        else:
            denial = 403, "You have read-only access to this dashboard."
        may_read = has_token or self.token is None or not self.private
        return Visitor(name, read_denial=None if may_read else _without_token(headers), write_denial=denial)


def _without_token(headers: Headers) -> str:
    if "replikv-token" in headers:  # 'replikv page' makes a new one at each start
        return "This dashboard is private, and your token is not valid. Open it using the link with its current token."
    return "This dashboard is private. Open it using the link that contains the token."


def is_from_page(headers: Headers) -> bool:
    """Return whether the dashboard's own script sent the request. Browsers let no other site set this header."""
    return headers.get("replikv-request") == "1"


def _interpret(verdict: object) -> tuple[str | None, bool]:
    """Return the user's name and whether they may write."""
    match verdict:
        case Access():
            return verdict.name, verdict.write
        case True:
            return None, False
        case str() if verdict.strip():
            return verdict, True
        case None | False | str():
            raise DeniedError(403, "You do not have access to this dashboard. Log in, then reload the page.")
    # Truthiness would be a dangerous guess: Django's AnonymousUser is truthy, for example.
    raise ConfigurationError(
        f"authorize returned an object of type {type(verdict).__name__}; return the user's name or a"
        " replikv.web.Access to allow the request, or None or a response to deny it"
    )


def _has_token(headers: Headers, token: str) -> bool:
    """Return whether the request carries the token, as ``Replikv-Token: TOKEN`` or ``Authorization: Bearer TOKEN``."""
    expected = {"replikv-token": token, "authorization": f"Bearer {token}"}
    return any(hmac.compare_digest(headers.get(name, "").encode(), text.encode()) for name, text in expected.items())
