"""Hands over a peer's vote and leadership while its process is still waiting for jobs.

A supervisor may kill the process during that wait, which can take longer than Docker's 10 seconds. The other members
should need nothing from this peer by then. The jobs still need the cluster, though: they write, and renew their leases.

Invariant: a voter gives up its vote early only if the members that are staying can accept writes without it. With
``expect`` above 1, that takes two pods (``membership/copies.py``). Otherwise it keeps the vote, until more pods have
joined or its jobs have finished. If the staying members stop later, the jobs lose their leases, as without a quorum.

Pods often stop together, so each announces that it is waiting, and lets the others do so before it counts them. Unlike
the marker of ``membership/demotion.py``, the announcement does not keep a leader from promoting a pod that it needs.
"""

import contextlib
from collections.abc import Callable
from typing import Final

import trio

from replikv.peer.membership.announcements import Announcements, announced_with
from replikv.peer.membership.attributes import COPIES
from replikv.peer.membership.copies import COPIES_MIN
from replikv.peer.membership.demotion import demote_self
from replikv.peer.runtime import Runtime

__all__ = ["depart_early"]

FINISHING: Final = "finishing-jobs"
"""The announcement of an ephemeral or in-memory member whose process exits once its jobs have finished."""

NOTICE_TIMEOUTS: Final = 0.5
"""How long the members that stop together get to announce that, in election timeouts."""


@trio.lowlevel.enable_ki_protection
async def depart_early(
    current: Callable[[], Runtime], announcements: Announcements, scope: trio.CancelScope, *, at_once: bool
) -> None:
    """Keep the cluster independent of this peer, as far as possible, until ``scope`` is cancelled.

    Pass ``at_once`` for a peer that has started during the wait, so that no leader promotes it needlessly.
    """
    admission, settings = current().admission, current().settings
    if not admission.is_promotable(current().identity.node_id):
        return
    is_durable, pause_s = admission.own_kind.is_durable, NOTICE_TIMEOUTS * settings.election_timeout_s
    # The announcement outlasts the scope, because withdrawing it would compete with the final demotion.
    with contextlib.nullcontext() if is_durable else announcements.announcing(FINISHING):
        with scope:
            await trio.sleep(0 if at_once else pause_s)
            has_led = False
            while True:
                runtime, deadline = current(), trio.current_time() + settings.shutdown_timeout_s
                raft, staying = runtime.driver.node.raft, _staying(runtime)
                if not is_durable and len(staying) >= _members_needed(runtime):
                    await demote_self(runtime, trio.current_time(), deadline)
                # Only once, because a failed transfer pauses writes, and durable successors may be stopping too.
                if raft.leader == raft.id and staying & raft.membership.voters and not has_led:
                    has_led = True
                    await runtime.step_down(deadline, among=staying)
                await trio.sleep(settings.heartbeat_interval_s)
        await trio.sleep_forever()


def _staying(runtime: Runtime) -> set[str]:
    """Return the other connected members that vote or may be promoted, and are not known to be shutting down."""
    admission = runtime.admission
    others = admission.membership.ids - {runtime.identity.node_id, *announced_with(runtime, FINISHING)}
    return {each for each in others if admission.is_promotable(each) and runtime.address_book.connected(each)}


def _members_needed(runtime: Runtime) -> int:
    """Return how many members have to stay for the cluster to accept writes."""
    return COPIES_MIN if COPIES in runtime.admission.hello().attributes else 1
