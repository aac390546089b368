"""One or more short scenarios for each procedure that replikv adds to Raft.

A scenario prepares a cluster and runs its procedure in ``with trial.procedure()``. It must work with a fault at any
point in that block, so it starts the procedure in one step and then only waits.
"""

import dataclasses
from collections.abc import Callable, Mapping

import trio

from replikv.recipes import Schedule
from replikv.testing.simulator import Options
from replikv.testing.simulator.expiry_invariants import KEY_PREFIX
from replikv.testing.simulator.holders import expected_errors
from replikv.testing.simulator.host import Host
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.ttl_writers import LONG_TTL_S, write_with_ttl
from replikv.testing.simulator.world import violated
from support.crash_points.faults import Exemption
from support.crash_points.trial import ExemptError, Trial

DEFAULTS = {"start": "both", "election_heartbeats": 5, "crashes": 1.0} | dict.fromkeys(
    ("spares", "clients", "holders", "watchers"), 0
)
"""Three durable hosts without load. ``crashes`` injects nothing here, but tells the invariants to expect a fault."""
PODS = {"start": "expect", "ephemeral": True, "founding_timeout_s": 1.0}
"""A Deployment that recovers its quorum after four seconds."""


@dataclasses.dataclass(frozen=True)
class Scenario:
    """A script, and the cluster that it needs."""

    name: str
    play: Callable[[Trial], None]
    overrides: Mapping[str, object]
    proof: tuple[str, ...]
    """The events that the procedure logs. They show that the run without a fault really goes through it."""

    def options(self, seed: int) -> Options:
        return Options(seed=seed, **{**DEFAULTS, **self.overrides})


SCENARIOS: dict[str, Scenario] = {}


def scenario(name: str, *proof: str, **overrides: object) -> Callable:
    """Decorator that registers a script under a name. A script may be registered for several kinds of cluster."""

    def register(play: Callable[[Trial], None]) -> Callable[[Trial], None]:
        SCENARIOS[name] = Scenario(name, play, overrides, proof)
        return play

    return register


# -- bootstrap and restores --------------------------------------------------------------------------------------------


@scenario("bootstrap-pods", "founding a cluster", "became leader", **PODS)
@scenario("bootstrap", "became leader")
def bootstrap(trial: Trial) -> None:
    with trial.procedure():
        for host in trial.site.hosts:
            host.enable()


@scenario("restore-pods", "restoring backup", "snapshot installed", **PODS, backup=True)
@scenario("restore", "restoring backup", "snapshot installed", backup=True)
def restore(trial: Trial) -> None:
    """A cluster shuts down gracefully, and a new one bootstraps from its backup location."""
    former = trial.start(trial.add_site())
    trial.put(former[0], 2)
    for host in former:
        host.delete(gracefully=True)
    trial.wait(lambda: not any(host.processes for host in former), "the shutdown")
    restored = set(trial.acknowledged)
    try:
        bootstrap(trial)
    except ExemptError:  # one lost disk may stop the restore, but not a cluster that already accepts writes
        if written := sorted(trial.acknowledged.keys() - restored):
            violated("durable writes", f"the puts of {written} were acknowledged while the cluster relied on one disk")
        raise


# -- rejoining and rollbacks -------------------------------------------------------------------------------------------


@scenario("rejoin-in-memory", "joined", "changing voters", in_memory=True, peers=5)
@scenario("rejoin-empty", "joined", "changing voters")
def rejoin_empty(trial: Trial) -> None:
    """A voter returns with an empty disk."""
    *_, host = trial.start()
    trial.put(host)
    with trial.procedure():
        host.lose_disk()


@scenario("rejoin-removed", "rejoining cluster", "joined", peers=4, remove_after_s=5.0)
def rejoin_removed(trial: Trial) -> None:
    """A member returns after it was removed as unresponsive."""
    *_, host = trial.start()
    trial.put(host)
    reconnect = trial.partition(host)
    trial.wait(lambda: host.node_id not in trial.oracle.membership.ids, "the removal")
    with trial.procedure():
        reconnect()


