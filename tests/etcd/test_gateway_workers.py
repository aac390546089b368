"""The workers of one host take turns at their gateways' address."""

import contextlib
import http.client
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import trio
import trustme
from json_client import JsonClient
from support.polling import until, wait_until
from support.releases import LATEST, source_of
from support.tiers import long

from replikv import AddressError, Cluster, Settings
from replikv.demo.ports import HOST, free_ports
from replikv.etcd import EtcdGateway
from replikv.etcd.backend import etcd_id

USERS = {"app": {"password": "a long secret", "write": [""]}}


class Worker:
    """A process that runs ``gateway_worker.py``."""

    def __init__(self, process):
        self.process = process
        self.node_id, self.address = json.loads(process.stdout.readline())

    def ask(self, command):
        print(command, file=self.process.stdin, flush=True)
        return json.loads(self.process.stdout.readline())

    def stop(self):
        self.process.stdin.close()
        assert 0 == self.process.wait(60)

    def kill(self):
        self.process.kill()
        self.process.wait()


@pytest.fixture
def address():
    return f"{HOST}:{free_ports(1)[0]}"


@pytest.fixture
def start(tmp_path, address):
    def start(api="blocking", listen=address, *, data_dir="data", source=None, wrapper=(), **options):
        program = Path(__file__).with_name("gateway_worker.py")
        process = subprocess.Popen(
            [*wrapper, sys.executable, program, api, listen, json.dumps(options)],
            cwd=tmp_path,
            env={**os.environ, "REPLIKV_DATA_DIR": str(tmp_path / data_dir)}
            | ({"PYTHONPATH": str(source)} if source else {}),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        stack.enter_context(process)
        stack.callback(process.kill)
        return Worker(process)

    with contextlib.ExitStack() as stack:
        yield start


def wait_for_server(client, worker):
    def is_served():
        return str(etcd_id(worker.node_id)) == client.call("maintenance/status")[1]["header"]["member_id"]

    wait_until(is_served, retry_on=(OSError, KeyError))


def succeed(client, path, **fields):
    """Repeat a call until it succeeds, since the host's peer may be moving too."""
    return wait_until(lambda: (response := client.call(path, **fields))[0] == 200 and response[1])


def test_the_address_and_its_clients_state_survive_a_graceful_stop_and_a_kill(start, address):
    """Each of the three APIs has a turn. The client keeps its token, its lease and its lock."""
    workers = [start(api, users=USERS) for api in ("aio", "trio")]
    assert [address] * 2 == [worker.address for worker in workers]
    assert [True, False] == [worker.ask("is_serving") for worker in workers]
    assert [] == workers[1].ask("doctor")
    client = JsonClient(address)
    client.headers["Authorization"] = succeed(client, "auth/authenticate", name="app", password="a long secret")[
        "token"
    ]
    lease = succeed(client, "lease/grant", TTL=600)["ID"]
    lock = succeed(client, "lock/lock", name=b"deploy", lease=lease)["key"]

    workers[0].stop()
    wait_for_server(client, workers[1])
    workers.append(start("blocking", users=USERS))
    workers[1].kill()
    wait_for_server(client, workers[2])
    assert [lock] == succeed(client, "lease/timetolive", ID=lease, keys=True)["keys"]
    members = succeed(client, "cluster/member/list")["members"]
    assert [f"http://{address}"] == next(each for each in members if each["name"] == workers[2].node_id)["clientURLs"]


@pytest.mark.slow
@pytest.mark.posix("forks")
def test_a_forked_child_keeps_neither_the_port_nor_the_connections(start, address):
    first, second = start(), start()
    client = JsonClient(address)
    with client.stream("watch", {"create_request": {"key": b"key"}}) as watch:
        watch.readline()
        first.ask("fork")
        first.kill()
        with contextlib.suppress(ConnectionError, http.client.IncompleteRead):  # but not TimeoutError
            watch.read()
    wait_for_server(client, second)


@pytest.mark.slow
@pytest.mark.parametrize("difference", ["different options", long("unknown options")])
def test_a_standby_reports_that_its_options_are_not_in_effect(start, address, difference):
    """The options of a worker of the previous release are unknown.

    The other old worker's block outlasts its cluster, as in a reloader, which must not keep the address either.
    """
    source = source_of(LATEST) if difference == "unknown options" else None
    old, new = start(source=source), start(users=USERS)
    [finding] = new.ask("doctor")
    assert finding.startswith(f"{old.node_id} serves etcd clients at {address} with {difference}")
    if source is None:
        old.ask("shutdown")
    else:
        old.kill()
    wait_for_server(client := JsonClient(address), new)
    assert "user name is empty" in client.call("kv/range", key=b"key")[1]["message"]
    assert [] == new.ask("doctor")
    if source is None:
        wait_until(lambda: not old.ask("is_serving"))


def worker(data_dir):
    """A worker in this process, which does not wait long for a claim."""
    return Cluster.from_env(data_dir=data_dir, settings=Settings(connect_timeout_s=1.0))


@pytest.mark.slow
async def test_another_clusters_gateway_is_an_error_and_so_is_a_second_gateway_in_a_process(start, address, tmp_path):
    other = await trio.to_thread.run_sync(lambda: start(data_dir="other"))
    async with worker(tmp_path / "data") as cluster:
        with pytest.raises(AddressError, match="stop the program or gateway that has it"):
            await EtcdGateway(cluster, address).run()
    async with worker(tmp_path / "other") as cluster, EtcdGateway(cluster, address) as gateway:
        for is_serving in False, True:
            await until(lambda: gateway.is_serving == is_serving)  # noqa: B023
            with pytest.raises(AddressError, match="stop the program or gateway that has it"):
                await EtcdGateway(cluster, address).run()
            other.kill()


@pytest.mark.slow
@pytest.mark.posix("pauses a process")
@pytest.mark.parametrize("claimant", ["killed", long("killed, with a standby"), long("in a container")])
def test_another_programs_port_is_an_error_despite_a_claim(start, address, claimant):
    """A standby that has lost the port reports it. A container with its own network serves its own port."""
    first = start(wrapper=in_own_network() if claimant == "in a container" else ())
    standby = start() if "standby" in claimant else None
    if standby:
        standby.process.send_signal(signal.SIGSTOP)
        os.waitpid(standby.process.pid, os.WUNTRACED)
    if "killed" in claimant:
        first.kill()
    with socket.create_server((HOST, int(address.rpartition(":")[2]))):
        if standby:
            standby.process.send_signal(signal.SIGCONT)
            assert "no worker serves etcd clients" in wait_until(lambda: standby.ask("doctor"))[0]
        assert start().address.startswith(f"the etcd gateway cannot listen on {address}")
    if claimant != "killed":
        wait_for_server(JsonClient(address), successor := standby or start())
        assert [] == successor.ask("doctor")


@pytest.mark.slow
@pytest.mark.slow_cases(first=1)
@pytest.mark.parametrize("host", ["localhost", "[::1]"])
def test_a_standby_with_the_same_tls_files_has_the_same_address_and_no_finding(start, address, tmp_path, host):
    if host == "[::1]":
        try:
            socket.create_server(("::1", 0), family=socket.AF_INET6).close()
        except OSError:
            pytest.skip("needs IPv6")
    trustme.CA().issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path(pem := str(tmp_path / "own.pem"))
    first, second = (start(listen=address.replace(HOST, host), tls=[pem, pem]) for _ in range(2))
    assert (first.address, []) == (second.address, second.ask("doctor"))
    first.kill()
    wait_until(lambda: second.ask("is_serving"))


def in_own_network():
    script = 'PATH=$PATH:/usr/sbin ip link set lo up && exec "$@"'
    wrapper = ["unshare", *(["--map-root-user"] if os.geteuid() else []), "--net", "sh", "-c", script, "sh"]
    if not shutil.which("unshare") or subprocess.run([*wrapper, "true"], capture_output=True, check=False).returncode:
        pytest.skip("needs unshare, ip and the permission to create namespaces")
    return wrapper
