"""Files that other peers would reject do not replace working ones, and a change of CA still succeeds."""

import contextlib
import itertools
import ssl
import time

import pytest
import structlog.testing
import trio
import trustme
from support.credentials import AUTHORITY, DAY, OTHER_AUTHORITY, Credentials
from support.polling import until
from support.tiers import long, slow
from support.tls_hosts import TlsHosts, finding

from replikv import ConfigurationError, TcpTransport, TlsFiles
from replikv.cli import main
from replikv.transport import renewal
from replikv.transport.base import Hello
from replikv.transport.renewal import RenewalWatch
from replikv.transport.tls import TlsContexts, complete_handshake
from replikv.transport.wire import UnauthenticatedError

HELLO = Hello(cluster_id="c", node_id="a", incarnation="1", address="127.0.0.1:1")


class Peer:
    """The TLS part of a peer, without sockets. The test decides when it polls its files."""

    def __init__(self, files: Credentials, *, names=False) -> None:
        self.tls, self.watch = TlsContexts(files.files(), names=names), RenewalWatch()

    async def poll(self) -> list[str]:
        await self.watch.reload(self.tls, HELLO)
        return self.watch.findings()

    def connects_with(self, other: Peer) -> bool:
        try:
            for accepting, dialing in itertools.permutations((self, other)):
                complete_handshake(accepting.tls.accept(), dialing.tls.dial("127.0.0.1"))
        except UnauthenticatedError:
            return False
        return True


async def started(files, **options) -> Peer:
    await (peer := Peer(files, **options)).poll()
    return peer


@pytest.fixture
def files(tmp_path):
    return Credentials(tmp_path, "a")


@pytest.fixture
def hosts(tmp_path, monkeypatch, nursery):
    return TlsHosts(tmp_path, monkeypatch, nursery)


BAD = {
    "wrong CA": (lambda files: files.renew(authority=OTHER_AUTHORITY), "not signed by a trusted CA"),
    "wrong CA file": (lambda files: files.trust(OTHER_AUTHORITY), "not signed by a trusted CA"),
    "expired": (lambda files: files.renew(days_left=-1), "has expired"),
    "early": (lambda files: files.renew(days_old=-1), "not yet valid"),
    "wrong address": (lambda files: files.renew(names=["a", "127.0.0.2"]), "IP address mismatch"),
    "wrong node id": (lambda files: files.renew(names=["b", "127.0.0.1"]), "for b, not for 'a'"),
}


@pytest.mark.parametrize("fault", BAD)
async def test_a_bad_renewal_is_reported_and_not_used(files, tmp_path, fault):
    spoil, cause = BAD[fault]
    peer, other = await started(files, names=True), await started(Credentials(tmp_path, "b"))
    in_use = peer.watch.own.validity
    with structlog.testing.capture_logs() as logs:
        spoil(files)
        (problem,) = await peer.poll()
        assert problem.startswith("a keeps using its previous TLS files: the certificate in")
        assert cause in problem
        assert peer.connects_with(other)
        assert in_use == peer.watch.own.validity

        files.trust(AUTHORITY)
        files.renew(days_left=400)
        assert [] == await peer.poll() == await peer.poll()
    assert ["certificate cannot be used", "TLS files reloaded"] == [line["event"] for line in logs]
    assert 399 < (peer.watch.own.validity.end - time.time()) / DAY.total_seconds() <= 400


@pytest.mark.parametrize("order", list(itertools.permutations(["cert", "key", "ca"])), ids="-".join)
@pytest.mark.parametrize("trusted", [(AUTHORITY, OTHER_AUTHORITY), (OTHER_AUTHORITY,)], ids=["both", "new"])
async def test_the_ca_can_change_with_files_landing_in_any_order(files, tmp_path, order, trusted):
    """A host that trusts both CAs can connect at every step, and in the end the new certificate is in use."""
    new, witness = Credentials(tmp_path, "new", authority=OTHER_AUTHORITY, days_left=400), Credentials(tmp_path, "b")
    new.trust(*trusted)
    witness.trust(AUTHORITY, OTHER_AUTHORITY)
    peer, other = await started(files), await started(witness)
    for name in order:
        assert peer.connects_with(other)
        getattr(files, name).write_bytes(getattr(new, name).read_bytes())
        findings = await peer.poll()
    assert [] == findings
    assert peer.connects_with(await started(new))


async def test_the_old_ca_is_no_longer_trusted_once_it_is_removed(files, tmp_path):
    files.trust(AUTHORITY, OTHER_AUTHORITY)
    files.renew(authority=OTHER_AUTHORITY)
    (outdated := Credentials(tmp_path, "b")).trust(AUTHORITY, OTHER_AUTHORITY)
    peer, other = await started(files), await started(outdated)
    assert peer.connects_with(other)
    files.trust(OTHER_AUTHORITY)
    assert [] == await peer.poll()
    assert not peer.connects_with(other)


async def test_a_peer_that_never_trusted_its_own_certificate_can_renew_it(files):
    files.trust(OTHER_AUTHORITY)
    peer = await started(files)
    files.renew(days_left=5.1)
    (warning,) = await peer.poll()
    assert "expires in 5 days" in warning


async def test_a_stranger_cannot_make_a_peer_blame_a_certificate_that_it_never_trusted(hosts):
    hosts.files["a"].trust(OTHER_AUTHORITY)
    cluster = await hosts.start("a", members={"a": hosts.members["a"]}, workers=False)
    host, _, port = hosts.members["a"].rpartition(":")
    stranger = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    stranger.check_hostname, stranger.verify_mode = False, ssl.CERT_NONE
    with structlog.testing.capture_logs() as logs:
        with contextlib.suppress(trio.BrokenResourceError):
            async with await trio.open_ssl_over_tcp_stream(host, int(port), ssl_context=stranger) as stream:
                await stream.receive_some()
        await until(lambda: any(line["event"] == "connection not admitted" for line in logs))
    assert not finding(cluster, "rejects its own certificate")


