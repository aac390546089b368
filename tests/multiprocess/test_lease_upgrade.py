"""A cluster with live leases is upgraded from the last release without command version 5."""

import contextlib
import itertools
import time

import pytest
from harness.release_process import CURRENT, ReleaseProcess, files_in
from support.releases import check_out

from replikv.demo.ports import free_ports

pytestmark = pytest.mark.slow

RELEASE = "792d0ce"
HOUR_S = 3600
KEY_TTL_S = 15
LOCK_TTL_S = 10


class Members:
    """Three processes, each of which holds a lock and a leadership and runs a job. A lost lease fails the next call."""

    def __init__(self, directory, stack):
        self.directory, self.stack = directory, stack
        self.addresses = {node: f"127.0.0.1:{port}" for node, port in zip("abc", free_ports(3), strict=True)}
        self.processes = {}
        self.deadlines = {}
        """The earliest time at which each key may expire."""

    def spawn(self, source, node):
        arguments = {"node_id": node, "members": self.addresses, "data_dir": self.directory / node}
        self.processes[node] = process = ReleaseProcess("lease_peer.py", source, **arguments)
        self.stack.callback(process.kill)
        return process

    def start(self, source, nodes):
        for process in [self.spawn(source, node) for node in nodes]:
            process.wait_started()
        for node in nodes:
            self.state(node)
            self.call(node, "hold", node, LOCK_TTL_S)

    def stop(self, node):
        self.state(node)
        self.processes.pop(node).stop()

    def restart(self, source, node):
        self.stop(node)
        self.start(source, node)

    def call(self, node, name, *args, **kwargs):
        return self.processes[node].request(name=name, args=args, kwargs=kwargs)["result"]

    def elect(self, node):
        self.call(node, "transfer", node)

    def write(self, node, method, key, *args, ttl_s, **kwargs):
        self.deadlines[key] = time.monotonic() + ttl_s
        return self.call(node, "store", method, key, *args, ttl_s=ttl_s, **kwargs)

    def state(self, node):
        """Return a member's view of the cluster, after checking that no key has expired early."""
        state = self.call(node, "state")
        assert {key for key, deadline in self.deadlines.items() if time.monotonic() < deadline} <= set(state["items"])
        return state

    def versions(self):
        return {self.state(node)["version"] for node in self.processes}


@pytest.fixture
def released(tmp_path):
    return check_out(RELEASE, tmp_path / "released")


@pytest.fixture
def members(tmp_path, released):
    with contextlib.ExitStack() as stack:
        members = Members(tmp_path, stack)
        members.start(released, "abc")
        yield members


def write_with_each_method(members, node, prefix, ttl_s):
    """Set five keys to 1, and return them."""
    keys = put, counter, default, compared, replaced = [f"{prefix}/{number}" for number in range(5)]
    members.write(node, "put", put, 1, ttl_s=ttl_s)
    assert 1 == members.write(node, "increment", counter, ttl_s=ttl_s)
    assert 1 == members.write(node, "setdefault", default, 1, ttl_s=ttl_s)
    members.call(node, "store", "put", compared, 0)
    assert members.write(node, "compare_and_set", compared, 0, 1, ttl_s=ttl_s)
    assert members.write(node, "replace", replaced, 1, revision=0, ttl_s=ttl_s)
    return keys


def check_ttl_writes(members, node, name):
    """Leave keys that expire during the test, and others that outlast it."""
    write_with_each_method(members, node, f"data/short/{name}", KEY_TTL_S)
    keys = _, counter, default, compared, replaced = write_with_each_method(members, node, f"data/long/{name}", HOUR_S)
    leases = members.state(node)["leases"]
    assert all(leases[key] for key in keys)

    assert 2 == members.call(node, "store", "increment", counter, ttl_s=1)
    assert 1 == members.call(node, "store", "setdefault", default, 2, ttl_s=1)
    assert not members.call(node, "store", "compare_and_set", compared, 0, 2, ttl_s=1)
    assert not members.call(node, "store", "replace", replaced, 2, revision=0, ttl_s=1)
    for state in map(members.state, "abc"):
        assert [1, 2, 1, 1, 1] == [state["items"][key] for key in keys]
        assert [leases[key] for key in keys] == [state["leases"][key] for key in keys]


def test_ttl_keys_and_held_locks_survive_a_rolling_upgrade(members):
    members.write("a", "put", "data/long/released", 1, ttl_s=HOUR_S)
    members.write("a", "put", "data/short/released", 1, ttl_s=KEY_TTL_S)
    for upgraded, leaders in [("a", "ca"), ("b", "b")]:
        members.elect(upgraded)
        members.restart(CURRENT, upgraded)
        for leader in leaders:
            members.elect(leader)
            check_ttl_writes(members, "a", f"under-{leader}")
            members.write("c", "put", f"data/short/released-under-{leader}", 1, ttl_s=KEY_TTL_S)
            assert {2} == members.versions()

    members.restart(CURRENT, "c")
    check_ttl_writes(members, "c", "upgraded")
    assert {5} == members.versions()

    # Every term is much shorter than the TTL, so the keys expire only if their elapsed time is handed over.
    lasting = {key for key in members.deadlines if key.startswith("data/long/")}
    for leader in itertools.islice(itertools.cycle("abc"), 8 * KEY_TTL_S):
        members.elect(leader)
        time.sleep(0.5)
        if lasting == set(members.state(leader)["items"]):
            break
    for node in "abc":
        assert lasting == set(members.state(node)["items"])


def test_a_cluster_with_only_locks_leaderships_and_jobs_can_be_rolled_back(members, released):
    members.call("a", "store", "put", "data/permanent", 1)
    for source, node in itertools.product([CURRENT, CURRENT, released], "abc"):
        members.elect(node)
        members.call(node, "snapshot")
        members.restart(source, node)
        assert {2} == members.versions()
    assert {"data/permanent": 1} == members.state("c")["items"]


def test_the_release_refuses_version_5_and_leaves_the_data_intact(members, released):
    """Member b has the upgrade in its log, and c has it in a snapshot."""
    for node in "abc":
        members.restart(CURRENT, node)
    assert {2} == members.versions()
    members.write("c", "put", "data/token", 1, ttl_s=HOUR_S)
    assert {5} == members.versions()
    expected = members.state("c")
    members.call("c", "snapshot")

    for node in "bc":
        members.stop(node)
        before = files_in(members.directory / node)
        refused = members.spawn(released, node)
        assert "version 5" in refused.read()["upgrade_required"]
        refused.stop()
        assert before == files_in(members.directory / node)
        members.start(CURRENT, node)
        assert expected == members.state(node)
