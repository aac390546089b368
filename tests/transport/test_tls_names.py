"""With ``tls_names``, a host's certificate covers its own workers and commands, and nothing else."""

import dataclasses

import pytest
from support.polling import until
from support.ports import ports_in_a_row
from support.tiers import slow
from support.tls_hosts import QUICK, TlsHosts

from replikv import AuthenticationError, Cluster, ConfigurationError, Hello, TcpTransport
from replikv.demo.ports import HOST
from replikv.peer.membership.messages import JoinRequest, decode_answer, encode_request

NAMES = {"REPLIKV_TLS_NAMES": "true"}
WORKER = {"host": "db", "storage": "memory", "learner": "always", "version": "0.7.0"}


@pytest.fixture
def hosts(tmp_path, monkeypatch, nursery):
    return TlsHosts(tmp_path, monkeypatch, nursery, ["db", "db.7", "web"])


async def call_as(hosts, node_id, attributes, *, certificate="db"):
    transport = TcpTransport(tls=hosts.files[certificate].files(), tls_names=True)
    hello = Hello(cluster_id="", node_id=node_id, incarnation="new", attributes=attributes)
    return await transport.call(hosts.members["web"], hello, QUICK)


async def denial(hosts, caller, node_id, attributes):
    """Ask to join with the certificate of db, and return the reason for the denial."""
    channel = await call_as(hosts, caller, WORKER)
    await channel.send(encode_request(JoinRequest(node_id, "new", f"{HOST}:1", "", attributes)))
    answer = decode_answer(await channel.receive())
    await channel.aclose()
    return answer.reason


async def test_workers_and_commands_use_their_hosts_certificate(hosts, tmp_path):
    clusters = await hosts.start_all(NAMES)
    assert "voter" == clusters["db"].status().members["db.7"].role
    extra = await hosts.start("db", NAMES)
    await clusters["db"].shutdown()
    await extra.store.put("k", 2)
    command = hosts.create("db", NAMES, data_dir=tmp_path / "empty")
    async with command.connect():
        assert command.status().node_id.startswith("db.guest-")
        assert await command.store.put("k", command.store["k"] + 1)
    assert 3 == await extra.store.get("k")


@pytest.mark.slow
async def test_a_certificate_covers_no_other_name(hosts):
    await hosts.start_all(NAMES, workers=False)
    for node_id in ("db.1", "db.12", "db.guest-00ab9f"):
        await (await call_as(hosts, node_id, WORKER)).aclose()
    others = ["web", "db1", "db2.1", "dbx1", "db.x", "db.1.1", "db.01", "db.1\n", "db.١", "db.guest-", "web.1", "d.1"]
    for node_id, attributes in [*((each, WORKER) for each in others), ("db.1", {}), ("web.1", {"host": "web"})]:
        with pytest.raises(OSError, match="sent a certificate for db, not for"):
            await call_as(hosts, node_id, attributes)


@pytest.mark.slow
async def test_a_hosts_certificate_cannot_add_a_voter_or_replace_another_host(hosts):
    clusters = await hosts.start_all(NAMES, workers=False)
    await clusters["db.7"].shutdown()
    promotable = {"host": "db", "storage": "memory"}
    for caller, node_id, attributes in [
        ("db.7", "db.7", WORKER | {"replaces": "yes"}),
        ("db.1", "db.7", WORKER | {"replaces": "yes"}),
        ("db.1", "db.1", promotable),
    ]:
        assert "sent a certificate for 'db'" in await denial(hosts, caller, node_id, attributes)
    assert {"db", "db.7", "web"} == clusters["web"].status().members.keys()


@pytest.mark.slow
async def test_a_voter_is_refused_if_it_presents_another_hosts_certificate(hosts):
    """This holds even if it claims to be that host's worker."""
    clusters = await hosts.start_all(NAMES, workers=False)
    await clusters["db.7"].shutdown()
    impostor = hosts.create("db.7", NAMES | hosts.files["db"].variables, workers=False)
    impostor._runner.configure(dataclasses.replace(impostor._runner.config, host_id="db"))
    async with impostor:
        await until(lambda: any("certificate for 'db', not for 'db.7'" in each for each in clusters["web"].doctor()))
        assert None is impostor.status().leader


@pytest.mark.slow
async def test_a_worker_can_be_promoted_only_if_the_certificate_names_it(hosts):
    hosts.files["web"].renew(also=["web.1"])
    clusters = await hosts.start_all(NAMES)
    with pytest.raises(ConfigurationError, match=r"'db\.1' cannot vote, because its certificate"):
        await clusters["db"].promote("db.1")
    await clusters["db"].promote("web.1")
    assert "voter" == clusters["db"].status().members["web.1"].role


REJECTIONS = {"secret": "authenticates by", "name": "sent a certificate for web"}


def rejected_command(hosts, fault, **arguments):
    if fault == "secret":
        return hosts.create("db", NAMES, secret="the secret before the rotation", **arguments)
    return hosts.create("db", NAMES | hosts.files["web"].variables, **arguments)


@pytest.mark.parametrize("fault", ["secret", slow("name")])
async def test_a_rejected_command_without_data_raises_while_a_host_is_down(hosts, tmp_path, fault):
    clusters = await hosts.start_all(NAMES, workers=False)
    await clusters["web"].shutdown()
    with pytest.raises(AuthenticationError, match=REJECTIONS[fault]):
        async with rejected_command(hosts, fault, data_dir=tmp_path / "empty").connect():
            pass


@pytest.mark.slow
async def test_a_rejected_command_beside_its_hosts_peer_raises_while_a_host_is_down(hosts):
    clusters = await hosts.start_all(NAMES)
    await clusters["web"].shutdown()
    with pytest.raises(AuthenticationError, match=REJECTIONS["secret"]):
        async with rejected_command(hosts, "secret").connect(timeout_s=3):
            pass


@pytest.mark.slow
async def test_a_command_that_rejects_its_own_certificate_reads_its_hosts_data(hosts):
    """It is in the same position as a new worker after a bad renewal."""
    await hosts.start_all(NAMES)
    async with rejected_command(hosts, "name").connect(timeout_s=3) as command:
        assert (1, False) == (command.store["k"], command.ready())
        assert "rejects its own certificate" in command.doctor()[0]


@pytest.mark.slow
async def test_a_hosts_certificate_does_not_replace_an_in_memory_learner_elsewhere(hosts):
    clusters = await hosts.start_all(NAMES, workers=False)
    hosts.files["web"].renew(also=["db.3"])
    transport, address = TcpTransport(tls=hosts.files["web"].files()), f"{HOST}:{ports_in_a_row(1)}"
    join = list(hosts.members.values())
    async with Cluster("db.3", address=address, join=join, learner=True, transport=transport, settings=QUICK):
        await clusters["web"].store.barrier()
        assert "sent a certificate for 'db'" in await denial(hosts, "db.3", "db.3", WORKER)
