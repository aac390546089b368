"""Translates between the fields of a refusal's tag and the English by which 0.7.0 classifies refusals.

A refusal also contains names and addresses, which may themselves contain any of the phrases, so quoted text is ignored.
An unquoted name that spells out the sentence of another refusal is ambiguous, and can make ``doctor()`` give that
refusal's advice.
"""

import re
from collections.abc import Mapping
from typing import Final

__all__ = ["additions", "classify", "without_additions"]

_CODES: Final = ("wrong-cluster", "wrong-incarnation", "node-id-taken", "removed", "machine-missing", "rejoining")
"""The codes that 0.7.0 knows. It expects them at the start, followed by a colon."""

_REMOVALS: Final = {"silent": "it was silent for too long", "forgotten": "the cause is not known"}

_FORCE: Final = ", or use force=True"

_PHRASES: Final = (
    ("wrong-address", "was dialed as"),
    ("tls-on-one-side", "uses TLS, but"),
    ("tls-on-one-side", "ALERT_PROTOCOL_VERSION"),
    ("wrong-certificate", "certificate"),
    ("wrong-certificate", "TLS"),
    ("wrong-secret", "same secret"),
    ("wrong-secret", "authenticates by"),
)
"""The phrases that stand for the other codes, in order of precedence."""

_QUOTED: Final = r"""(?<!\w)(?:'(?:[^'\\]|\\.)*+(?:'|\\?$)|"(?:[^"\\]|\\.)*+(?:"|\\?$))"""
"""Matches the ``repr`` of a string. The closing quote is missing if the handshake truncated the reason there."""

_FORMS: Final = {
    # These start with an unquoted node id, so only their end identifies them.
    r" do not know the same secret: configure both the same way$": "wrong-secret",
    r" authenticates by .+': configure both the same way$": "wrong-secret",
    r"\d: upgrade the older peer$": "other",
    r" id of both sides: [a-z, ]+ dials itself$": "other",
    r" purpose '[\w-]*'$": "other",
    r" has \d+ channels open$": "other",
    # These have unquoted names further on.
    rf"^the address of {_QUOTED} cannot be dialed: ": "other",
    rf"^{_QUOTED} sent a certificate for ": "wrong-certificate",
    # The lookahead excludes a code that is followed by a quoted name, which could contain the whole sentence.
    r"""^(?![\w-]+: (?:(?! was dialed as ).)*['"]).+ was dialed as .+ but is """: "wrong-address",
}
"""Patterns for the refusals that have unquoted names and no code."""

_CLASSIFIED_CHARACTERS_MAX: Final = 1000
"""How much of a reason the patterns are applied to, since some take quadratic time. A handshake carries 500."""


def classify(reason: str) -> tuple[dict[str, str], str]:
    """Return the fields that the tag of an untagged refusal would have, and the refusal's text."""
    if reason.endswith(_FORCE):
        return {"code": "unless-forced"}, reason.removesuffix(_FORCE)
    start = reason[:_CLASSIFIED_CHARACTERS_MAX]
    for pattern, code in _FORMS.items():
        if re.search(pattern, start):
            return {"code": code}, reason
    unquoted = _unquoted(start)
    code, _, text = reason.partition(": ")
    if code not in _CODES:
        return {"code": next((code for code, phrase in _PHRASES if phrase in unquoted), "other")}, reason
    fields = {"code": code}
    if code == "removed":
        fields["removal"] = next((name for name, phrase in _REMOVALS.items() if phrase in unquoted), "requested")
    if code == "wrong-incarnation" and (named := re.search(r"\(incarnation .{0,8}, not (.{1,8})\)", unquoted)):
        fields["incarnation"] = named[1]
    return fields, text


def additions(fields: Mapping[str, str], text: str) -> tuple[str, str]:
    """Return what must precede a refusal's tag and follow its text, for 0.7.0 to understand it."""
    code = fields["code"]
    phrases = [phrase for meaning, phrase in _PHRASES if meaning == code]
    phrases += [phrase for name, phrase in _REMOVALS.items() if name == fields.get("removal")]
    phrases += [f"not {fields['incarnation']}"] if fields.get("incarnation", "").isalnum() else []
    before = f"{code}: " if code in _CODES else ""
    if phrases and not any(phrase in _unquoted(text[:400]) for phrase in phrases):  # the rest may be truncated
        before += f"{phrases[0]} "
    return before, _FORCE if code == "unless-forced" else ""


def without_additions(fields: Mapping[str, str], text: str) -> str:
    """Return the text of a tagged refusal as it was before :func:`additions`."""
    return text.removesuffix(_FORCE) if fields.get("code") == "unless-forced" else text


def _unquoted(text: str) -> str:
    return re.sub(_QUOTED, "''", text)
