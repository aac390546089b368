"""Beyond loopback, a gateway needs users, client certificates or its own ``no_auth``."""

import socket
import ssl

import pytest
import trio

import replikv.aio.etcd
import replikv.blocking.etcd
from replikv import Cluster, ConfigurationError, TlsFiles
from replikv.cli import main
from replikv.etcd import EtcdGateway

EVERYWHERE = "0.0.0.0:2379"
USERS = {"app": {"password": "a long secret", "read": [""]}}
REFUSAL = "will not listen on .* without users or client certificates"


def context(verify_mode, *, deferred=False):
    made = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    made.verify_mode, made.post_handshake_auth = verify_mode, deferred
    return made


@pytest.mark.parametrize("listen", [EVERYWHERE, "[::]:2379", "192.0.2.1:2379", "[::ffff:192.0.2.1]:2379"])
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"read_only": True},
        {"tls": TlsFiles("cert", "key")},
        {"tls": context(ssl.CERT_OPTIONAL)},
    ],
    ids=["plain", "read-only", "no client CA", "optional certificates"],
)
def test_an_open_gateway_is_refused_beyond_loopback_whatever_the_peers_allow(listen, options, monkeypatch):
    monkeypatch.setenv("REPLIKV_NO_AUTH", "true")
    with pytest.raises(ConfigurationError, match=REFUSAL):
        EtcdGateway(Cluster("a"), listen, **options)


def test_a_context_that_would_ask_for_the_certificate_too_late_is_rejected():
    with pytest.raises(ConfigurationError, match="post_handshake_auth"):
        EtcdGateway(Cluster("a"), tls=context(ssl.CERT_REQUIRED, deferred=True), users=USERS)


@pytest.mark.parametrize("api", [replikv, replikv.aio, replikv.blocking])
@pytest.mark.parametrize(
    "options",
    [{"users": USERS}, {"tls": TlsFiles("cert", "key", "ca")}, {"tls": context(ssl.CERT_REQUIRED)}, {"no_auth": True}],
    ids=["users", "client CA", "required certificates", "no_auth"],
)
def test_credentials_or_no_auth_allow_any_address(api, options):
    api.etcd.EtcdGateway(api.Cluster("a"), EVERYWHERE, **options)


@pytest.mark.parametrize("options", [{"no_auth": "false"}, {"tls": "cert.pem"}, {"users": {}}])
def test_a_mistaken_argument_does_not_open_the_gateway(options):
    with pytest.raises(ConfigurationError):
        EtcdGateway(Cluster("a"), EVERYWHERE, **options)


class Resolver(trio.abc.HostnameResolver):
    """Resolves every name to one address."""

    def __init__(self, address):
        self._address = address

    async def getaddrinfo(self, host, port, *_):
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (self._address, port))]

    async def getnameinfo(self, sockaddr, flags):
        raise NotImplementedError


async def test_a_host_name_is_judged_by_its_addresses_before_they_are_bound():
    async with Cluster("a") as cluster:
        trio.socket.set_custom_hostname_resolver(Resolver("127.0.0.1"))
        async with EtcdGateway(cluster, "gateway.test:0"):
            pass
        trio.socket.set_custom_hostname_resolver(Resolver("192.0.2.1"))
        with pytest.raises(ConfigurationError, match=REFUSAL):
            await EtcdGateway(cluster, "gateway.test:0").run()


@pytest.mark.parametrize(
    ("options", "config", "error"),
    [
        ([], "", "or --etcd-no-auth to 'replikv run'"),
        ([], "etcd-no-auth = false", "will not listen"),
        ([], "etcd-no-auth = 'false'", "must be true or false"),
        (["--etcd-no-auth"], "", "cannot create the directory"),
        ([], "etcd-no-auth = true", "cannot create the directory"),
    ],
)
def test_replikv_run_refuses_before_its_peer_starts(options, config, error, tmp_path, capsys, monkeypatch):
    """With the opt-out, it gets as far as the data directory, which is a file so that nothing is ever bound."""
    monkeypatch.setenv("REPLIKV_NO_AUTH", "true")
    (file := tmp_path / "run.toml").write_text(config, "utf-8")
    assert 1 == main(["run", "--data-dir", str(file), "--etcd", EVERYWHERE, "--config", str(file), *options])
    assert error in capsys.readouterr().err