async def test_a_name_that_was_always_missing_does_not_excuse_the_wrong_ca(files):
    files.renew(names=["a"])
    peer = await started(files)
    files.renew(authority=OTHER_AUTHORITY)
    assert "keeps using" in (await peer.poll())[0]


@pytest.mark.slow
async def test_the_previous_certificate_is_given_up_when_it_expires(files, monkeypatch):
    """It is useless by then, whereas other peers might trust the new one. OpenSSL reads the real clock."""
    monkeypatch.setattr(renewal, "RELOAD_INTERVAL_S", 0.0)
    files.renew(days_left=2 / DAY.total_seconds())
    peer = await started(files)
    files.renew(authority=OTHER_AUTHORITY)
    with trio.fail_after(60):
        while finding_among(await peer.poll(), "keeps using"):  # noqa: ASYNC110
            await trio.sleep(0.1)
    assert peer.watch.own.validity.end > time.time()


def finding_among(findings, words):
    return any(words in each for each in findings)


async def test_an_intermediate_ca_is_trusted_without_its_root_or_its_siblings(tmp_path):
    issuing, sibling = (AUTHORITY.create_child_ca(key_type=trustme.KeyType.ECDSA) for _ in range(2))
    peers = {}
    for name, authority in {"a": issuing, "b": issuing, "sibling": sibling, "root": AUTHORITY}.items():
        files = Credentials(tmp_path, name, authority=authority)
        files.trust(issuing if authority is issuing else AUTHORITY, issuing)
        if authority is not issuing:  # offer the whole chain
            files.cert.write_bytes(files.cert.read_bytes() + authority.cert_pem.bytes() + AUTHORITY.cert_pem.bytes())
        peers[name] = await started(files)
    assert {"a", "b"} == {name for name, peer in peers.items() if peer.connects_with(peers["a"]) or name == "a"}
    assert peers["sibling"].connects_with(peers["root"])


def test_a_peer_needs_a_ca_file(files):
    with pytest.raises(ConfigurationError, match="needs ca="):
        TcpTransport(tls=TlsFiles(files.cert, files.key))


@pytest.mark.slow
async def test_a_host_can_restart_after_the_other_two_got_certificates_from_the_wrong_ca(hosts, tmp_path, capsys):
    """``replikv status`` shows the expiry of the certificate in use, not that of the file."""
    clusters = await hosts.start_all()
    for name in "bc":
        hosts.files[name].renew(authority=OTHER_AUTHORITY, days_left=400)
    await until(lambda: all(finding(clusters[name], f"{name} keeps using") for name in "bc"))
    await clusters["a"].shutdown()
    await (restarted := await hosts.start("a")).wait_ready()
    assert await restarted.store.put("k", 2)
    assert "keeps using its previous TLS files" in clusters["b"].doctor()[0]

    expiry = clusters["b"].status().certificate_expiry_time
    assert 299 < (expiry - time.time()) / DAY.total_seconds() <= 300
    for options, shown in ([], time.strftime("valid until %Y-%m-%d", time.gmtime(expiry))), (["--json"], str(expiry)):
        await trio.to_thread.run_sync(main, ["status", "--data-dir", str(tmp_path / "b"), *options])
        assert shown in capsys.readouterr().out


@pytest.mark.parametrize("fault", ["wrong CA", long("wrong CA file"), long("wrong node id")])
async def test_a_new_worker_that_finds_bad_files_serves_its_hosts_data_and_recovers(hosts, fault):
    """If it failed to start, its server could stop, along with the process that has the last good files."""
    names = {"REPLIKV_TLS_NAMES": "true"}
    first = (await hosts.start_all(names))["a"]
    BAD[fault][0](hosts.files["a"])
    recycled = await hosts.start("a", names)
    assert (1, False) == (recycled.store["k"], recycled.ready())
    assert recycled.doctor()[0].startswith("a.2 rejects its own certificate")
    assert await first.store.put("k", 2)

    hosts.files["a"].trust(AUTHORITY)
    hosts.files["a"].renew()
    await recycled.wait_ready()
    assert not finding(recycled, "its own certificate")


@pytest.mark.parametrize(
    ("fault", "workers"), [slow("wrong CA", False), long("wrong CA", True), long("wrong address", False)]
)
async def test_a_host_that_restarts_with_bad_files_blames_itself(hosts, fault, workers):
    """This holds even if another host still accepts it, which would suggest that the third is misconfigured."""
    hosts.files["b"].trust(AUTHORITY, OTHER_AUTHORITY)
    await (await hosts.start_all(workers=workers))["a"].shutdown()
    BAD[fault][0](hosts.files["a"])
    restarted = await hosts.start("a", workers=workers)
    assert 1 == restarted.store["k"]
    await until(lambda: finding(restarted, "a rejects its own certificate"))
    if fault == "wrong CA":
        await until(lambda: finding(restarted, "a is configured differently from"))
        await until(lambda: finding(restarted, "no leader"))
    assert "rejects its own certificate" in restarted.doctor()[0]
    assert not any(finding(restarted, blame) for blame in ("give b", "give c", "start them", "start b", "check b"))

    hosts.files["a"].renew()
    await restarted.wait_ready()
    assert await restarted.store.put("k", 2)
