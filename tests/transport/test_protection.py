"""A peer without credentials listens only on loopback, and ``no_auth`` is the one way around that."""

import contextlib
import errno
import socket
from pathlib import Path

import pytest
import trio
from certificates import contexts
from support.credentials import Credentials
from support.polling import until

from replikv import AddressError, AuthenticationError, Cluster, ConfigurationError, Settings, TcpTransport, TlsFiles
from replikv.demo.ports import HOST, free_ports
from replikv.storage.filesystem import OsFileSystem
from replikv.storage.meta import read_meta
from replikv.transport.base import Hello

SECRET = "a secret for this test only"
QUICK = Settings(heartbeat_interval_s=0.05, election_timeout_s=0.3, reconnect_delay_s=0.01, reconnect_delay_max_s=0.05)
REFUSAL = r"without a secret or TLS.*REPLIKV_SECRET.*secrets\.token_urlsafe\(32\).*REPLIKV_NO_AUTH=true"
OWN = f"{HOST}:7100"


class Offline(trio.abc.HostnameResolver, trio.abc.SocketFactory):
    """A host that has names but no TCP sockets, so that not even a broken check can open a port."""

    def __init__(self):
        self.names = {"public": ["192.0.2.1"], "both": [HOST, "192.0.2.1"], "debian": ["127.0.1.1"]}
        self.misses = 0

    async def getaddrinfo(self, host, port, family=0, type=0, proto=0, flags=0):  # noqa: A002
        await trio.lowlevel.checkpoint()
        if (found := self.names.get(host.decode())) is None:
            self.misses += 1
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (each, port)) for each in found]

    async def getnameinfo(self, sockaddr, flags):
        raise NotImplementedError

    def socket(self, family=socket.AF_INET, type=socket.SOCK_STREAM, proto=0):  # noqa: A002
        raise OSError(errno.EPERM, "a socket was requested")


@pytest.fixture
async def offline():
    host = Offline()
    trio.socket.set_custom_hostname_resolver(host)  # both apply only to the run of this test
    trio.socket.set_custom_socket_factory(host)
    return host


async def assert_refused(block):
    with trio.fail_after(60), pytest.raises(ConfigurationError, match=REFUSAL) as caught:
        async with block:
            pass
    return str(caught.value)


async def assert_tries_to_listen(cluster):
    with pytest.raises(AddressError, match="a socket was requested"):
        async with cluster:
            pass


def contents(directory: Path):
    return {path: (path.stat().st_mtime_ns, path.is_file() and path.read_bytes()) for path in directory.rglob("*")}


# -- the refusal -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("workers", [False, True])
@pytest.mark.parametrize(
    "arguments",
    [
        {"address": "192.0.2.1:7100"},
        {"address": "[2001:db8::1]:7100"},
        {"address": "public:7100"},
        {"address": "both:7100"},
        {"address": OWN, "listen": "0.0.0.0:7100"},
        {"address": OWN, "listen": "[::]:7100"},
        {"address": "192.0.2.1:7100", "join": ["192.0.2.2:7100"]},
        {"address": "192.0.2.1:7100", "join": ["public:7100"], "expect": 3},
        {"members": {"a": "192.0.2.1:7100", "b": "192.0.2.2:7100"}},
        {"address": "192.0.2.1:7100", "transport": TcpTransport()},
    ],
)
async def test_a_reachable_peer_without_credentials_is_refused_before_it_creates_anything(
    offline, tmp_path, arguments, workers
):
    await assert_refused(Cluster.from_env("a", data_dir=tmp_path / ".replikv" / "a", workers=workers, **arguments))
    assert {} == contents(tmp_path)


async def test_the_refusal_shows_what_a_host_name_resolves_to(offline):
    assert "cannot listen on both:7100 (192.0.2.1) " in await assert_refused(Cluster("a", address="both:7100"))


async def test_a_command_is_refused_too(offline, tmp_path):
    await assert_refused(Cluster.from_env("a", address="192.0.2.1:7100", data_dir=tmp_path).connect())


@pytest.mark.parametrize("given", [{}, {"address": OWN}, {"address": OWN, "workers": True}], ids=str)
async def test_a_listen_address_that_only_the_disk_remembers_is_refused_without_a_write(offline, tmp_path, given):
    await assert_tries_to_listen(Cluster("a", address=OWN, listen="0.0.0.0:7100", data_dir=tmp_path, no_auth=True))
    before = contents(tmp_path)
    await assert_refused(Cluster("a", data_dir=tmp_path, **given))
    assert before == contents(tmp_path)


