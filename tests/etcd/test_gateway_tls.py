"""A gateway with ``TlsFiles`` follows their renewal as a peer does."""

import asyncio
import contextlib
import os
import socket
import ssl
import subprocess
import sys

import pytest
import structlog.testing
import trio
import trustme
from support.credentials import AUTHORITY, OTHER_AUTHORITY, Credentials
from support.polling import aio_until, until, wait_until
from support.ports import ports_in_a_row
from support.tls_hosts import finding

import replikv.aio.etcd
import replikv.blocking.etcd
from replikv import Cluster, ConfigurationError, TcpTransport, TlsFiles
from replikv.etcd import EtcdGateway
from replikv.transport import renewal

LOCAL = "127.0.0.1:0"
CLIENT_AUTHORITY = trustme.CA(key_type=trustme.KeyType.ECDSA)


@pytest.fixture
def files(tmp_path, monkeypatch):
    for interval in ("RELOAD_INTERVAL_S", "LOAD_GRACE_S"):
        monkeypatch.setattr(renewal, interval, 0.02)
    return Credentials(tmp_path, "gateway")


def served_names(address, issuer=None, version=ssl.TLSVersion.TLSv1_3):
    """Make a request, and return the names in the gateway's certificate, or nothing if either side refuses. Blocks."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.maximum_version = version
    context.set_alpn_protocols(["http/1.1"])
    for authority in (AUTHORITY, OTHER_AUTHORITY):
        authority.configure_trust(context)
    if issuer is not None:
        issuer.issue_cert("client", key_type=trustme.KeyType.ECDSA).configure_cert(context)
    host, _, port = address.rpartition(":")
    with (
        contextlib.suppress(OSError),
        socket.create_connection((host, int(port)), 60) as raw,
        context.wrap_socket(raw, server_hostname=host) as tls,
    ):
        tls.sendall(b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n")
        if tls.recv(1024).startswith(b"HTTP/1.1 200") and tls.selected_alpn_protocol():
            return {name for _, name in tls.getpeercert()["subjectAltName"]}
    return set()


async def names(gateway, *client):
    return await trio.to_thread.run_sync(served_names, gateway.address, *client)


async def until_reloaded(logs, count=1):
    await until(lambda: sum(line["event"] == "TLS files reloaded" for line in logs) >= count)


@pytest.mark.parametrize("clients", [None, AUTHORITY, CLIENT_AUTHORITY], ids=["no CA", "same CA", "other CA"])
async def test_an_expiring_certificate_is_reported_until_it_is_renewed(files, clients):
    files.renew(days_left=5.1)
    files.trust(clients or AUTHORITY)
    tls = TlsFiles(files.cert, files.key, clients and files.ca)
    with structlog.testing.capture_logs() as logs:
        async with Cluster("a") as cluster, EtcdGateway(cluster, LOCAL, tls=tls) as gateway:
            (warning,) = cluster.doctor()
            assert warning.startswith("the certificate of a's etcd gateway expires in 5 days")
            assert (clients is None) == bool(await names(gateway))
            files.renew(also=["renewed"])
            await until(lambda: not cluster.doctor())
            assert "renewed" in await names(gateway, clients)
            assert "renewed" in await names(gateway, clients, ssl.TLSVersion.TLSv1_2)
    assert {"certificate expires", "TLS files reloaded"} <= {line["event"] for line in logs}


@pytest.mark.parametrize(
    ("renewal_with", "cause"),
    [
        ({"authority": OTHER_AUTHORITY}, "not signed by a trusted CA"),
        ({"days_left": -1}, "is valid only from"),
        ({"days_old": -1}, "is valid only from"),
        ({"with_key": False}, "does not match the key"),
    ],
    ids=["wrong CA", "expired", "early", "no key"],
)
async def test_a_bad_renewal_is_reported_and_not_used(files, renewal_with, cause):
    async with Cluster("a") as cluster:
        async with EtcdGateway(cluster, LOCAL, tls=files.files()) as gateway:
            files.renew(also=["bad"], **renewal_with)
            await until(lambda: finding(cluster, cause))
            assert finding(cluster, "a's etcd gateway keeps using its previous TLS files")
            assert {"gateway"} == {"gateway", "bad"} & await names(gateway, AUTHORITY)
        assert [] == cluster.doctor()


async def test_the_two_cas_can_be_replaced_independently(files):
    """The clients' new CA takes effect although it has not signed the gateway's certificate, as the old one had."""
    with structlog.testing.capture_logs() as logs:
        async with Cluster("a") as cluster, EtcdGateway(cluster, LOCAL, tls=files.files()) as gateway:
            files.trust(CLIENT_AUTHORITY)
            await until_reloaded(logs)
            assert not await names(gateway, AUTHORITY)
            files.renew(authority=OTHER_AUTHORITY, also=["renewed"])
            await until_reloaded(logs, 2)
            assert "renewed" in await names(gateway, CLIENT_AUTHORITY)


async def test_an_intermediate_ca_admits_only_its_own_clients(files):
    issuing, sibling = (AUTHORITY.create_child_ca(key_type=trustme.KeyType.ECDSA) for _ in range(2))
    files.trust(issuing)
    async with Cluster("a") as cluster, EtcdGateway(cluster, LOCAL, tls=files.files()) as gateway:
        assert [True, False, False] == [bool(await names(gateway, each)) for each in (issuing, sibling, AUTHORITY)]


async def test_a_gateway_that_starts_with_an_expired_certificate_says_so_and_recovers(files):
    files.renew(days_left=-1)
    async with Cluster("a") as cluster, EtcdGateway(cluster, LOCAL, tls=files.files()) as gateway:
        (problem,) = cluster.doctor()
        assert problem.startswith("the certificate of a's etcd gateway has expired")
        files.renew()
        await until(lambda: not cluster.doctor())
        assert await names(gateway, AUTHORITY)


async def test_files_that_cannot_be_loaded_stop_the_start(files):
    files.renew(with_key=False)
    async with Cluster("a") as cluster:
        with pytest.raises(ConfigurationError, match="does not match the key"):
            await EtcdGateway(cluster, LOCAL, tls=files.files()).run()


async def test_a_peer_can_share_its_files_with_a_gateway(files):
    """Peers require TLS 1.3, but the gateway's clients need not have it."""
    tls = files.files()
    cluster = Cluster("a", address=f"127.0.0.1:{ports_in_a_row(1)}", transport=TcpTransport(tls=tls))
    async with cluster, EtcdGateway(cluster, LOCAL, tls=tls) as gateway:
        assert await names(gateway, AUTHORITY, ssl.TLSVersion.TLSv1_2)


