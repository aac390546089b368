"""Scripted scenarios in which a member goes offline, the cluster changes, and the member returns.

docs/clustering.md describes the expected outcomes.
"""

import sys

from replikv.errors import ReplikvError
from replikv.peer.bootstrap.decisions import LEADERLESS_TIMEOUTS
from replikv.testing.simulator.disks import Volume
from replikv.testing.simulator.drills.cluster import DrillCluster
from replikv.testing.simulator.host import Host

__all__ = ["AbsenceDrill"]


class AbsenceDrill:
    """A scripted scenario in which one member goes offline and later returns."""

    def __init__(self, cluster: DrillCluster) -> None:
        self._cluster = cluster
        self._site, self._world, self._options = cluster.site, cluster.world, cluster.options
        self._random = random = cluster.random
        self._host = host = random.choice(cluster.up())
        self._incarnation = host.processes[0].node.incarnation
        self._alive = random.random() < 0.3
        removals = ("none", "none", "request", *["silence"] * (2 if self._options.remove_after_s else 0))
        self._removal = random.choice(removals)
        self._change = random.choice(("none", "none", "newcomer", "newcomer", "restart", "restart"))
        disks = ("same", "same", "empty", "old" if self._removal == self._change == "none" else "same")
        self._disk = "same" if self._alive else "empty" if self._options.in_memory else random.choice(disks)
        host.start_mode = random.choice(("usual", "usual", "join", "usual" if self._disk == "empty" else "directory"))

    def run(self) -> None:
        """Run the drill. If the member exits with an error, apply the remedy that the error recommends."""
        cluster, host = self._cluster, self._host
        if self._alive and self._removal == "request" and self._change != "none" and self._options.remove_after_s:
            # The member may have to judge why it was removed, and counts absences that are this close together as one.
            self._world.advance((LEADERLESS_TIMEOUTS + 1) * cluster.timeout_s)
        began = self._world.now
        cluster.begin(
            f"{host.name} is {'cut off' if self._alive else 'down'}, removal: {self._removal}, change: {self._change},"
            f" disk: {self._disk}, arguments: {host.start_mode}"
        )
        previous_disk = self._leave()
        self._change_cluster(began)
        expected = self._expected_outcomes(self._world.now - began)
        by_name = self._disk == "empty" and host.node_id not in self._site.oracle.membership.ids
        if by_name := by_name and not host.learner and self._random.random() < 0.5:
            self._add(learner=True)
            expected = {"rejoins"}
        outcome = self._return(expected)
        if by_name:
            self._add(learner=False)
        if outcome == "WrongClusterError":
            cluster.remove(host)
        if outcome.endswith("Error"):
            host.start_mode = "join" if self._options.in_memory or host.start_mode == "directory" else host.start_mode
            self._return({"rejoins"})
        elif outcome == "rejoins" and previous_disk is not None and not by_name and self._random.random() < 0.4:
            self._restore_previous_disk(previous_disk)

    def _leave(self) -> Volume | None:
        """Take the member offline, and return a copy of its disk, or None if it has no disk."""
        cluster, host, oracle = self._cluster, self._host, self._site.oracle
        if self._disk == "old":
            cluster.make_leader(cluster.voters(host)[0])
        copy = None if self._options.in_memory else host.volume.copy(self._random)
        if self._disk == "old":
            cluster.write(host, 2)
            self._world.advance(0.1)
        if self._alive:
            cluster.isolate(host)
            return copy
        host.down, term = True, host.processes[0].node.raft.term
        self._random.choice((host.kill, host.cut_power))()
        if self._disk == "old" and copy is not None:
            host.insert(copy.copy(self._random))
            oracle.reverted(self._incarnation, host.node_id, term)
        elif self._disk == "empty" and not self._options.in_memory:
            joins = host.joins
            host.lose_disk()
            host.joins = joins
        return copy

    def _change_cluster(self, began: float) -> None:
        cluster, host, options = self._cluster, self._host, self._options
        self._world.advance(self._random.choice((0.0, 0.3, 2.5)) * cluster.timeout_s)
        if self._removal != "none" or self._change != "none":
            cluster.write(cluster.up(host)[0], 1)  # this waits for a new leader if the absent member was the leader
        if self._removal == "request":
            cluster.remove(host)
        if self._removal == "silence":
            self._await_removal()
        if self._change == "newcomer":
            cluster.make_leader(self._renew_member() or cluster.grow())
        elif self._change == "restart" and not options.in_memory:
            others = cluster.up(host)
            cluster.compact(others)
            # Move the others only if the absent peer stays a member. A removed peer could not find them again.
            moves = self._removal == "none" and not options.remove_after_s and self._random.random() < 0.5
            for other in others:
                other.kill()
                other.move("" if moves else other.address)
            self._site.publish()
            for other in others:
                other.start()
            cluster.write(others[0], 1)
            cluster.expect(lambda: all(other.ready for other in others), "the others are not ready")
        due = options.remove_after_s and self._world.now > began + options.remove_after_s - 3.0
        if due and self._is_removable():
            self._await_removal()

    def _renew_member(self) -> Host | None:
        """Randomly make another member rejoin with a new incarnation. Return its host, or None if none rejoined."""
        cluster = self._cluster
        if len(voters := cluster.voters(self._host)) < 3 or self._random.random() < 0.4:
            return None
        other = self._random.choice(voters)
        errors = cluster.expect_exit(other)
        cluster.remove(other, self._host)
        cluster.expect_removed(other, errors, 2 * cluster.timeout_s)
        other.start_mode = "join"
        cluster.start(other)
        cluster.expect(lambda: other.ready, f"{other.name} has not joined")
        return other

    def _await_removal(self) -> None:
        host, removed, after_s = self._host, self._site.oracle.removed, self._options.remove_after_s
        if self._is_removable():
            self._cluster.expect(lambda: host.node_id in removed, f"{host.name} is still a member", after_s + 8.0)
            self._world.advance(0.1)
        else:
            self._world.advance(after_s + 1.5)

    def _is_removable(self) -> bool:
        """Return whether the absent member can be removed for being unresponsive.

        A voter with persistent storage is removed only if the cluster has more than three voters.
        """
        voters = self._site.oracle.membership.voters
        return self._options.disposable or len(voters) > 3 or self._host.node_id not in voters

    def _expected_outcomes(self, away_s: float) -> set[str]:
        """Return the acceptable outcomes for the returning member.

        More than one may be acceptable, because the other members may forget a removal when they compact their logs.
        """
        host, options, oracle = self._host, self._options, self._site.oracle
        replaces = host.start_mode == "usual" and options.start != "members" and not host.learner
        if host.node_id in oracle.membership.ids:
            if self._disk == "empty":
                return {"rejoins" if replaces or options.disposable else "WrongClusterError"}
            return {"rejoins" if self._disk == "old" else "continues"}
        silent = oracle.removed[host.node_id]

        def outcome(*, remembered: bool) -> str:
            if self._alive:
                rejoins = silent
            elif self._disk == "empty":
                listed = host.start_mode == "usual" and options.start == "members" and not host.joins
                rejoins = silent or not (remembered and listed and options.in_memory)
            else:
                expires = bool(options.remove_after_s) and not options.disposable and host.start_mode != "directory"
                rejoins = replaces or (silent if remembered else expires)
            return "rejoins" if rejoins else "RemovedError"

        nodes = [other.processes[0].node for other in self._cluster.up(host)]
        memories = {self._change == "none" or host.node_id in node.driver.admission._removed for node in nodes}
        self._world.counts["members that returned after their removal was forgotten"] += False in memories
        outcomes = {outcome(remembered=remembered) for remembered in memories}
        if self._alive and options.remove_after_s and away_s > options.remove_after_s - 5 * self._cluster.timeout_s:
            # The member may infer from the length of its absence that it was removed for being unresponsive.
            outcomes.add("rejoins")
        return outcomes

    def _add(self, *, learner: bool) -> None:
        host = self._host
        asked = self._random.choice(self._cluster.up(host))
        self._cluster.call(
            asked, f"add {host.node_id}", lambda one: one.add_member(host.node_id, host.address, learner)
        )

    def _return(self, expected: set[str]) -> str:
        cluster, host, world = self._cluster, self._host, self._world
        errors, starts = cluster.expect_exit(host), host.starts
        cluster.heal()
        cluster.start(host)
        if expected == {"rejoins"} and host.starts > starts and host.start_mode != "directory":
            self._interrupt(errors)
        cluster.expect(
            lambda: _outcome(host, errors, self._incarnation), f"{host.name} has neither returned nor exited"
        )
        if (outcome := _outcome(host, errors, self._incarnation)) not in expected:
            cluster.fail(f"{host.name}: got {errors or outcome}, expected {' or '.join(sorted(expected))}")
        world.counts[f"returns: {outcome}"] += 1
        return outcome

    def _interrupt(self, errors: list[ReplikvError]) -> None:
        """Randomly kill and restart the process while it is trying to join."""
        if self._random.random() < 0.4:
            self._world.advance(self._random.choice((0.03, 0.15)) * self._random.random())
            if not (errors or self._host.ready):
                self._host.kill()
                self._host.start()

    def _restore_previous_disk(self, previous_disk: Volume) -> None:
        cluster, host, oracle = self._cluster, self._host, self._site.oracle
        cluster.settle()
        host.start_mode = self._random.choice(("usual", "join", "directory"))
        cluster.begin(f"{host.name} gets the disk of its earlier incarnation, arguments: {host.start_mode}")
        host.down = True
        host.kill()
        oracle.lost.add(host.volume.incarnation)
        host.insert(previous_disk)
        oracle.reverted(self._incarnation, host.node_id, sys.maxsize)
        self._return({"rejoins"})


def _outcome(host: Host, errors: list[ReplikvError], incarnation: str) -> str:
    """Return what happened to a member that came back online, or an empty string if that is not decided yet."""
    if errors:
        return type(errors[0]).__name__
    if not host.ready:
        return ""
    node, leader = host.processes[0].node, host.site.leader()
    if leader is None or node.raft.leader != leader.node_id or not host.site.oracle.is_member(node):
        return ""
    if node.driver.applier.index < leader.raft.log.committed or host.site.oracle.leaderless_s(node) > 0.05:
        return ""
    return "continues" if node.incarnation == incarnation else "rejoins"
