"""Invariant checks for the rules that replikv adds to Raft, such as those for bootstrap, rejoining and choosing voters.

Most bugs in these rules cause visible harm only after two or three further faults. Each check therefore wraps the
function that makes a decision, and compares that decision with the simulator's ground truth.
"""

from replikv.testing.simulator.patching import Patch
from replikv.testing.simulator.rules.admission import AdmissionChecks
from replikv.testing.simulator.rules.jobs import JobChecks
from replikv.testing.simulator.rules.leaders import LeaderChecks
from replikv.testing.simulator.rules.lifecycle import LifecycleChecks
from replikv.testing.simulator.rules.peer_state import PeerStateChecks
from replikv.testing.simulator.rules.recovery import RecoveryChecks
from replikv.testing.simulator.rules.voters import VoterChecks
from replikv.testing.simulator.world import World

__all__ = ["check_rules"]


def check_rules(world: World, patch: Patch) -> None:
    """Install the checks for all rules. They stay active until ``patch`` is undone."""
    for checks in (
        AdmissionChecks,
        PeerStateChecks,
        LeaderChecks,
        LifecycleChecks,
        RecoveryChecks,
        VoterChecks,
        JobChecks,
    ):
        checks(world, patch).install()
