"""Warnings about certificates that are about to expire."""

import datetime

import pytest
import structlog.testing
import trio
from certificates import contexts

from replikv import Cluster, Settings, TcpTransport
from replikv.demo.ports import HOST, free_ports
from replikv.transport.certificates import Validity, expiry_warning, format_time
from replikv.transport.tls import TlsContexts, complete_handshake
from replikv.transport.wire import RenewalNeededError

DAY_S = 86_400.0
NOW = datetime.datetime.now(datetime.UTC).replace(microsecond=0)
LONG_AGO, SOON = NOW - datetime.timedelta(days=300), NOW + datetime.timedelta(days=5, hours=1)


@pytest.mark.parametrize(
    ("life_days", "left_days", "words"),
    [
        (365, 31, None),
        (365, 29, "the certificate of a expires in 29 days (1970-12-02 00:00 UTC)"),
        (90, 30, None),  # a tool that renews in the last third has renewed it by now
        (90, 14, "expires in 14 days"),
        (1, 1 / 3, None),
        (1, 1 / 12, "expires in 2.0 hours"),
        (365, -1, "the certificate of a has expired"),
    ],
)
def test_the_expiry_warning_begins_in_time(life_days: float, left_days: float, words: str | None) -> None:
    """It starts 30 days before expiry, or in the last sixth of the validity period if that is shorter."""
    end_s = 335 * DAY_S
    told = expiry_warning("a", Validity(end_s - life_days * DAY_S, end_s), end_s - left_days * DAY_S)
    assert words is None if told is None else words is not None and words in told


@pytest.mark.parametrize("year", [2049, 2050, 9999])
def test_both_encodings_of_a_year_are_read(year: int) -> None:
    end = datetime.datetime(year, 12, 31, 23, 59, 59, tzinfo=datetime.UTC)
    assert (LONG_AGO.timestamp(), end.timestamp()) == own_validity(contexts(not_before=LONG_AGO, not_after=end))
    assert f"{year}-12-31 23:59 UTC" == format_time(end.timestamp())


@pytest.mark.parametrize("der", [b"", b"0", b"0\x00", b"0\x84\xff", b"0\x020\x00"])
def test_a_malformed_certificate_has_no_validity(der: bytes) -> None:
    assert None is Validity.of(der)


def own_validity(pair):
    tls = TlsContexts(pair, names=False)
    return complete_handshake(tls.accept(), tls.dial(HOST))


def test_the_earlier_expiry_of_the_two_local_certificates_is_used() -> None:
    early, late = contexts(not_after=SOON), contexts(not_after=SOON + datetime.timedelta(days=9))
    for pair in ((early[0], late[1]), (late[0], early[1])):
        assert SOON.timestamp() == own_validity(pair).end
    with pytest.raises(RenewalNeededError, match="expired"):
        own_validity(contexts(not_after=NOW))


async def test_the_doctor_and_the_log_warn_of_expiring_certificates() -> None:
    """A peer warns about its own certificate, and about those that other members present."""
    members = {node_id: f"{HOST}:{port}" for node_id, port in zip("ab", free_ports(2), strict=True)}
    settings = Settings(heartbeat_interval_s=0.05, election_timeout_s=0.5, reconnect_delay_max_s=0.1)
    ends = {"a": SOON + datetime.timedelta(days=300), "b": SOON}
    clusters = {
        node_id: Cluster(
            node_id,
            members=members,
            settings=settings,
            transport=TcpTransport(tls=contexts(node_id, not_before=LONG_AGO, not_after=end)),
        )
        for node_id, end in ends.items()
    }
    with trio.fail_after(60), structlog.testing.capture_logs() as logs:
        async with clusters["a"], clusters["b"]:
            for cluster in clusters.values():
                await cluster.wait_leader()
                while not any("certificate" in reason for reason in cluster.doctor()):  # noqa: ASYNC110
                    await trio.sleep(0.01)
                (told,) = [reason for reason in cluster.doctor() if "certificate" in reason]
                assert "the certificate of b expires in 5 days" in told
    told = {(line["node"], line["owner"]) for line in logs if line["event"] == "certificate expires"}
    assert {("a", "b"), ("b", "b")} == told
