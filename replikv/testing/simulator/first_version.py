"""Makes a cluster start at command version 2, as 0.7.0 does, so that its leaders have a log to upgrade."""

from replikv.machine.cluster_settings import Versions, encode_upgrade
from replikv.machine.envelope import CommandKind, Envelope, pack_commands
from replikv.peer.cluster_settings import ClusterSettingsKeeper
from replikv.raft.errors import ProposalDroppedError
from replikv.testing.simulator.patching import Patch

__all__ = ["start_at_version_2"]


def start_at_version_2(patch: Patch) -> None:
    """Make each leader propose only an UPGRADE to version 2 until it has applied one. Then the real code takes over."""
    upgrade = pack_commands([Envelope(CommandKind.CLUSTER, 0, 0, 0, encode_upgrade(Versions(2, 0))).encode()])
    proposed_in: dict[ClusterSettingsKeeper, int] = {}

    def propose_due(keeper: ClusterSettingsKeeper, ticks: int) -> None:
        term = keeper._node.raft.term
        if keeper._replica.cluster_settings.versions.commands:
            original(keeper, ticks)
        elif proposed_in.get(keeper) != term:
            try:
                keeper._node.propose(upgrade)
            except ProposalDroppedError:
                return
            proposed_in[keeper] = term

    original = patch.set(ClusterSettingsKeeper, "propose_due", propose_due)
