"""A peer detects a disk rollback while its disk is too full to record it."""

import contextlib
import errno

import pytest
from support.simulated import can_write, machines, start

pytestmark = pytest.mark.slow


@contextlib.contextmanager
def rolled_back(failing):
    """Yield once the peer of the last host has detected the rollback. ``failing`` is what its disk refuses to do."""
    with machines() as (simulation, hosts):
        leader, _, host = start(simulation, hosts)
        former, node = host.volume.copy(host.random), host.node
        assert can_write(simulation, host)
        simulation.advance(0.1)
        host.kill()
        host.insert(former)
        simulation.oracle.reverted(node.incarnation, host.node_id, node.raft.term)
        host.volume.disk.fail(errno.ENOSPC, failing, "*.tmp")
        host.start()
        assert simulation.advance_until(lambda: host.node.driver.outdated, 5.0)
        yield simulation, leader, host
        host.volume.disk.heal()
        assert can_write(simulation, host, 30.0)
        assert node.incarnation != host.node.incarnation
        assert {"outdated", "outdated.tmp"}.isdisjoint(path.name for path in host.volume.disk.files())


@pytest.mark.parametrize("failing", ["pwrite", "create"])
def test_the_peer_keeps_running_and_rejoins_once_there_is_room(failing):
    with rolled_back(failing) as (simulation, _, host):
        process = host.processes[0]
        simulation.advance(20.0)

        assert not process.exited
        assert "No space left" in host.doctor_findings()[0]


def test_the_peer_remembers_the_rollback_across_restarts_after_the_leader_is_gone():
    """Only the leader had evidence of the rollback."""
    with rolled_back("pwrite") as (simulation, leader, host):
        simulation.advance(0.1)
        leader.cut_power()
        for _ in range(2):
            host.cut_power()
            host.volume.disk.fail(errno.ENOSPC, "pwrite", "*.tmp")
            host.start()
            simulation.advance(0.5)

            assert host.node.driver.outdated
