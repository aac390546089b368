"""Traces of membership changes conform to etcd's specification."""

import io

from network import Network, Peer

from replikv.raft.membership import ChangeKind, MemberChange, MembershipChange
from replikv.testing.traces import check_trace, tracing


def test_the_trace_of_a_new_member_is_accepted() -> None:
    """Real peers join through a snapshot, which ends a trace. This test therefore uses a bare core that receives the
    whole log, first as a learner and then as a voter.
    """
    file = io.StringIO()
    with tracing(file) as tracer:
        cores = {node_id: Peer(node_id, "123") for node_id in "1234"}
        network = Network(cores)
        network.campaign("1")
        for kind in (ChangeKind.ADD_LEARNER, ChangeKind.ADD_VOTER):
            cores["1"].node.propose_membership(MembershipChange((MemberChange(kind, "4", "at 4"),)))
            network.beat("1")
            network.beat("1")
    verdict = check_trace(file.getvalue().splitlines())
    assert verdict.accepted, f"line {verdict.line}: {verdict.reason}"
    assert tracer.ended is None
    assert set("1234") == cores["4"].raft.membership.voters
