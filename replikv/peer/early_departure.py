"""Hands over a peer's vote and leadership while its process is still waiting for jobs.

A supervisor may kill the process during that wait, which can take longer than Docker's 10 seconds. The other members
should need nothing from this peer by then. The jobs still need the cluster, though: they write, and renew their leases.

Invariant: a voter gives up its vote early only if the members that are staying can accept writes without it. With
``expect`` above 1, that takes two pods (``membership/copies.py``). Otherwise it keeps the vote, until more pods have
joined or its jobs have finished. If the staying members stop later, the jobs lose their leases, as without a quorum.

A pod also keeps its vote while it has a worker that is staying, because then only this process is being replaced. Its
peer cannot move to that worker until the wait is over, and the cluster would lack a voter for all that time.

Pods and workers often stop together, so each announces that it is waiting, and lets the others do so before it counts
them. Unlike the marker of ``membership/demotion.py``, the announcement does not keep a leader from promoting a pod that
it needs.
"""

import contextlib
from collections.abc import Callable, Iterable
from typing import Final

import trio

from replikv.errors import ClusterClosedError
from replikv.peer.membership.announcements import Announcements, announced_with
from replikv.peer.membership.copies import COPIES_MIN
from replikv.peer.membership.demotion import demote_self
from replikv.peer.membership.description import Description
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
    can_vote = not admission.own.is_permanent_learner
    if not can_vote and not (admission.own.host and admission.own_kind.is_ephemeral):
        return
    is_durable = admission.own_kind.is_durable
    # The announcement outlasts the scope, because withdrawing it would compete with the final demotion.
    announcing = contextlib.nullcontext() if is_durable else announcements.announcing(FINISHING)
    with contextlib.suppress(ClusterClosedError), announcing:  # if a component failed, its task raises the cause
        with scope:
            await trio.sleep(0 if at_once else NOTICE_TIMEOUTS * settings.election_timeout_s)
            has_transferred = False  # only once, because a transfer pauses writes, and may reach a peer that stops too
            while can_vote:
                if not is_durable and not _has_staying_worker(current()):
                    await _give_up_vote(current())
                has_transferred = has_transferred or await _transfer_leadership(current())
                await trio.sleep(settings.heartbeat_interval_s)
        await trio.sleep_forever()


async def _give_up_vote(runtime: Runtime) -> None:
    """Become a learner that no leader promotes, if the members that are staying can do without this peer."""
    admission, node_id = runtime.admission, runtime.identity.node_id
    if not admission.own.may_vote and not admission.membership.is_voter(node_id):
        return
    voters = admission.membership.voters - {node_id}
    # The quorum may rest on voters that are waiting for jobs too, because each of those makes the same check.
    needed, majority = COPIES_MIN if admission.own.needs_second_copy else 1, len(voters) // 2 + 1
    if len(staying := _staying(runtime)) >= needed:
        alive = await _responding(runtime, staying | voters)
        if len(alive & staying & _staying(runtime)) >= needed and len(alive) >= majority:
            await demote_self(runtime, trio.current_time(), trio.current_time() + runtime.settings.shutdown_timeout_s)


async def _transfer_leadership(runtime: Runtime) -> bool:
    """If this peer is the leader and another voter is staying, try to hand over. Return whether it has tried."""
    raft = runtime.driver.node.raft
    if raft.leader != raft.id or not (voters := await _responding(runtime, _staying(runtime) & raft.membership.voters)):
        return False
    if leads := raft.leader == raft.id:
        await runtime.step_down(trio.current_time() + runtime.settings.shutdown_timeout_s, among=voters)
    return leads


def _staying(runtime: Runtime) -> set[str]:
    """Return the other connected members that vote or may be promoted, and are not known to be shutting down."""
    admission = runtime.admission
    others = admission.membership.ids - {runtime.identity.node_id, *announced_with(runtime, FINISHING)}
    return {each for each in others if admission.is_promotable(each) and runtime.address_book.connected(each)}


def _has_staying_worker(runtime: Runtime) -> bool:
    """Return whether a connected worker of this peer's host is not known to be shutting down."""
    finishing = announced_with(runtime, FINISHING)
    return any(
        Description.of(member).host == runtime.identity.node_id and runtime.address_book.connected(node_id)
        for node_id, member in runtime.admission.membership.members.items()
        if node_id not in finishing
    )


async def _responding(runtime: Runtime, node_ids: Iterable[str]) -> set[str]:
    """Return the members that complete a handshake now. A connection can stay up after a partition or a power cut."""
    responding: set[str] = set()

    @trio.lowlevel.enable_ki_protection
    async def greet(node_id: str) -> None:
        if await runtime.greet(node_id):
            responding.add(node_id)

    with trio.move_on_after(NOTICE_TIMEOUTS * runtime.settings.election_timeout_s):
        async with trio.open_nursery() as nursery:
            for node_id in filter(runtime.address_book.connected, sorted(node_ids)):
                nursery.start_soon(greet, node_id)
    return responding
