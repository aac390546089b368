"""Replacing the TLS files renews a certificate. An expired certificate causes an outage, but stops no running
process.
"""

import contextlib
import dataclasses
import time

import pytest
import structlog.testing
import trio
from support.credentials import AUTHORITY, DAY, OTHER_AUTHORITY
from support.polling import until
from support.tls_hosts import QUICK, TlsHosts, finding

from replikv import AuthenticationError, UnavailableError
from replikv.peer.bootstrap.rejoining import Rejoin

IMPATIENT = dataclasses.replace(QUICK, request_timeout_s=1.0)


@pytest.fixture
def hosts(tmp_path, monkeypatch, nursery):
    return TlsHosts(tmp_path, monkeypatch, nursery)


async def until_presented(hosts, name, extra_name):
    with trio.fail_after(60):
        while True:
            with contextlib.suppress(OSError):  # the peer may be moving to another worker
                if extra_name in await hosts.presented(name, asker="c"):
                    return
            await trio.sleep(0.05)


async def outlive_certificate(files, cluster):
    """Let the certificate in use expire, since an expired one is not loaded. OpenSSL reads the real clock."""
    for seconds in (2, 8, 32):
        files.renew(days_left=seconds / DAY.total_seconds())
        await until(lambda: cluster.status().certificate_expiry_time < time.time() or finding(cluster, "keeps using"))
        if not finding(cluster, "keeps using"):
            return
        files.renew()  # the machine was too slow
        await until(lambda: not finding(cluster, "keeps using"))
    pytest.fail("each certificate expired before it was loaded")


async def test_every_host_warns_of_an_expiring_certificate_until_it_is_renewed(hosts):
    hosts.files["a"].renew(days_left=5.1)
    clusters = await hosts.start_all()
    await until(lambda: all(finding(each, "certificate of a expires in 5 days") for each in clusters.values()))
    hosts.files["a"].renew(days_left=8.1)
    await until(lambda: all(finding(each, "certificate of a expires in 8 days") for each in clusters.values()))
    hosts.files["a"].renew(also=["renewed"])
    await until(lambda: not any(finding(each, "certificate") for each in clusters.values()))
    assert "renewed" in await hosts.presented("a", asker="b")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("spoil", "cause"),
    [
        (lambda files: files.renew(also=["torn"], with_key=False), "does not match the key"),
        (lambda files: files.key.unlink(), "cannot read the TLS key"),
    ],
    ids=["mismatch", "missing"],
)
async def test_the_last_valid_files_stay_in_use_even_after_a_takeover(hosts, spoil, cause):
    first = (await hosts.start_all())["a"]
    second = await hosts.start("a")
    spoil(hosts.files["a"])
    await until(lambda: finding(second, "a.2 keeps using its previous TLS files") and finding(second, cause))
    await first.shutdown()
    await second.wait_ready()
    assert "torn" not in await hosts.presented("a", asker="b")
    hosts.files["a"].renew(also=["renewed"])
    await until(lambda: not finding(second, "TLS"))
    await until_presented(hosts, "a", "renewed")


@pytest.mark.slow
@pytest.mark.slow_cases(first=1)
@pytest.mark.parametrize("bootstrap", ["members", "expect"])
async def test_a_host_that_restarts_in_the_middle_of_a_renewal_waits_for_the_key(hosts, bootstrap):
    if bootstrap == "expect":
        hosts.use_expect()
    await (await hosts.start_all())["a"].shutdown()
    hosts.files["a"].renew(with_key=False)
    restarted = await hosts.start("a")
    assert 1 == restarted.store["k"]
    await until(lambda: finding(restarted, "does not match the key"))
    hosts.files["a"].finish_renewal()
    await restarted.wait_ready()
    assert await restarted.store.put("k", 2)