@scenario("rollback", "disk went back in time", "rejoining cluster")
def rollback(trial: Trial) -> None:
    """A voter restarts from an older copy of its disk, and must give up its vote and rejoin."""
    leader, _, host = trial.start()
    incarnation = _roll_back(trial, host)
    with trial.procedure():
        host.start()
    if host.node.incarnation == incarnation:
        if trial.victim is not leader:
            violated("old disks do not vote", f"{host.name} kept its vote, although no fault struck the leader")
        trial.exemption = Exemption.UNNOTICED_ROLLBACK  # only that leader knew what the peer had acknowledged


@scenario("rollback-of-two", "disk went back in time", "became leader", peers=2)
def rollback_of_two(trial: Trial) -> None:
    """One of two voters cannot rejoin, so it catches up in place after an election."""
    _, host = trial.start()
    _roll_back(trial, host)
    with trial.procedure():
        host.start()


def _roll_back(trial: Trial, host: Host) -> str:
    """Kill a host, and make its disk forget a put. Return its incarnation."""
    node, former = host.node, host.volume.copy(host.random)
    trial.put(host)
    host.kill()
    host.insert(former)
    trial.oracle.reverted(node.incarnation, host.node_id, node.raft.term)
    return node.incarnation


# -- quorum recovery ---------------------------------------------------------------------------------------------------


@scenario("recovery", "quorum recovered", **PODS, backup=True)
def recovery(trial: Trial) -> None:
    """A Deployment loses two of its three pods, and gets new ones. The backup has the data as well."""
    *victims, survivor = trial.start()
    trial.put(survivor, 2)
    trial.advance(2 * trial.site.settings.backup_interval_s)
    for host in victims:
        trial.lose_disk(host)
    _await_recovery(trial)


@scenario("recovery-of-two", "quorum recovered", "snapshot installed", **PODS, peers=4)
def recovery_of_two(trial: Trial) -> None:
    """Two of four pods survive, and must agree on which of them recovers."""
    hosts = trial.start()
    trial.put(hosts[-1], 2)
    for host in hosts[:2]:
        host.delete(gracefully=False)
    _await_recovery(trial)


@scenario("recovery-rolled-back", "quorum recovered", **PODS)
def recovery_rolled_back(trial: Trial) -> None:
    """The only survivor has just detected a disk rollback, but what it still has must survive."""
    *victims, survivor = trial.start()
    trial.put(survivor, 2)
    kept = dict(trial.acknowledged)
    _roll_back(trial, survivor)
    trial.acknowledged = kept
    survivor.start()
    trial.wait(lambda: survivor.node.driver.outdated, "the detection of the rollback", step_s=0.0005)
    trial.exempt_disk(survivor, Exemption.LOST_PODS)
    for host in victims:
        trial.lose_disk(host)
    _await_recovery(trial)


def _await_recovery(trial: Trial) -> None:
    trial.advance(4 * trial.options.founding_timeout_s - 0.1)  # until then, the pods only poll each other
    with trial.procedure():
        pass


# -- routine changes ---------------------------------------------------------------------------------------------------


@scenario("voter-replacement", "changing voters", start="expect", voters_max=3, replace_after_s=2.0)
def voter_replacement(trial: Trial) -> None:
    """A learner takes over the vote of a partitioned member, which then returns."""
    trial.site.add_host()
    _, *followers = trial.start()
    learner, host, _ = sorted(followers, key=lambda host: host.node_id in trial.oracle.membership.voters)
    assert learner.node_id in trial.oracle.membership.learners
    trial.put(host)
    reconnect = trial.partition(host)
    trial.advance(trial.options.replace_after_s / 2)
    with trial.procedure():
        is_replaced = trial.advance_until(lambda: learner.node_id in trial.oracle.membership.voters, 2.0, 0.05)
        assert trial.victim or is_replaced, "the learner has not been promoted"
        reconnect()


