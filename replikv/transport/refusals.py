"""Why a connection or a membership request was refused: a code for the receiver, and a text for people.

A transport carries a refusal as one opaque string, so the code travels in a tag at its start (``docs/format.md``). The
text never affects what a peer does, and may be reworded.
"""

import enum
import re
from dataclasses import dataclass
from typing import Final
from urllib.parse import parse_qsl, urlencode

from replikv.transport.version1 import prose

__all__ = ["TLS_CODES", "UNAUTHENTICATED", "Refusal", "Refused", "Removal"]


class Refused(enum.StrEnum):
    """The code of a refusal. The values are part of the protocol."""

    CLUSTER = "wrong-cluster"
    INCARNATION = "wrong-incarnation"
    NODE_ID = "node-id-taken"
    REMOVED = "removed"
    MACHINE = "machine-missing"
    REJOINING = "rejoining"
    ADDRESS = "wrong-address"
    """A different node responded at the member's address."""
    SECRET = "wrong-secret"  # noqa: S105
    CERTIFICATE = "wrong-certificate"
    TLS_ON_ONE_SIDE = "tls-on-one-side"
    UNLESS_FORCED = "unless-forced"
    """The membership change is risky, but would be made with ``force=True``."""
    OTHER = "other"
    """Any other cause, including a later release's codes. The refused peer only tries again."""


class Removal(enum.StrEnum):
    """Why a member was removed. The values are part of the protocol."""

    REQUESTED = "requested"
    SILENT = "silent"
    """The leader could not reach the member, which therefore rejoins."""
    FORGOTTEN = "forgotten"
    """The log entry that removed the member has been compacted away."""


TLS_CODES: Final = frozenset({Refused.CERTIFICATE, Refused.TLS_ON_ONE_SIDE})

UNAUTHENTICATED: Final = "not authenticated"
"""How a transport starts the reason for a failed authentication, so that the receiver does not act on the rest."""

INCARNATION_CHARACTERS: Final = 8
"""How much of an incarnation identifies it in a refusal."""

_SHOWN: Final = frozenset(
    {Refused.CLUSTER, Refused.INCARNATION, Refused.NODE_ID, Refused.REMOVED, Refused.MACHINE, Refused.REJOINING}
)
"""The codes that messages start with, so that an operator can look them up."""

_TAGGED: Final = re.compile(r"""[^\['"]{0,64}\[(code=[^\]\s]{1,200})\] (.*)""", re.DOTALL)
"""Matches a tag and the text. Whatever precedes the tag is for 0.7.0."""


@dataclass(frozen=True, slots=True)
class Refusal:
    """A refusal. ``str()`` gives the message for logs and errors."""

    code: Refused
    text: str
    removal: Removal = Removal.REQUESTED
    """With ``Refused.REMOVED``, the cause of the removal."""
    incarnation: str = ""
    """With ``Refused.INCARNATION``, the refused incarnation, or its start."""

    def __str__(self) -> str:
        if self.code is Refused.UNLESS_FORCED:
            return self.with_hint("force=True")
        return f"{self.code}: {self.text}" if self.code in _SHOWN else self.text

    def with_hint(self, how_to_force: str) -> str:
        """Return the message of a ``Refused.UNLESS_FORCED`` refusal, given the option that forces the change."""
        return f"{self.text}, or use {how_to_force}"

    def is_about(self, incarnation: str) -> bool:
        """Return whether this is the refused incarnation. A late refusal may be about the peer's previous one."""
        return self.incarnation[:INCARNATION_CHARACTERS] == incarnation[:INCARNATION_CHARACTERS]

    def to_wire(self) -> str:
        """Return the string that a transport carries."""
        fields = {"code": self.code.value}
        if self.code is Refused.REMOVED:
            fields["removal"] = self.removal.value
        if self.incarnation:
            fields["incarnation"] = self.incarnation[:INCARNATION_CHARACTERS]
        before, after = prose.additions(fields, self.text)
        return f"{before}[{urlencode(fields, errors='replace')}] {self.text}{after}"

    @classmethod
    def from_wire(cls, reason: str) -> Refusal:
        """Decode any string.

        Invariant: a reason that is not authenticated has no code that makes a peer stop, rejoin or recover.
        """
        is_trusted = not reason.startswith(UNAUTHENTICATED)
        claimed = reason if is_trusted else reason.removeprefix(UNAUTHENTICATED).lstrip(": ")
        if tagged := _TAGGED.fullmatch(claimed):
            fields = dict(parse_qsl(tagged[1]))
            text = prose.without_additions(fields, tagged[2])
        else:
            fields, text = prose.classify(claimed)
        code, removal = fields.get("code", ""), fields.get("removal", "")
        refusal = cls(
            Refused(code) if code in Refused else Refused.OTHER,
            text,
            Removal(removal) if removal in Removal else Removal.REQUESTED,
            fields.get("incarnation", ""),
        )
        if is_trusted:
            return refusal
        shown = f"{UNAUTHENTICATED}: {refusal}" if tagged else reason
        is_credentials = refusal.code is Refused.SECRET or refusal.code in TLS_CODES
        return cls(refusal.code if is_credentials else Refused.OTHER, shown)