@pytest.mark.slow
async def test_the_ca_can_be_replaced_without_a_restart(hosts):
    clusters = await hosts.start_all()
    for files in hosts.files.values():
        files.trust(AUTHORITY, OTHER_AUTHORITY)
    for files in hosts.files.values():
        files.renew(authority=OTHER_AUTHORITY, also=["renewed"])
    for name in clusters:
        await until_presented(hosts, name, "renewed")
    worker = await hosts.start("a")
    await worker.store.put("k", 2)

    for name in "ab":
        hosts.files[name].trust(OTHER_AUTHORITY)
        hosts.files[name].renew(authority=OTHER_AUTHORITY, also=["reloaded"])
        await until_presented(hosts, name, "reloaded")
    await clusters["c"].shutdown()
    hosts.files["c"].renew(authority=AUTHORITY)
    outdated = await hosts.start("c", workers=False)
    await until(lambda: finding(outdated, "UNKNOWN_CA"))


async def test_a_new_worker_with_an_expired_certificate_serves_its_hosts_data_and_recovers(hosts):
    """The host's peer keeps its quorum, because it keeps its last good files."""
    first = (await hosts.start_all())["a"]
    hosts.files["a"].renew(days_left=-1)
    await until(lambda: finding(first, "has expired"))
    with structlog.testing.capture_logs() as logs:
        recycled = await hosts.start("a", settings=IMPATIENT)
    assert any("expired" in line["reason"] for line in logs if line["event"] == "waiting to join")
    assert (1, False) == (recycled.store["k"], recycled.ready())
    with pytest.raises(UnavailableError, match="expired"):
        await recycled.store.put("k", 2)
    await first.store.put("k", 3)
    assert "a.2" not in first.status().members

    hosts.files["a"].renew()
    await recycled.wait_ready()
    assert 3 == recycled.store["k"]


@pytest.mark.slow
@pytest.mark.slow_cases(first=1)
@pytest.mark.parametrize("workers", [True, False])
async def test_a_host_restarts_with_its_data_when_every_certificate_has_expired(hosts, workers):
    clusters = await hosts.start_all(workers=workers)
    async with trio.open_nursery() as nursery:
        for name, cluster in clusters.items():
            nursery.start_soon(outlive_certificate, hosts.files[name], cluster)
    await until(lambda: all("has expired" in "".join(cluster.doctor()[:1]) for cluster in clusters.values()))
    await clusters["a"].shutdown()
    restarted = await hosts.start("a", workers=workers)
    assert 1 == restarted.store["k"]
    await until(lambda: finding(restarted, "has expired"))
    assert not clusters["b"].status().members["a"].reachable

    for files in hosts.files.values():
        files.renew()
    await restarted.wait_ready()
    assert await restarted.store.put("k", 2)
    await until(lambda: not any(finding(each, "certificate") for each in (restarted, clusters["b"], clusters["c"])))


@pytest.mark.slow
async def test_a_process_without_data_fails_with_an_expired_certificate(hosts, tmp_path):
    await hosts.start_all(workers=False)
    hosts.files["a"].renew(days_left=-1)
    with pytest.raises(AuthenticationError, match="expired"):
        async with hosts.create("a", data_dir=tmp_path / "empty").connect():
            pass


@pytest.mark.slow
async def test_a_worker_that_has_to_rejoin_waits_for_the_renewal(hosts):
    await hosts.start_all()
    worker = await hosts.start("a")
    await worker.wait_ready()
    await outlive_certificate(hosts.files["a"], worker)
    worker._runner.peer.supervisor.runtime.decisions._decide(Rejoin("it was removed for being unreachable"))
    await until(lambda: finding(worker, "joining for") and finding(worker, "expired"))
    assert 1 == worker.store["k"]
    hosts.files["a"].renew()
    await worker.wait_ready()
    assert await worker.store.put("k", 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("step", "cause"),
    [
        (lambda files: files.key.unlink(), "cannot read the TLS key"),
        (lambda files: files.renew(authority=OTHER_AUTHORITY), "UNKNOWN_CA"),
    ],
    ids=["missing key", "new CA"],
)
async def test_a_worker_that_waits_for_a_renewal_survives_its_intermediate_steps(hosts, step, cause):
    await hosts.start_all()
    hosts.files["a"].renew(with_key=False)
    waiting = await hosts.start("a")
    step(hosts.files["a"])
    await until(lambda: finding(waiting, cause))
    assert 1 == waiting.store["k"]

    hosts.files["a"].renew()
    await waiting.wait_ready()
    assert await waiting.store.put("k", 2)
