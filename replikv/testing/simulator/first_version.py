"""Makes a cluster start at command version 2, as 0.7.0 does, so that its leaders have a log to upgrade."""

import contextlib
import math
from typing import Final

from replikv.machine.cluster_settings import Versions, encode_upgrade
from replikv.machine.envelope import CommandKind, Envelope, pack_commands
from replikv.peer.cluster_settings import ClusterSettingsKeeper
from replikv.raft.errors import ProposalDroppedError
from replikv.testing.simulator.patching import Patch
from replikv.testing.simulator.world import World

__all__ = ["start_at_version_2"]

_DELAY_MAX_S: Final = 1.5
"""The longest time that the log stays at version 2.

Meanwhile, peers register their sessions and submit writes, which only the leader's check of the version holds back. In
a new cluster, the UPGRADE is in the log before any session is.
"""


def start_at_version_2(world: World, patch: Patch) -> None:
    """Make the first leaders propose only an UPGRADE to version 2. A little later, the real code takes over."""
    upgrade = pack_commands([Envelope(CommandKind.CLUSTER, 0, 0, 0, encode_upgrade(Versions(2, 0))).encode()])
    delay_s, until = world.random("first version").uniform(0.0, _DELAY_MAX_S), math.inf
    proposed_in: dict[ClusterSettingsKeeper, int] = {}

    def propose_due(keeper: ClusterSettingsKeeper, ticks: int) -> None:
        nonlocal until
        term = keeper._node.raft.term
        if world.now >= until:
            original(keeper, ticks)
        elif keeper._replica.cluster_settings.versions.commands:
            until = min(until, world.now + delay_s)
        elif proposed_in.get(keeper) != term:
            with contextlib.suppress(ProposalDroppedError):
                keeper._node.propose(upgrade)
                proposed_in[keeper] = term

    original = patch.set(ClusterSettingsKeeper, "propose_due", propose_due)
