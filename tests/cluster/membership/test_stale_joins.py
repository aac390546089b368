"""A join request can outlive its process, and replace the next process that has joined under the same node id."""

import pytest
from support.simulated import can_write, machines, start

from replikv.peer.membership.messages import JoinRequest
from replikv.peer.runtime import Runtime


@pytest.mark.parametrize("in_memory", [True, False])
def test_a_peer_that_is_replaced_before_its_first_snapshot_joins_again(monkeypatch, in_memory):
    """Otherwise it would replicate, and be promoted, while the membership records the dead process's incarnation."""
    send, answers = Runtime.send_first_snapshot, []

    async def send_after_a_stale_request(runtime, channel, node_id, index):
        if not answers:
            record = runtime.admission.membership.members[node_id]
            stale = JoinRequest(node_id, "dead", record.address, "", {**record.attributes, "replaces": "yes"})
            answers.append(await runtime.membership_changes.submit(stale, runtime.driver.deadline()))
            await runtime.driver.barriers.wait_applied(answers[0].index, runtime.driver.deadline())
            writer.processes[0].spawn(lambda process: process.cluster.store.put("key", 1))
            index = answers[0].index + 1
        await send(runtime, channel, node_id, index)

    with machines(in_memory=in_memory) as (simulation, hosts):
        writer, _, host = start(simulation, hosts)
        monkeypatch.setattr(Runtime, "send_first_snapshot", send_after_a_stale_request)
        host.lose_disk()

        assert can_write(simulation, host)
        assert answers
        assert simulation.advance_until(lambda: host.node_id in simulation.oracle.membership.voters, 10.0)
        assert host.node.incarnation == simulation.oracle.membership.members[host.node_id].incarnation
