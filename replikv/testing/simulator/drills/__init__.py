"""Drills: scripted scenarios that trigger one event in a healthy cluster and check the documented outcome and timing.

Random faults show that nothing bad happens. They rarely show that the right thing happens, because a later restart or
election tends to make up for the step that a bug skipped. In a drill, nothing else happens that could mask the bug.
"""

from replikv.testing.simulator.drills import leaders, members, requests
from replikv.testing.simulator.drills.cluster import DrillCluster
from replikv.testing.simulator.drills.expiry import ExpiryDrill
from replikv.testing.simulator.drills.returns import AbsenceDrill
from replikv.testing.simulator.host import Site

__all__ = ["run_drills"]


def run_drills(site: Site) -> None:
    """Run as many drills (scripted failure scenarios) as the ``drills`` option specifies."""
    cluster = DrillCluster(site)
    kinds = (
        *[lambda cluster: AbsenceDrill(cluster).run()] * 7,
        *(leaders.lose_leader, leaders.lose_leader, leaders.fail_transfer, leaders.interrupt_snapshot),
        *(leaders.lose_frames, leaders.renew_late, leaders.split, leaders.load_leader),
        *(members.end_holder, members.end_holder, members.move_two, members.replace_members),
        *(requests.risk_quorum, requests.take_address, requests.stay_joint),
    )
    deck = cluster.random.sample(kinds, len(kinds))
    for number in range(site.world.options.drills):
        cluster.resize()
        deck[number % len(deck)](cluster)
        cluster.settle()
        site.world.counts["drills"] += 1
    if site.world.options.expiry_drill:
        ExpiryDrill(cluster).run()
    cluster.restore_arguments()
