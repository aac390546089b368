"""A quorum recovery revokes all leases, but a worker may have had a leader more recently than its host's peer."""

import contextlib
import math

import pytest
import trio
from support.simulated import can_write_with_new_pod, machines, start

from replikv import LeaseExpiredError, OutcomeUnknownError, UnavailableError
from replikv.testing.simulator.network import between

PODS = {"start": "expect", "ephemeral": True, "founding_timeout_s": 2.0, "workers": 2}
WAIT_S = 8.0
"""The time without a leader after which these pods recover."""


async def hold(process):
    while not process.host.site.long_leases:
        with contextlib.suppress(LeaseExpiredError, OutcomeUnknownError, UnavailableError):
            async with process.cluster.store.lease(120.0) as lease:
                process.host.site.long_leases.append((process, lease))
                await trio.sleep_forever()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("partitioned_s", "kind"), [(WAIT_S - 1.5, "running"), (WAIT_S - 1.5, "stalled"), (1.5, "new")]
)
def test_a_recovery_waits_for_a_lease_that_was_renewed_while_the_hosts_peer_was_stalled(partitioned_s, kind):
    """The peer is partitioned before its stall, and the other pods are deleted just before it resumes.

    The simulator checks that nobody relies on a lease when the recovery starts.
    """
    with machines(**PODS) as (simulation, hosts):
        *victims, survivor = start(simulation, hosts)
        simulation.oracle.closed = True
        holder, hosting = sorted(survivor.processes.values(), key=lambda process: survivor.node_id in process.nodes)
        heal = simulation.site.network.partition(between([survivor], victims), math.inf, "test")
        simulation.advance(partitioned_s)
        hosting.stalled_until = simulation.now + 3 * WAIT_S + 0.5
        simulation.advance(WAIT_S)
        heal()
        if kind == "new":  # the host's peer has never heard of it
            survivor.workers += 1
            survivor.start()
            holder = survivor.processes[2]
        simulation.advance(WAIT_S)
        holder.spawn(hold)
        simulation.advance(WAIT_S)
        ((_, lease),) = simulation.site.long_leases
        assert lease.remaining_s
        for victim in victims:
            victim.delete(gracefully=False)
        if kind == "stalled":
            holder.stalled_until = simulation.now + WAIT_S

        assert simulation.advance_until(lambda: simulation.counts["quorum recoveries"], 3 * WAIT_S)
        assert can_write_with_new_pod(simulation, survivor)