@pytest.mark.parametrize("workers", [False, True])
async def test_a_name_that_resolves_only_later_is_refused_then(offline, tmp_path, workers):
    cluster = Cluster("a", address="late:7100", data_dir=tmp_path, workers=workers, settings=QUICK)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(assert_refused, cluster)
        await until(lambda: offline.misses > 2)
        offline.names["late"] = ["192.0.2.1"]


@pytest.mark.parametrize(
    "arguments",
    [
        {"address": "debian:7100"},
        {"address": "[::1]:7100"},
        {"address": "192.0.2.1:7100", "listen": OWN},
        {"address": "public:7100", "secret": SECRET},
        {"address": "public:7100", "no_auth": True},
        {"address": "public:7100", "transport": TcpTransport(no_auth=True)},
        {"address": "public:7100", "transport": TcpTransport(tls=contexts())},
    ],
    ids=["loopback name", "IPv6", "behind a proxy", "secret", "no_auth", "no_auth in the transport", "TLS"],
)
async def test_loopback_credentials_and_the_opt_out_let_a_peer_listen(offline, arguments):
    await assert_tries_to_listen(Cluster("a", **arguments))


async def test_a_loopback_listen_address_on_disk_still_counts(offline, tmp_path):
    await assert_tries_to_listen(Cluster("a", address="public:7100", listen=OWN, data_dir=tmp_path))
    await assert_tries_to_listen(Cluster("a", address="public:7100", data_dir=tmp_path))
    assert OWN == read_meta(OsFileSystem(), tmp_path).listen


async def test_the_variable_opts_out_unless_the_argument_is_false(offline, monkeypatch):
    monkeypatch.setenv("REPLIKV_NO_AUTH", "true")
    await assert_tries_to_listen(Cluster("a", address="public:7100"))
    await assert_refused(Cluster("a", address="public:7100", no_auth=False))
    for text in ("false", " "):
        monkeypatch.setenv("REPLIKV_NO_AUTH", text)
        await assert_refused(Cluster("a", address="public:7100"))


async def test_a_missing_secret_is_also_an_authentication_error(offline):
    with pytest.raises(AuthenticationError, match=REFUSAL):
        await Cluster("a", address="public:7100").run()


def test_an_unclear_opt_out_is_an_error(monkeypatch):
    with pytest.raises(ConfigurationError, match="no_auth must be True or False, not 'false'"):
        Cluster("a", no_auth="false")
    with pytest.raises(ConfigurationError, match=r"cannot be combined.*TcpTransport\(no_auth=\.\.\.\)"):
        Cluster("a", no_auth=True, transport=TcpTransport())
    monkeypatch.setenv("REPLIKV_NO_AUTH", "no")
    with pytest.raises(ConfigurationError, match="REPLIKV_NO_AUTH: 'no' is neither true nor false"):
        Cluster.from_env()


def test_a_context_that_would_ask_for_the_certificate_too_late_is_rejected():
    """With post_handshake_auth, OpenSSL completes a handshake without a client certificate, despite CERT_REQUIRED."""
    accepting, dialing = contexts()
    accepting.post_handshake_auth = True
    with pytest.raises(ConfigurationError, match="post_handshake_auth"):
        TcpTransport(tls=(accepting, dialing))


# -- whom a peer admits ------------------------------------------------------------------------------------------------


async def can_join(host: Cluster, **credentials) -> bool:
    """Return whether a learner with these arguments for its transport joins, and receives a write."""
    member, address = host.status().members["a"].address, f"{HOST}:{free_ports(1)[0]}"
    transport = TcpTransport(**{"no_auth": False} | credentials)
    guest = Cluster("z", address=address, join=[member], learner=True, transport=transport, settings=QUICK)
    with trio.fail_after(60), contextlib.suppress(AuthenticationError):
        async with guest:
            await guest.store.put("written", address)
            return True
    return False


def lone(**credentials) -> Cluster:
    return Cluster("a", address=f"{HOST}:{free_ports(1)[0]}", transport=TcpTransport(**credentials), settings=QUICK)


