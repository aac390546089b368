"""How a removed member measures its absence, if the cause of its removal is forgotten."""

import math

import pytest
from support.simulated import machines, start

from replikv.testing.simulator.drills.cluster import DrillCluster
from replikv.testing.simulator.network import between


def test_a_member_of_an_idle_cluster_stays_out_when_the_cause_of_its_removal_is_forgotten():
    """It was away too briefly to have been removed for being unreachable."""
    with machines(peers=4, remove_after_s=6.0, election_heartbeats=10) as (simulation, hosts):
        leader, *_, host = start(simulation, hosts)
        cluster, quiescence = DrillCluster(simulation.site), host.node.driver.quiescence
        assert simulation.advance_until(lambda: quiescence.sleep_scope, 10.0)
        simulation.advance(2.5)
        cluster.write(leader, 1)
        simulation.advance(0.3)
        errors = cluster.expect_exit(host)
        cluster.isolate(host)
        cluster.remove(host, host)
        newcomer = cluster.grow()
        simulation.site.network.heal()
        simulation.site.network.partition(between([host], hosts[:4]), math.inf, "test")

        cluster.expect_removed(host, errors, 10.0)
        assert f"{newcomer.node_id} refused" in str(errors[0])


@pytest.mark.parametrize(("between_s", "rejoins"), [(0.4, True), (3.5, False)])
def test_two_partitions_count_as_one_absence_only_if_they_are_close_together(between_s, rejoins):
    """A moment's contact with the leader proves nothing, because its messages may have been delayed."""
    with machines(peers=4, remove_after_s=6.0, election_heartbeats=10) as (simulation, hosts):
        leader, *_, host = start(simulation, hosts)
        cluster, incarnation = DrillCluster(simulation.site), host.node.incarnation
        cluster.write(leader, 1)
        cluster.isolate(host)
        simulation.advance(3.0)
        cluster.heal()
        cluster.write(host, 1)
        simulation.advance(between_s)
        errors = cluster.expect_exit(host)
        cluster.isolate(host)
        cluster.remove(host, host)
        cluster.grow()
        simulation.site.network.heal()
        simulation.site.network.partition(between([host], hosts[:4]), math.inf, "test")

        assert simulation.advance_until(lambda: errors or (host.node and host.node.incarnation != incarnation), 10.0)
        assert rejoins == (not errors)
