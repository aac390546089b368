"""TLS is configured by three files, in an argument or in the environment."""

import contextlib
import ssl

import pytest
from cryptography.hazmat.primitives import serialization
from support.credentials import Credentials
from support.polling import until
from support.ports import ports_in_a_row
from support.tiers import slow
from support.tls_hosts import TlsHosts, finding

from replikv import AuthenticationError, Cluster, ConfigurationError, TcpTransport, TlsFiles
from replikv.demo.ports import HOST
from replikv.testing import isolated


class Subclass(TcpTransport):
    pass


@pytest.fixture
def hosts(tmp_path, monkeypatch, nursery):
    return TlsHosts(tmp_path, monkeypatch, nursery, "ab")


def contexts_of(credentials):
    """Return the contexts that the manual builds by hand."""
    pair = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for context in pair:
        context.minimum_version, context.verify_mode = ssl.TLSVersion.TLSv1_3, ssl.CERT_REQUIRED
        context.load_verify_locations(credentials.ca)
        context.load_cert_chain(credentials.cert, credentials.key)
    return pair


@pytest.mark.parametrize("given", ["variables", slow("subclass"), slow("argument")])
async def test_files_work_with_a_peer_that_has_its_own_contexts(hosts, monkeypatch, nursery, given):
    """An explicit ``tls=`` overrides the variables, even invalid ones."""
    broken = {"REPLIKV_TLS_KEY": "", "REPLIKV_TLS_NAMES": "true"}
    for name, value in hosts.files["a"].variables.items():
        monkeypatch.setenv(name, value)
    if given == "argument":
        monkeypatch.setenv("REPLIKV_TLS_KEY", "")
    transport = {"subclass": Subclass(), "argument": TcpTransport(tls=hosts.files["a"].files())}.get(given)
    a = hosts.create("a", transport=transport)
    nursery.start_soon(a.run)
    b = await hosts.start("b", broken, transport=TcpTransport(tls=contexts_of(hosts.files["b"])))
    await b.store.put("k", 1)
    assert "a" in await hosts.presented("a", asker="b")


def encrypt(key):
    loaded = serialization.load_pem_private_key(key.read_bytes(), None)
    form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    key.write_bytes(loaded.private_bytes(*form, serialization.BestAvailableEncryption(b"password")))


FAULTS = {
    "empty variable": (lambda _: {"REPLIKV_TLS_CA": " "}, "needs a file in REPLIKV_TLS_CA;"),
    "invalid flag": (lambda _: {"REPLIKV_TLS_NAMES": "yes!"}, "REPLIKV_TLS_NAMES: 'yes!' is neither"),
    "missing file": (lambda files: files.key.unlink(), r"cannot read the TLS key '.*a\.key'"),
    "directory": (lambda files: {"REPLIKV_TLS_CA": str(files.ca.parent)}, "not a regular file"),
    "no certificate": (lambda files: {"REPLIKV_TLS_CA": str(files.key)}, r"cannot load the CA certificate '.*a\.key'"),
    "password": (lambda files: encrypt(files.key), "must have no password"),
    "other key": (lambda files: files.renew(with_key=False), r"a\.pem' does not match the key"),
}


@pytest.mark.fast_cases("missing file-worker", "other key-peer", "empty variable-command")
@pytest.mark.parametrize("kind", ["peer", "worker", "command"])
@pytest.mark.parametrize("fault", FAULTS)
async def test_unusable_files_stop_the_first_start_and_name_the_cause(hosts, fault, kind):
    spoil, message = FAULTS[fault]
    cluster = hosts.create("a", spoil(hosts.files["a"]), workers=kind != "peer")
    expected = AuthenticationError if (fault, kind) == ("other key", "command") else ConfigurationError
    with pytest.raises(expected, match=message):
        async with cluster.connect() if kind == "command" else cluster:
            pass


@pytest.mark.parametrize("only", ["REPLIKV_TLS_CERT", "REPLIKV_TLS_KEY", "REPLIKV_TLS_CA", "REPLIKV_TLS_NAMES"])
async def test_one_variable_alone_never_means_plain_tcp(monkeypatch, only):
    monkeypatch.setenv(only, "true")
    with pytest.raises(ConfigurationError, match=f"TLS needs a file in .* or unset {only} to run without TLS"):
        async with Cluster("a", address=f"{HOST}:{ports_in_a_row(1)}"):
            pass


async def test_files_are_read_at_startup_relative_to_the_original_working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    transport = TcpTransport(tls=TlsFiles("a.pem", "a.key", "a.ca"))
    Credentials(tmp_path, "a")
    monkeypatch.chdir(tmp_path.parent)
    async with Cluster("a", address=f"{HOST}:{ports_in_a_row(1)}", transport=transport) as cluster:
        assert await cluster.store.put("k", 1)


@pytest.mark.parametrize("transport", [None, slow(TcpTransport), slow(Subclass)])
async def test_a_single_host_cluster_ignores_the_variables(tmp_path, monkeypatch, transport):
    monkeypatch.setenv("REPLIKV_TLS_CERT", "missing.pem")
    async with Cluster.from_env(data_dir=tmp_path, transport=transport and transport()) as cluster:
        assert await cluster.store.put("k", 1)


@pytest.mark.parametrize("surround", [isolated, slow(contextlib.nullcontext)], ids=["isolated", "sandbox"])
async def test_an_isolated_or_sandboxed_cluster_ignores_the_tls_variables(monkeypatch, surround):
    monkeypatch.setenv("REPLIKV_TLS_CERT", "missing.pem")
    cluster = Cluster.from_env("a", members={"a": f"{HOST}:1", "b": f"{HOST}:2"})
    with surround(cluster):
        async with cluster:
            assert await cluster.store.put("k", 1)


@pytest.mark.parametrize("name", ["TLS", "TLS_DIR", "TLS_CERT_FILE", "TLS_CERTS", "TLS_CACERT", "TLS_KEYS", "TLS_NAME"])
def test_variables_with_similar_names_do_not_enable_tls(tmp_path, monkeypatch, name):
    monkeypatch.setenv(f"REPLIKV_{name}", "value")
    assert None is Cluster.from_env(data_dir=tmp_path)._runner.config.tls_variables


@pytest.mark.slow
async def test_the_hostname_check_can_be_replaced_by_tls_names(hosts):
    for name, files in hosts.files.items():
        files.renew(names=[name])
    checking = [await hosts.start(name, workers=False) for name in "ab"]
    await until(lambda: finding(checking[0], "IP address mismatch"))
    for cluster in checking:
        await cluster.shutdown()
    clusters = await hosts.start_all({"REPLIKV_TLS_CHECK_HOSTNAME": "false", "REPLIKV_TLS_NAMES": "true"})
    assert 1 == await clusters["b"].store.get("k")


async def test_a_mismatched_key_stops_the_first_node_of_a_new_cluster(hosts):
    hosts.files["a"].renew(with_key=False)
    with pytest.raises(ConfigurationError, match="does not match the key"):
        async with hosts.create("a", members=None, address=hosts.members["a"], workers=False):
            pass