OPEN, CLOSED, BOTH = {"no_auth": True}, {"secret": SECRET}, {"secret": SECRET, "no_auth": True}


@pytest.mark.parametrize(
    ("ours", "theirs", "joins"),
    [
        pytest.param(BOTH, OPEN, True, id="both admits open"),
        pytest.param(BOTH, CLOSED, True, id="both admits closed"),
        pytest.param(OPEN, BOTH, True, id="open admits both"),
        pytest.param(CLOSED, BOTH, True, id="closed admits both"),
        pytest.param(CLOSED, OPEN, False, id="closed refuses open"),
        pytest.param(OPEN, CLOSED, False, id="closed does not dial without its secret"),
        pytest.param(BOTH, BOTH | {"secret": SECRET[::-1]}, False, id="a wrong secret is not papered over"),
        pytest.param(OPEN | {"tls": contexts()}, OPEN, False, id="TLS is still required"),
    ],
)
async def test_no_auth_makes_the_secret_optional(ours, theirs, joins):
    async with lone(**ours) as host:
        assert joins == await can_join(host, **theirs)


async def test_the_variable_does_not_open_a_cluster_that_is_given_its_own_secret(monkeypatch):
    monkeypatch.setenv("REPLIKV_NO_AUTH", "true")
    async with lone(**CLOSED) as host:
        assert not await can_join(host, **OPEN)


@pytest.mark.parametrize(("credentials", "is_reported"), [(OPEN, False), (CLOSED, False), (BOTH, True)])
async def test_doctor_reports_a_secret_that_is_not_required_yet(credentials, is_reported):
    async with lone(**credentials) as host:
        await host.wait_ready()
        assert ([True] if is_reported else []) == ["unset REPLIKV_NO_AUTH" in finding for finding in host.doctor()]
        assert host.healthy()


@pytest.mark.parametrize("arguments", [{}, {"no_auth": True}], ids=["variable", "argument"])
async def test_a_single_host_cluster_keeps_its_generated_secret_despite_the_opt_out(tmp_path, monkeypatch, arguments):
    monkeypatch.setenv("REPLIKV_NO_AUTH", "true")
    async with Cluster.from_env("a", data_dir=tmp_path, settings=QUICK, **arguments) as host:
        assert not await can_join(host)
        assert not any("NO_AUTH" in finding for finding in host.doctor())


# -- the TLS variables beside tls= -------------------------------------------------------------------------------------


@pytest.mark.parametrize("has_files", [True, False], ids=["files", "contexts"])
async def test_the_names_variable_applies_to_the_tls_argument(tmp_path, monkeypatch, has_files):
    def tls(name):
        return Credentials(tmp_path, name).files() if has_files else contexts(name)

    monkeypatch.setenv("REPLIKV_TLS_NAMES", "true")
    async with lone(tls=tls("a")) as host:
        monkeypatch.delenv("REPLIKV_TLS_NAMES")
        assert await can_join(host, tls=tls("z"))
        address, hello = host.status().members["a"].address, Hello(cluster_id="", node_id="y", incarnation="y")
        with pytest.raises(OSError, match=r"sent a certificate for z.*not for 'y'"):
            await TcpTransport(tls=tls("z")).call(address, hello, QUICK)


@pytest.mark.parametrize("variable", ["REPLIKV_TLS_NAMES", "REPLIKV_TLS_CHECK_HOSTNAME"])
def test_an_invalid_tls_flag_is_an_error_beside_the_tls_argument(monkeypatch, variable):
    monkeypatch.setenv(variable, "yes")
    with pytest.raises(ConfigurationError, match=f"{variable}: 'yes' is neither true nor false"):
        TcpTransport(tls=contexts())


def test_the_tls_argument_cannot_silently_skip_a_hostname_check_that_the_variable_asks_for(monkeypatch):
    monkeypatch.setenv("REPLIKV_TLS_CHECK_HOSTNAME", "true")
    TcpTransport(tls=contexts())
    TcpTransport(tls=TlsFiles("cert", "key", "ca"))
    for tls in (contexts(check_hostname=False), TlsFiles("cert", "key", "ca", check_hostname=False)):
        with pytest.raises(ConfigurationError, match="REPLIKV_TLS_CHECK_HOSTNAME is true, but tls= has"):
            TcpTransport(tls=tls)
