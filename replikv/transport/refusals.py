"""The phrases that peers match on to classify a refused connection.

A refusal is sent as a single string, and 0.7.0 searches it for these phrases. They are therefore part of the
protocol (``docs/format.md``). Build refusals from the constants here, and never reword them.

A refusal also contains names and addresses, which may themselves contain any of the phrases. Read it only with the
functions here. In a new refusal, quote every name with ``!r``, which keeps it out of the classification.

An unquoted name that spells out the sentence of another refusal is ambiguous, and can make ``doctor()`` give that
refusal's advice.
"""

import enum
import re
from dataclasses import dataclass
from typing import Final

from replikv.errors import AuthenticationError
from replikv.transport.wire import DeclinedError, RefusedError

__all__ = [
    "AUTHENTICATES_BY",
    "CERTIFICATE",
    "DIALED_AS",
    "FORCE",
    "FORGOTTEN",
    "FOR_SILENCE",
    "SAME_SECRET",
    "TLS",
    "UNAUTHENTICATED",
    "UNVERIFIED",
    "Cause",
    "Refused",
    "Rejection",
    "code_of",
    "has_phrase",
    "is_rejection",
    "not_incarnation",
    "with_force_flag",
]


class Refused(enum.StrEnum):
    """The code at the start of a membership-related refusal. The code determines how the rejected peer reacts."""

    CLUSTER = "wrong-cluster"
    INCARNATION = "wrong-incarnation"
    NODE_ID = "node-id-taken"
    REMOVED = "removed"
    MACHINE = "machine-missing"
    REJOINING = "rejoining"


FOR_SILENCE: Final = "it was silent for too long"
"""The explanation that follows the ``Refused.REMOVED`` code when the leader removed the member for being unreachable. A
member that receives this refusal rejoins the cluster."""
FORGOTTEN: Final = "the cause is not known"
"""The explanation that follows the ``Refused.REMOVED`` code when the log entry that removed the member has been
compacted away."""
FORCE: Final = "force=True"
"""The hint that the leader adds to a refusal when the membership change could be forced. The CLI replaces the hint with
``--force``."""

DIALED_AS: Final = "was dialed as"
CERTIFICATE: Final = "certificate"
TLS: Final = "TLS"
SAME_SECRET: Final = "same secret"  # noqa: S105
AUTHENTICATES_BY: Final = "authenticates by"

UNAUTHENTICATED: Final = "not authenticated: "
"""The prefix that the transport adds to a failed authentication, so that the receiver does not act on its text."""
UNVERIFIED: Final = "the remote peer rejected us without authenticating itself: "
"""Follows :data:`UNAUTHENTICATED` if the rest of the text came from the remote peer."""


def not_incarnation(incarnation: str) -> str:
    """Return the phrase that a refusal uses to name the rejected incarnation.

    A peer ignores a ``Refused.INCARNATION`` refusal unless the refusal names the peer's own incarnation.
    """
    return f"not {incarnation[:8]}"


class Cause(enum.Enum):
    """The reason why two peers cannot connect."""

    WRONG_CLUSTER = enum.auto()
    TLS = enum.auto()
    SECRET = enum.auto()
    WRONG_ADDRESS = enum.auto()
    """A different node responded at the member's address."""
    WRONG_INCARNATION = enum.auto()
    OTHER = enum.auto()


_QUOTED: Final = r"""(?<!\w)(?:'(?:[^'\\]|\\.)*+(?:'|\\?$)|"(?:[^"\\]|\\.)*+(?:"|\\?$))"""
"""Matches the ``repr`` of a string. The closing quote is missing if the handshake truncated the reason there."""

