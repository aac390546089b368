"""An invariant for each rule that goes beyond the Raft paper, checked where the rule acts.

Most faults in these rules have consequences only after two or three further accidents. So each check wraps the
function that makes a decision, and compares the decision with what the simulator knows to be true.
"""

from __future__ import annotations

from replikv.testing.simulator.patching import Patch
from replikv.testing.simulator.rules.admission import AdmissionChecks
from replikv.testing.simulator.rules.leaders import LeaderChecks
from replikv.testing.simulator.rules.lifecycle import LifecycleChecks
from replikv.testing.simulator.rules.peer_state import PeerStateChecks
from replikv.testing.simulator.rules.recovery import RecoveryChecks
from replikv.testing.simulator.rules.variations import VariationChecks
from replikv.testing.simulator.rules.voters import VoterChecks
from replikv.testing.simulator.world import World

__all__ = ["check_rules"]


def check_rules(world: World, patch: Patch) -> None:
    """Check all rules for as long as the patch lasts."""
    for checks in (
        AdmissionChecks,
        PeerStateChecks,
        LeaderChecks,
        LifecycleChecks,
        RecoveryChecks,
        VariationChecks,
        VoterChecks,
    ):
        checks(world, patch).install()
