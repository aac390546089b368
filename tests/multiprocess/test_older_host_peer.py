"""Workers and the CLI, on a host whose peer runs a different release."""

import contextlib
import json
import os
import signal
import subprocess
import sys
from dataclasses import dataclass

import pytest
import trio
from harness.release_process import CURRENT, ReleaseProcess
from structlog.testing import capture_logs
from support.polling import wait_until
from support.ports import ports_in_a_row
from support.releases import LATEST, RELEASES, source_of
from support.workers import Total, in_snapshot

from replikv import OutcomeUnknownError, Settings, UnavailableError, UpgradeRequiredError
from replikv.blocking import Cluster
from replikv.blocking.recipes import ServiceRegistry
from replikv.control.async_client import CallError, open_client
from replikv.prometheus import ClusterCollector

pytestmark = [pytest.mark.slow, pytest.mark.posix("sends signals")]


@dataclass
class Shop:
    discount: int = 0


@pytest.fixture
def released():
    return source_of(LATEST)


@pytest.fixture
def start(released):
    """Starts a process, by default of the last release."""
    with contextlib.ExitStack() as stack:

        def start(source=released, **arguments):
            process = ReleaseProcess("large_map_peer.py", source, settings={"wal_segment_bytes": 1 << 20}, **arguments)
            stack.callback(process.kill)
            return process

        yield start


def test_a_worker_starts_from_the_state_of_an_older_peer_that_has_lost_its_quorum(tmp_path, start):
    members = {node: f"127.0.0.1:{ports_in_a_row(4)}" for node in "ab"}
    a, b = ({"node_id": node, "members": members, "data_dir": tmp_path / node} for node in members)
    hosting, other = start(**a, workers=True), start(**b)
    hosting.wait_started().request(items={"discount": 15}, snapshot=False)
    other.wait_started().request(items={"later": 1}, snapshot=False)
    other.kill()
    with Cluster(**a, workers=True) as worker:
        assert 15 == worker.store["discount"]
        assert members.keys() <= worker.status().members.keys()
        start(**b)
        wait_until(lambda: worker.store.put("joined", 1), retry_on=(UnavailableError, OutcomeUnknownError))
        wait_until(lambda: "replikv_keys" in {family.name for family in ClusterCollector(worker).collect()})
        hosting.kill()
        assert 15 == wait_until(lambda: worker.store.get("discount"), retry_on=UnavailableError)


def test_a_worker_gets_a_snapshot_from_an_older_peer_or_from_its_successor(tmp_path, start):
    arguments = {"node_id": "a", "address": f"127.0.0.1:{ports_in_a_row(4)}", "data_dir": tmp_path / "a"}
    hosting = start(**arguments, workers=True).wait_started()
    with capture_logs() as logs, Cluster(**arguments, workers=True, settings=Settings(request_timeout_s=60)) as worker:
        worker.store["first key"] = 1
        worker.snapshot()
        assert in_snapshot(tmp_path / "a", "first key")
        worker.store["second key"] = 2
        hosting.child.send_signal(signal.SIGSTOP)
        os.waitpid(hosting.child.pid, os.WUNTRACED)
        with pytest.raises(TimeoutError):
            worker.snapshot(timeout_s=0.2)  # the request stays pending
        hosting.kill()
        worker.snapshot()
        assert in_snapshot(tmp_path / "a", "second key")
    assert "snapshot not confirmed" not in [line["event"] for line in logs]


def run_cli(source, data_dir, *words):
    command = [sys.executable, "-m", "replikv", *words, "--data-dir", data_dir]
    variables = os.environ | {"PYTHONPATH": str(source)}
    return subprocess.run(command, env=variables, cwd=data_dir, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("older", ["peer", "cli"])
def test_the_cli_and_the_peer_may_be_one_release_apart(tmp_path, start, released, older):
    def cli(*words):
        done = run_cli(released if older == "cli" else CURRENT, tmp_path / "a", *words)
        assert 0 == done.returncode, done.stderr
        return done.stdout

    arguments = {"node_id": "a", "address": f"127.0.0.1:{ports_in_a_row(4)}", "data_dir": tmp_path / "a"}
    start(released if older == "peer" else CURRENT, **arguments, workers=True).wait_started()
    (tmp_path / "items.json").write_text('{"imported": 1}')
    with Cluster(**arguments, workers=True) as worker, ServiceRegistry(worker.store).register("payments", "host:1"):
        worker.bind("shop/", Shop())
        cli("import", tmp_path / "items.json", "--prefix", "other/", "--prune")
        cli("put", "shop/discount", "15", "--ttl", "1h", "-m", "sale")
        cli("put", "shop/discount", "20", "--keep-ttl")
        cli("settings", "undo", "discount", "--keep-ttl")
        [row] = map(json.loads, cli("settings", "--json").splitlines())
        assert (15, True) == (row["value"], 0 < row["remaining_s"] <= 3600)
        assert "payments" in cli("services")
        cli("services", "drain", "payments", "host:1")
        listing = cli("ls")
        assert [True, False, False] == [part in listing for part in ("other/imported", "host:1", "_replikv/")]
        for words in (["status"], ["jobs"], ["backup", tmp_path / "backup"]):
            cli(*words)


def test_a_peer_before_the_last_release_is_refused_by_the_cli_and_by_a_worker(tmp_path, start):
    old = source_of(RELEASES[-2])
    peer = start(old, node_id="a", address=f"127.0.0.1:{ports_in_a_row(4)}", data_dir=tmp_path / "a")
    peer.request(items={"discount": 15}, snapshot=False)
    refused = run_cli(CURRENT, tmp_path / "a", "put", "discount", "20")
    assert (1, True) == (refused.returncode, "runs a release of replikv before 0.7.0" in refused.stderr)

    async def connect():
        async with open_client(tmp_path / "a" / "control.sock"):
            pass

    with pytest.raises(CallError, match=r"before 0\.7\.0"):
        trio.run(connect)
    assert {"discount": 15} == peer.request(items={}, snapshot=False)["items"]


def test_the_cli_refuses_a_worker_before_the_last_release_instead_of_skipping_it(tmp_path, start):
    """That worker may be the only process that knows which keys are secret."""
    host = {"node_id": "a", "address": f"127.0.0.1:{ports_in_a_row(4)}", "data_dir": tmp_path / "a", "workers": True}
    start(**host).request(items={"settings/token": "hunter2"}, snapshot=False)
    start(source_of(RELEASES[-2]), **host).request(items={}, snapshot=False)
    for words in (["get", "settings/", "--prefix"], ["put", "settings/discount", "99"], ["doctor"]):
        result = run_cli(CURRENT, tmp_path / "a", *words)
        output = result.stdout + result.stderr
        assert (1, True, False) == (result.returncode, "before 0.7.0" in output, "hunter2" in output)


def test_a_worker_without_the_state_machine_does_not_copy_the_state_during_an_outage(tmp_path):
    """Here the worker is the older one, and there is no leader to refuse it."""
    members = {node: f"127.0.0.1:{ports_in_a_row(4)}" for node in "ab"}
    a, b = ({"node_id": node, "members": members, "data_dir": tmp_path / node} for node in members)
    with Cluster(**b, machine=Total()) as other, Cluster(**a, workers=True, machine=Total()) as hosting:
        wait_until(lambda: hosting.machine_version)
        other.shutdown()
        wait_until(lambda: not hosting.status().leader)
        with pytest.raises(UpgradeRequiredError, match="StateMachine"), Cluster(**a, workers=True):
            pass
