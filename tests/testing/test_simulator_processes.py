"""Simulated processes, their network and their disks fail as real ones do."""

import ast
import contextlib
import graphlib
import os
import sys
from pathlib import Path

import pytest
import trio

from replikv import ConfigurationError
from replikv.testing import simulator
from replikv.testing.simulator import Options, Simulation, run
from replikv.testing.simulator.base_process import BaseProcess, deterministic_trio
from replikv.testing.simulator.network import Network
from replikv.testing.simulator.transport import SimulatedTransport
from replikv.testing.simulator.world import BaseHost, World
from replikv.testing.transport_suite import TransportSuite

QUIET = {"seed": 1, "spares": 0, "clients": 1, "holders": 0, "watchers": 0, "chaos_s": 1.0}


class TestSimulatedTransport(TransportSuite):
    """The simulated network satisfies the transport contract."""

    def run_loop(self, test):
        world = World(Options(seed=1))
        self.network, self.process, self.ports = Network(world), BaseProcess(BaseHost(world, "host"), "test"), 0
        self.network.hosts["host"] = self.process.host
        ended = []
        with deterministic_trio(world):
            self.process.start(test, ended.append)
            while not ended:
                world.advance(1.0)
            self.process.finish()
        if ended[0] is not None:
            raise ended[0]

    def make_transport(self, node_id):
        return SimulatedTransport(self.network, self.process)

    def listen_address(self, node_id):
        self.ports += 1
        return f"host:{self.ports}"


@contextlib.contextmanager
def started(**options):
    simulation = Simulation(Options(**QUIET | options))
    with simulation.running():
        for host in simulation.site.hosts:
            host.enable()
        assert simulation.recover()
        yield simulation


@pytest.mark.parametrize(("fault", "noticed"), [("kill", True), ("cut_power", False)])
def test_a_kill_closes_connections_but_a_power_cut_leaves_them_half_open(fault, noticed):
    """A killed leader is therefore replaced immediately, but one that lost power only after the election timeout."""
    with started() as simulation:
        host = simulation.site.leader().process.host
        host.enabled = False
        getattr(host, fault)()
        simulation.advance(0.6)
        assert noticed == all(end.other.process.host is not host for end in simulation.site.network.endpoints)
        assert noticed == (simulation.site.leader() is not None)
        simulation.advance(6.0)
        assert all(end.other.process.host is not host for end in simulation.site.network.endpoints)
        assert simulation.site.leader() is not None


def test_a_reset_connection_causes_no_election():
    """The peers simply reconnect."""
    with started() as simulation:
        ends = list(simulation.site.network.endpoints)
        for end in ends:
            end.reset()
            simulation.advance(0.2)
        assert len(ends) == len(simulation.site.network.endpoints.keys() - set(ends))
        assert 1 == simulation.site.leader().raft.term


def test_nothing_is_written_after_a_power_cut_during_a_disk_call():
    """Cleanup code in the cancelled tasks does not reach the disk."""
    with started(think_s=0.05, snapshot_log_entries=8) as simulation:
        host = simulation.site.hosts[0]
        host.enabled = False
        host.volume.disk.stop("fsync", "*.snap*")
        simulation.advance(3.0)
        assert not host.processes
        assert "fsync" == host.volume.disk.calls[-1][0]


def test_each_process_has_its_own_clock():
    """A sleep finishes early on a fast clock, and late in a paused process."""
    world, woken = World(Options(seed=1, turn_s=0.0)), {}
    fast, paused = runs = [BaseProcess(BaseHost(world, name), name) for name in ("fast", "paused")]
    fast.host.set_rate(2.0)
    with deterministic_trio(world):
        for one in runs:
            one.start(lambda: trio.sleep(4), lambda _, one=one: woken.update({one.name: world.now}))  # noqa: ASYNC105
        world.advance(1.0)
        paused.stalled_until = 7.0
        world.advance(9.0)
        for one in runs:
            one.finish()
    assert pytest.approx({"fast": 2.0, "paused": 7.0}, abs=0.001) == woken


@pytest.mark.posix("lists /dev/fd")
async def test_a_run_leaks_no_file_descriptors_or_async_generator_hooks():
    """An event loop that surrounds the run keeps working."""
    before = len(os.listdir("/dev/fd")), sys.get_asyncgen_hooks()
    report = run(Options(**QUIET, crashes=5.0))
    await trio.lowlevel.checkpoint()
    assert report.failure is None
    assert report.counts["crashes"]
    assert before[0] >= len(os.listdir("/dev/fd"))
    assert before[1] == sys.get_asyncgen_hooks()


def test_a_missing_trio_internal_raises_configuration_error(monkeypatch):
    """The error names what is missing."""
    monkeypatch.delattr("trio._core._run.GLOBAL_RUN_CONTEXT")
    with pytest.raises(ConfigurationError, match=r"needs trio\._core\._run\.GLOBAL_RUN_CONTEXT"):
        Simulation(Options(seed=1)).run()


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("disaster", ["moved", "copied", "intruder", "majority", "together", "rolled", "neighbour"])
def test_a_cluster_survives_each_disaster(disaster):
    """The test also checks that the disaster really happened."""
    report = run(Options(**QUIET, start="both", in_memory=disaster == "together", disaster=disaster))
    assert (None, 1) == (report.failure, report.counts[f"disasters: {disaster}"])


def test_the_simulator_has_no_import_cycles():
    """Imports for type checkers count, too."""
    graph = {
        f"{simulator.__name__}.{path.stem}": {
            node.module for node in ast.walk(ast.parse(path.read_text("utf-8"))) if isinstance(node, ast.ImportFrom)
        }
        for path in Path(simulator.__file__).parent.glob("*.py")
    }
    assert set(graph) <= set(graphlib.TopologicalSorter(graph).static_order())
