"""A cluster with live leases is upgraded from the previous release, and rolled back."""

import contextlib
import itertools
import time

import pytest
from harness.release_process import CURRENT, ReleaseProcess
from support.polling import wait_until
from support.releases import LATEST, source_of

from replikv.demo.ports import free_ports

pytestmark = pytest.mark.slow

HOUR_S = 3600
KEY_TTL_S = 5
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

    def put(self, node, key, ttl_s):
        self.deadlines[key] = time.monotonic() + ttl_s
        self.call(node, "store", "put", key, 1, ttl_s=ttl_s)

    def state(self, node):
        """Return a member's view of the cluster, after checking that no key has expired early."""
        state = self.call(node, "state")
        assert {key for key, deadline in self.deadlines.items() if time.monotonic() < deadline} <= set(state["items"])
        return state

    def versions(self):
        return {self.state(node)["version"] for node in self.processes}


@pytest.fixture
def released():
    return source_of(LATEST)


@pytest.fixture
def members(tmp_path, released):
    with contextlib.ExitStack() as stack:
        members = Members(tmp_path, stack)
        members.start(released, "abc")
        yield members


def test_leases_survive_an_upgrade_and_a_rollback_and_still_expire(members, released):
    """The locks are older than the cluster's first TTL write, and so may be older than its command version."""
    members.elect("a")
    members.restart(CURRENT, "a")
    members.elect("a")
    for source, node in [(CURRENT, "b"), (CURRENT, "c"), *itertools.product([released], "abc")]:
        members.elect(node)
        for writer in "abc":
            members.put(writer, f"data/long/{len(members.deadlines)}", HOUR_S)
            members.put(writer, f"data/short/{len(members.deadlines)}", KEY_TTL_S)
        members.call(node, "snapshot")
        members.restart(source, node)
    assert {5} == members.versions()

    lasting = {key for key in members.deadlines if key.startswith("data/long/")}
    wait_until(lambda: all(lasting == set(members.state(node)["items"]) for node in "abc"))