_FORMS: Final = {
    # These start with an unquoted node id, so only their end identifies them.
    rf" do not know the {SAME_SECRET}: configure both the same way$": Cause.SECRET,
    rf" {AUTHENTICATES_BY} .+': configure both the same way$": Cause.SECRET,
    r"\d: upgrade the older peer$": Cause.OTHER,
    r" id of both sides: [a-z, ]+ dials itself$": Cause.OTHER,
    r" purpose '[\w-]*'$": Cause.OTHER,
    r" has \d+ channels open$": Cause.OTHER,
    # These have unquoted names further on.
    rf"^the address of {_QUOTED} cannot be dialed: ": Cause.OTHER,
    rf"^{_QUOTED} sent a {CERTIFICATE} for ": Cause.TLS,
    # The lookahead excludes a code that is followed by a quoted name, which could contain the whole sentence.
    rf"""^(?![\w-]+: (?:(?! {DIALED_AS} ).)*['"]).+ {DIALED_AS} .+ but is """: Cause.WRONG_ADDRESS,
}
"""Patterns for the refusals that have unquoted names and no code."""

_PHRASES: Final = {
    DIALED_AS: Cause.WRONG_ADDRESS,
    CERTIFICATE: Cause.TLS,
    TLS: Cause.TLS,
    SAME_SECRET: Cause.SECRET,
    AUTHENTICATES_BY: Cause.SECRET,
}
"""Classifies the remaining reasons, which come from the TLS layer, a custom transport or a later release."""


def code_of(reason: str) -> Refused | None:
    """Return the code of a refusal, or None if it has none. A node id at the start is not mistaken for a code."""
    try:
        code = Refused(reason.partition(":")[0])
    except ValueError:
        return None
    return None if _cause_by_form(reason) else code


def has_phrase(reason: str, phrase: str) -> bool:
    """Return whether a refusal contains the phrase outside its quoted names."""
    return phrase in re.sub(_QUOTED, "''", reason)


def with_force_flag(reason: str) -> str:
    """Return the reason for a denied request, with the CLI's ``--force`` in place of the :data:`FORCE` hint."""
    if reason.endswith(f", or use {FORCE}"):
        return reason.removesuffix(FORCE) + "--force"
    return re.sub(rf"^(no change can be committed, not even with) {FORCE}", r"\1 --force", reason)


def _cause_by_form(reason: str) -> Cause | None:
    return next((cause for pattern, cause in _FORMS.items() if re.search(pattern, reason)), None)


def _without_prefixes(reason: str) -> str:
    return reason.removeprefix(UNAUTHENTICATED).removeprefix(UNVERIFIED)


@dataclass(frozen=True, slots=True)
class Rejection:
    """The reason for a refused connection, together with its classified cause."""

    cause: Cause
    reason: str

    @classmethod
    def parse(cls, reason: str) -> Rejection:
        """Classify a refusal."""
        if code_of(reason) is Refused.INCARNATION:  # only if authenticated, because it leads to the advice to recover
            return cls(Cause.WRONG_INCARNATION, reason)
        text = _without_prefixes(reason)
        if code := code_of(text):
            return cls(Cause.WRONG_CLUSTER if code is Refused.CLUSTER else Cause.OTHER, reason)
        by_phrase = (cause for phrase, cause in _PHRASES.items() if has_phrase(text, phrase))
        return cls(_cause_by_form(text) or next(by_phrase, Cause.OTHER), reason)

    @property
    def has_tls_on_one_side(self) -> bool:
        """Whether only one of the peers uses TLS.

        A peer without TLS answers a TLS handshake with a ``protocol_version`` alert, and is refused in plain text.
        """
        text = _without_prefixes(self.reason)
        if self.cause is not Cause.TLS or _cause_by_form(text):
            return False
        return has_phrase(text, "ALERT_PROTOCOL_VERSION") or has_phrase(text, f"uses {TLS}, but")


def is_rejection(error: Exception) -> bool:
    """Return whether a call failed because of either side's credentials, including the names in a certificate."""
    if isinstance(refusal := error.__cause__, RefusedError | DeclinedError):
        return Rejection.parse(str(refusal)).cause is Cause.TLS
    return isinstance(error, AuthenticationError)
