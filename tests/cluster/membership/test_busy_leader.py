"""A pod gives up its vote within its shutdown timeout, even if the leader is busy with other membership changes."""

import contextlib

import pytest
import trio
from support.simulated import machines, start

from replikv.peer.membership.changes import MembershipChanges
from replikv.peer.membership.messages import Accepted
from replikv.raft.membership import ChangeKind, MemberChange, MembershipChange


@contextlib.contextmanager
def pods(**options):
    """Yield a simulation and its running pods, the leader first."""
    with machines(start="expect", ephemeral=True, heartbeat_s=0.1, **options) as (simulation, hosts):
        yield simulation, start(simulation, list(hosts))


def exits_without_its_vote(simulation, host, within_s=3.0):
    """Delete the pod, and return whether it was demoted by the time it exited."""
    node_id = host.node_id
    host.delete(gracefully=True)
    assert simulation.advance_until(lambda: not host.processes, within_s, 0.01)
    return not simulation.site.oracle.membership.is_voter(node_id)


@pytest.mark.parametrize(
    ("deleted", "behind_a_request"), [(0, False), pytest.param(1, False, marks=pytest.mark.slow), (1, True)]
)
def test_a_demotion_overtakes_queued_joins(monkeypatch, deleted, behind_a_request):
    """Together, the joins take longer than the shutdown may. An operator's request may be queued behind them."""
    join, queued = MembershipChanges._join, []

    async def join_slowly(self, request, deadline):
        queued.append(self._change_lock.statistics().tasks_waiting)
        await trio.sleep(0.3)
        return await join(self, request, deadline)

    with pods() as (simulation, hosts):
        monkeypatch.setattr(MembershipChanges, "_join", join_slowly)
        newcomers = [simulation.site.add_host() for _ in range(10)]
        for host in newcomers:
            host.enable()
        assert simulation.advance_until(lambda: queued and max(queued) >= 7, 3.0, 0.01)
        if behind_a_request:
            hosts[0].processes[0].spawn(lambda process: process.cluster.add_member("extra", "extra:7001", learner=True))
            simulation.advance(0.02)
        assert exits_without_its_vote(simulation, hosts[deleted])
        assert simulation.advance_until(lambda: all(host.ready for host in newcomers), 10.0)


def test_a_demotion_finds_a_gap_between_automatic_changes(monkeypatch):
    """The leader records a hello on every tick, as it does while many members start and stop."""
    with pods(delay_s=0.02, jitter_s=0.0, write_s=0.001) as (simulation, hosts):
        raft, update = hosts[0].node.raft, MembershipChange((MemberChange(ChangeKind.UPDATE, hosts[2].node_id),))
        monkeypatch.setattr(hosts[0].node.driver.voter_manager, "_unrecorded", lambda: update)
        assert simulation.advance_until(lambda: raft.pending_membership_index > raft.log.applied, 1.0, 0.001)
        assert exits_without_its_vote(simulation, hosts[0], within_s=0.6)


def test_an_attempt_with_little_time_left_still_waits_for_its_probe(monkeypatch):
    """Otherwise, a join would be made before the next attempt, which would then need a new probe."""
    handle, answers = MembershipChanges._handle, []

    async def handle_late(self, request, deadline):
        answers.append(await handle(self, request, trio.current_time() + 0.15))
        return answers[-1]

    with pods() as (simulation, hosts):
        monkeypatch.setattr(MembershipChanges, "_handle", handle_late)
        assert exits_without_its_vote(simulation, hosts[0])
        assert isinstance(answers[0], Accepted)


@pytest.mark.slow
def test_joins_keep_their_turn_if_every_member_is_shutting_down(monkeypatch):
    """Only a newcomer can keep the data, and the last voter does not wait for one that is not a member yet."""
    join, released = MembershipChanges._join, []

    async def join_once_released(self, request, deadline):
        if not released:
            released.append(False)
            while not released[0]:  # noqa: ASYNC110
                await trio.sleep(0.01)
        return await join(self, request, deadline)

    with pods(outage="hung") as (simulation, hosts):
        monkeypatch.setattr(MembershipChanges, "_join", join_once_released)
        newcomers = [simulation.site.add_host() for _ in range(3)]
        for host in newcomers:
            host.enable()
        simulation.advance(1.0)
        for host in hosts:
            host.delete(gracefully=True)
        simulation.advance(0.2)
        released[0] = True
        oracle, voters = simulation.site.oracle, simulation.site.oracle.membership.voters
        assert simulation.advance_until(lambda: oracle.membership.voters != voters, 2.0, 0.001)
        assert {host.node_id for host in newcomers} <= oracle.membership.ids