@scenario("rollout", "joined", "changing the membership", "became leader", **PODS)
def rollout(trial: Trial) -> None:
    """A new pod starts, and once it is ready, the leader's pod shuts down."""
    old, *_ = trial.start()
    trial.put(old)
    with trial.procedure():
        trial.site.add_host().enable()
        trial.wait_healthy()
        if old.enabled:
            old.delete(gracefully=True)
        trial.wait(lambda: old not in trial.site.hosts, "the old pod's exit")


@scenario("early-departure", "changing the membership", "became leader", **PODS, backup=True)
def early_departure(trial: Trial) -> None:
    """The leader's pod is deleted during a job, which writes after the pod has given up its vote."""
    old, *_ = trial.start()
    process, started = old.processes[0], []

    async def report() -> None:
        started.append(True)
        while not process.stopping:  # noqa: ASYNC110
            await trio.sleep(0.05)
        await trio.sleep(1.0)
        assert trial.victim or old.node_id not in trial.oracle.membership.voters, "the pod still votes"
        with expected_errors(trial):
            trial.acknowledged["report"] = await process.cluster.store.put("report", 1)

    async def declare(_: Process) -> None:
        Schedule(process.cluster).every(days=1, grace_s=1.4)(report)

    process.spawn(declare)
    trial.wait(lambda: started, "the job's start")
    with trial.procedure():
        old.delete(gracefully=True)
        trial.wait(lambda: old not in trial.site.hosts, "the old pod's exit")
    assert trial.victim or "report" in trial.acknowledged


@scenario("takeover-pods", "changing voters", **PODS, workers=2)
@scenario("takeover", "became leader", peers=1, workers=2, backup=True)
def takeover(trial: Trial) -> None:
    """The worker that runs the leader is recycled, and another worker on its host takes over the data directory."""
    host, *others = trial.site.hosts
    for other in others:
        other.workers = 0  # their workers would only add points
    trial.start()
    if trial.leader() is not host.node:
        host.node.process.spawn(lambda process: process.cluster.transfer_leadership(host.node_id))
        trial.wait(lambda: trial.leader() is host.node, "the leadership transfer")
    trial.put(host)
    hosting = host.node.process
    if not others:
        trial.exempt_disk(host, Exemption.RESTORED_BACKUP)
    with trial.procedure():
        trial.keep_down(host, 0.5)
        host.stop(hosting)
        trial.advance(0.45)
        assert trial.victim or host.node.process is not hosting, "the remaining worker has not taken over"


@scenario("snapshot", "snapshot installed", snapshot_log_entries=8, trailing_entries=1, segment_bytes=2048)
def snapshot(trial: Trial) -> None:
    """A follower returns after the leader has compacted the entries that it needs."""
    leader, _, host = trial.start()
    reconnect = trial.partition(host)
    trial.advance(1.2 * trial.election_timeout_s)
    trial.put(leader, 12)
    with trial.procedure():
        reconnect()


@scenario("lease-handover", "lost leadership", "became leader")
def lease_handover(trial: Trial) -> None:
    """The leader restarts while a follower holds a lease and a key has a TTL. The invariants check both timers."""
    leader, follower, _ = trial.start()

    async def hold(process: Process) -> None:
        store = process.cluster.store
        await write_with_ttl(trial.oracle, trial.random("TTLs"), store, f"{KEY_PREFIX}1", LONG_TTL_S)
        with expected_errors(trial):
            async with store.lease(trial.options.lease_ttl_s) as lease:
                await store.put("held", 1, lease=lease)
                await trio.sleep_forever()

    follower.processes[0].spawn(hold)
    trial.advance(2.0)
    stopping = leader.processes[0]
    with trial.procedure():
        leader.stop(stopping)
        trial.wait(lambda: stopping.exited, "the leader's exit")
    assert trial.victim or trial.counts["leases that kept their age in a handover"]
    trial.advance(trial.options.lease_ttl_s)
