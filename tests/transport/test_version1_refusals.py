"""0.7.0 classifies refusals by their English. This release reads its refusals, and writes ones that it can read."""

import pytest
from support.mixed_releases import release
from support.releases import LATEST

from replikv.transport.refusals import Refusal, Refused, Removal

UNAUTHENTICATED = "not authenticated: "
CODES = ["wrong-cluster", "wrong-incarnation", "node-id-taken", "removed", "machine-missing", "rejoining"]
PHRASES = [
    "it was silent for too long",
    "the cause is not known",
    "force=True",
    "was dialed as",
    "certificate",
    "TLS",
    "same secret",
    "authenticates by",
]

AWKWARD_NAMES = [
    form.format(text)
    for text in (*CODES, *PHRASES, "uses TLS, but", "ALERT_PROTOCOL_VERSION", "not authenticated")
    for form in ("{}", "{}-1", "{}: 1", "a {} b", "it's {}", "\"' {} \\")
]

WITHOUT_CODE = {
    Refused.SECRET: [
        "{0} and {0} do not know the same secret: configure both the same way",
        "{0} authenticates by 'none', {0} by 'hmac-sha256': configure both the same way",
    ],
    Refused.CERTIFICATE: [
        "{0!r} sent a certificate for {0}, not for {0!r}",
        "no certificate can match the name {0!r}: label empty or too long",
        "the remote peer's certificate was rejected: Hostname mismatch, certificate is not valid for {0!r}.",
    ],
    Refused.ADDRESS: ["{0}:7001 was dialed as {0} but is {0}"],
    Refused.OTHER: [
        "{0} supports peer protocol versions 1 to 1, but {0} supports 2 to 2: upgrade the older peer",
        "{0} is the node id of both sides: give each peer a unique id, and make sure that no peer dials itself",
        "{0} does not recognize the connection purpose 'gossip'",
        "{0} already has 8 channels open",
        "the address of {0!r} cannot be dialed: {0} has no port",
    ],
}


@pytest.mark.parametrize("code", WITHOUT_CODE)
def test_node_ids_do_not_affect_how_a_refusal_without_a_code_is_classified(code):
    for reason in (form.format(name) for form in WITHOUT_CODE[code] for name in AWKWARD_NAMES):
        unauthenticated = Refused.OTHER if code is Refused.ADDRESS else code
        expected = unauthenticated if reason.startswith("not authenticated") else code
        assert Refusal(expected, reason) == Refusal.from_wire(reason)
        assert Refusal(unauthenticated, UNAUTHENTICATED + reason) == Refusal.from_wire(UNAUTHENTICATED + reason)


@pytest.mark.parametrize("code", CODES)
def test_node_ids_do_not_affect_how_a_refusal_with_a_code_is_classified(code):
    for name in AWKWARD_NAMES:
        reason = f"{code}: {name!r} at {name}:7001 is refused"
        refusal = Refusal.from_wire(reason)
        assert (code, reason) == (refusal.code, str(refusal))


def test_a_quoted_name_cannot_hide_a_code_by_imitating_a_whole_refusal():
    for name in (form.format("x") for forms in WITHOUT_CODE.values() for form in forms):
        reason = f"node-id-taken: the process at 127.0.0.1:7001 runs on a copy of {name!r}"
        assert Refused.NODE_ID is Refusal.from_wire(reason).code


def test_a_name_is_not_mistaken_for_the_cause_of_a_removal():
    for name in AWKWARD_NAMES:
        fact = f"removed: {name!r} is not a member of this cluster as of entry 9"
        reasons = {
            f"{fact}: it was silent for too long, and may join again": Removal.SILENT,
            f"{fact} (the cause is not known): it may join again": Removal.FORGOTTEN,
            f"{fact}: it may join again": Removal.REQUESTED,
            f"removed: {name!r}"[:-1]: Removal.REQUESTED,  # truncated by the handshake
        }
        assert reasons == {reason: Refusal.from_wire(reason).removal for reason in reasons}


def test_the_refused_incarnation_is_read_from_the_text():
    reason = "wrong-incarnation: 'b' is registered with a different data directory (incarnation bbbbbbbb, not 01234567)"
    refusal = Refusal.from_wire(reason)
    assert (True, False) == (refusal.is_about("0123456789abcdef"), refusal.is_about("b" * 32))


@pytest.mark.parametrize(
    ("reason", "code"),
    [
        ("this peer uses TLS, but the peer that dialed it does not: configure both the same way", "tls-on-one-side"),
        ("c cannot be reached: bring it back first, or use force=True", "unless-forced"),
        ("force=True is not the leader", "other"),
    ],
)
def test_the_remaining_phrases_have_codes(reason, code):
    refusal = Refusal.from_wire(reason)
    assert (code, reason) == (refusal.code, str(refusal))


@pytest.mark.slow
@pytest.mark.parametrize("text", ["worded in a new way", "x" * 600, "'it was silent for too long' has no 'TLS'"])
def test_the_previous_release_understands_every_code_whatever_the_text(text):
    old = release(LATEST).transport.refusals
    causes = {
        Refused.CLUSTER: old.Cause.WRONG_CLUSTER,
        Refused.INCARNATION: old.Cause.WRONG_INCARNATION,
        Refused.ADDRESS: old.Cause.WRONG_ADDRESS,
        Refused.SECRET: old.Cause.SECRET,
        Refused.CERTIFICATE: old.Cause.TLS,
        Refused.TLS_ON_ONE_SIDE: old.Cause.TLS,
    }
    for code in Refused:
        reason = Refusal(code, text).to_wire()[:500]
        rejection = old.Rejection.parse(reason)
        assert (code if code in CODES else None) == old.code_of(reason)
        assert causes.get(code, old.Cause.OTHER) is rejection.cause
        assert (code is Refused.TLS_ON_ONE_SIDE) == rejection.has_tls_on_one_side
    for removal in Removal:
        reason = Refusal(Refused.REMOVED, text, removal).to_wire()[:500]
        assert (removal is Removal.SILENT) == old.has_phrase(reason, old.FOR_SILENCE)
        assert (removal is Removal.FORGOTTEN) == old.has_phrase(reason, old.FORGOTTEN)
    reason = Refusal(Refused.INCARNATION, text, incarnation="0123456789").to_wire()[:500]
    assert old.has_phrase(reason, old.not_incarnation("0123456789"))
    assert old.with_force_flag(Refusal(Refused.UNLESS_FORCED, text).to_wire()).endswith(", or use --force")
