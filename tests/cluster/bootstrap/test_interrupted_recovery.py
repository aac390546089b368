"""A quorum recovery by a survivor whose disk was rolled back, and which has the only copy of the data."""

import contextlib
import itertools
import math

import pytest
from support.simulated import can_write, can_write_with_new_pod, machines, start

from replikv.testing.simulator.network import between


def node_of(host):
    return host.processes[0].nodes.get(host.node_id) if host.processes else None


@contextlib.contextmanager
def about_to_recover(peers):
    """Yield the simulation and the survivors as the first of them begins to recover. Only that one has its key."""
    with machines(start="expect", ephemeral=True, founding_timeout_s=0.5, peers=peers) as (simulation, hosts):
        first, second, host, *lagging = start(simulation, hosts)
        simulation.oracle.closed = True
        simulation.site.network.partition(between(lagging, hosts), math.inf, "test")
        assert can_write(simulation, host)
        copy = host.volume.copy(host.random)
        assert can_write(simulation, first)
        simulation.advance(0.1)
        host.kill()
        host.insert(copy)
        host.start()
        assert simulation.advance_until(lambda: node_of(host) and node_of(host).driver.outdated, 2.0, 0.0005)
        for victim in (first, second):
            victim.delete(gracefully=False)
        simulation.site.network.heal()
        assert simulation.advance_until(lambda: simulation.counts["quorum recoveries"], 30.0, 0.0005)
        yield simulation, [host, *lagging]


def check_recovered(simulation, survivors):
    if len(simulation.site.enabled_hosts()) == 1:
        assert can_write_with_new_pod(simulation, survivors[0], 40.0)
    for host in survivors:
        assert can_write(simulation, host, 40.0)
        store = host.processes[0].cluster.store
        assert survivors[0].name in store
        assert node_of(host).replica.keyspace.revision > 1_000_000  # nobody voted on the old log


@pytest.mark.slow
@pytest.mark.slow_cases(first=1)
@pytest.mark.parametrize("peers", [3, 5])
def test_the_data_survives_a_power_cut_at_every_change_to_the_disk(peers):
    """With five peers, the other two survivors are a majority of the new voters, but never receive the new log."""
    cuts = 0
    for operation in ("rename", "unlink", "fdatasync"):
        for after in itertools.count():
            with about_to_recover(peers) as (simulation, survivors):
                host, before = survivors[0], node_of(survivors[0])
                host.volume.disk.stop(operation, after=after)
                assert simulation.advance_until(lambda: node_of(host) is not before, 5.0, 0.0005)  # noqa: B023
                if host.processes:
                    break
                cuts += 1
                check_recovered(simulation, survivors)
    assert cuts >= 4


@pytest.mark.slow
def test_the_survivor_does_not_rejoin_when_it_restarts_after_the_recovery():
    with about_to_recover(3) as (simulation, survivors):
        check_recovered(simulation, survivors)
        (host,) = survivors
        assert {"outdated", "incarnation"}.isdisjoint(path.name for path in host.volume.disk.files())
        host.cut_power()

        check_recovered(simulation, survivors)
        assert 1 == simulation.counts["quorum recoveries"]
