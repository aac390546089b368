"""A worker and the CLI of the current release, on a host whose peer runs an earlier one."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from harness.release_process import ReleaseProcess
from structlog.testing import capture_logs
from support.polling import wait_until
from support.ports import ports_in_a_row
from support.releases import check_out, releases_since
from support.tiers import long
from support.workers import Total, in_snapshot

from replikv import OutcomeUnknownError, Settings, UnavailableError, UpgradeRequiredError
from replikv.blocking import Cluster
from replikv.prometheus import ClusterCollector

pytestmark = [pytest.mark.slow, pytest.mark.posix("the earliest releases have only Unix control sockets")]


@pytest.fixture
def start(tmp_path, commit):
    """Starts a process of the release."""
    source = check_out(commit, tmp_path / "released")
    with contextlib.ExitStack() as stack:

        def start(**arguments):
            process = ReleaseProcess("large_map_peer.py", source, settings={"wal_segment_bytes": 1 << 20}, **arguments)
            stack.callback(process.kill)
            return process

        yield start


@pytest.mark.parametrize("commit", ["9b14919", *map(long, releases_since("1f7432b"))])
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


@pytest.mark.parametrize("commit", ["2c7a37f", long("9b14919")])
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


@pytest.mark.parametrize("commit", ["ff5da4e"])
def test_the_cli_writes_through_a_peer_without_bound_settings(tmp_path, start):
    def cli(*words):
        command = [sys.executable, "-m", "replikv", *words, "--data-dir", tmp_path / "a"]
        return subprocess.check_output(command, text=True)

    arguments = {"node_id": "a", "address": f"127.0.0.1:{ports_in_a_row(4)}", "data_dir": tmp_path / "a"}
    peer = start(**arguments, workers=True).wait_started()
    (tmp_path / "items.json").write_text('{"imported": 1}')
    with Cluster(**arguments, workers=True) as worker:
        peer.request(items={"_replikv/internal": 0}, snapshot=False)
        cli("import", tmp_path / "items.json")
        cli("put", "written", "2")
        listing = cli("ls")
        assert (True, False) == ("written" in listing, "_replikv/" in listing)
        peer.kill()
        assert 2 == wait_until(lambda: worker.store.get("written"), retry_on=UnavailableError)
        assert 1 == worker.store["imported"]


@pytest.mark.parametrize("commit", ["ff5da4e", *map(long, ["1f7432b", "792d0ce", "9509c7b"])])
def test_an_earlier_release_never_makes_imported_keys_with_a_ttl_permanent(tmp_path, start):
    """Its CLI refuses the file, and its peer gives them a TTL when the current CLI imports them."""
    export = Path(__file__).parents[1] / "storage" / "golden" / "export-2.jsonl"
    command = [sys.executable, "-m", "replikv", "import", export, "--data-dir", tmp_path / "a"]
    released = os.environ | {"PYTHONPATH": str(tmp_path / "released")}
    refused = subprocess.run([*command, "--node-id", "a"], env=released, cwd=tmp_path, capture_output=True, check=False)
    assert (1, True) == (refused.returncode, b"version 2" in refused.stderr)
    arguments = {"node_id": "a", "address": f"127.0.0.1:{ports_in_a_row(4)}", "data_dir": tmp_path / "a"}
    start(**arguments, workers=True).wait_started()
    with Cluster(**arguments, workers=True) as worker:
        subprocess.check_call(command)
        assert worker.store.get("revoked/7")
        assert 3599.5 == worker.store.time_to_live(worker.store.entry("revoked/7").lease).ttl_s


def test_a_worker_takes_over_from_a_killed_peer_without_socket_files(tmp_path, monkeypatch):
    monkeypatch.setenv("REPLIKV_DATA_DIR", str(tmp_path / "data"))
    source = check_out("792d0ce", tmp_path / "released")
    with ReleaseProcess("backed_up.py", source) as peer, contextlib.ExitStack() as stack:
        peer.wait_started()
        worker = stack.enter_context(Cluster.from_env())
        wait_until(lambda: worker.store.put("discount", 15), retry_on=(UnavailableError, OutcomeUnknownError))
        peer.kill()
        assert 15 == wait_until(lambda: worker.store.get("discount"), retry_on=UnavailableError)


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


@pytest.mark.parametrize("commit", ["9509c7b"])
def test_an_earlier_release_refuses_to_prune(tmp_path, start):
    peer = start(node_id="a", address=f"127.0.0.1:{ports_in_a_row(4)}", data_dir=tmp_path / "a").wait_started()
    peer.request(items={"s/old": 1}, snapshot=False)
    command, where = [sys.executable, "-m", "replikv"], ["--data-dir", tmp_path / "a"]
    words = [*command, "import", "-", "--prefix", "s/", "--prune", *where]
    refused = subprocess.run(words, input=b'{"new": 1}', capture_output=True, check=False)
    assert (1, True) == (refused.returncode, b"after 0.4.0" in refused.stderr)
    listing = subprocess.check_output([*command, "ls", *where], text=True)
    assert (True, False) == ("s/old" in listing, "s/new" in listing)