def test_renewal_with_threads_and_workers(files, tmp_path):
    files.renew(days_left=5.1)
    with (
        replikv.blocking.Cluster.from_env(data_dir=tmp_path / "data") as cluster,
        replikv.blocking.etcd.EtcdGateway(cluster, LOCAL, tls=files.files()) as gateway,
    ):
        assert finding(cluster, "etcd gateway expires in 5 days")
        files.renew(also=["renewed"])
        wait_until(lambda: "renewed" in served_names(gateway.address, AUTHORITY))


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_a_forked_child_does_not_report_its_parents_gateway(files, tmp_path):
    files.renew(days_left=5.1)
    script = f"""if True:
        import os
        from replikv import TlsFiles
        from replikv.blocking import Cluster
        from replikv.blocking.etcd import EtcdGateway

        tls = TlsFiles({str(files.cert)!r}, {str(files.key)!r})
        with Cluster.from_env(data_dir={str(tmp_path / "data")!r}) as cluster, EtcdGateway(cluster, {LOCAL!r}, tls=tls):
            if not os.fork():
                with cluster:
                    os._exit("gateway" in str(cluster.doctor()))
            print(os.wait()[1], "gateway" in str(cluster.doctor()))
    """
    assert "0 True" in subprocess.check_output([sys.executable, "-c", script], text=True, timeout=60)


def test_renewal_with_asyncio(files):
    async def renew():
        async with (
            replikv.aio.Cluster("a") as cluster,
            replikv.aio.etcd.EtcdGateway(cluster, LOCAL, tls=files.files()) as gateway,
        ):
            files.renew(also=["renewed"], days_left=5.1)
            await aio_until(lambda: finding(cluster, "etcd gateway expires in 5 days"))
            assert "renewed" in await asyncio.to_thread(served_names, gateway.address, AUTHORITY)

    asyncio.run(renew())
