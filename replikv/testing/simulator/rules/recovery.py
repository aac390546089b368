"""Checks for quorum recovery and continuous backup."""

from collections.abc import Mapping, Sequence

from replikv.machine.envelope import unpack_commands
from replikv.machine.replica import Replica
from replikv.peer.bootstrap import seeding
from replikv.peer.bootstrap.quorum_recovery import QuorumRecovery, StrandedMember
from replikv.peer.membership.description import Description
from replikv.peer.runtime import Runtime
from replikv.peer.snapshots.continuous import ContinuousBackup
from replikv.raft.entries import EntryKind
from replikv.raft.membership import MemberRecord
from replikv.storage.generations import Generation, generations_in, newest_backup
from replikv.testing.simulator.disks import BACKUPS
from replikv.testing.simulator.oracle import ObservedNode
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.rules.hooks import Checks, host_of, node_of
from replikv.testing.simulator.world import violated

__all__ = ["RecoveryChecks"]


class RecoveryChecks(Checks):
    """The quorum recovery and backup checks for one simulation run."""

    in_disasters = True

    def install(self) -> None:
        """See :meth:`Checks.install`."""
        self._survivors: dict[Runtime, list[ObservedNode]] = {}
        self._log_ends: dict[Runtime, int] = {}
        self._after(QuorumRecovery, "_leaderless_s", self._check_leaderless_time)
        self._before(seeding.Seeder, "_recover", self._record_survivors)
        self._after(seeding, "_apply_committed", self._record_log_end)
        self._after(seeding.Seeder, "_newest_state", self._check_chosen_state)
        self._before(seeding, "_write", self._check_new_log)
        self._before(ContinuousBackup, "_read", self._check_backup_origin)
        self._after(ContinuousBackup, "_save", self._check_backup_saved)

    def _check_leaderless_time(self, process: Process, recovery: QuorumRecovery, result: float) -> None:
        """Check that a peer never overestimates how long it has been without a leader, even across restarts."""
        driver = recovery._runtime().driver
        true_s = self._world.now - process.oracle.settled_at[node_of(driver).incarnation]
        lag_s = 1.5 * driver.settings.election_timeout_s
        exact = not (self._options.clock_jumps or process.stalled_until)
        if exact and result > true_s * (1 + self._options.drift) + lag_s:
            violated(
                "recovery is the last resort",
                f"{process.name} counted {result:.1f} s without a leader, but only {true_s:.1f} s have passed",
            )

    def _record_survivors(
        self, process: Process, _: object, runtime: Runtime, survivors: Sequence[StrandedMember], *__: object
    ) -> None:
        names = {survivor.node_id for survivor in survivors if not survivor.rejoins} | {runtime.identity.node_id}
        hosts = [host for host in host_of(process).site.hosts if host.node_id in names]
        nodes = [one.nodes.get(host.node_id) for host in hosts for one in host.processes.values()]
        self._survivors[runtime] = [node for node in nodes if node is not None]

    def _record_log_end(self, _: Process, runtime: Runtime, **__: object) -> None:
        log = runtime.driver.node.raft.log
        tail = [one for one in log.slice(runtime.driver.applier.index + 1, log.last_index() + 1) if one.data]
        commands = sum(len(unpack_commands(one.data)) for one in tail if one.kind != EntryKind.MEMBERSHIP)
        self._log_ends[runtime] = runtime.replica.position + commands

    def _check_chosen_state(self, process: Process, _: object, runtime: Runtime, result: Replica) -> None:
        """Check that quorum recovery keeps the whole log, including entries that are not known to be committed.

        Those entries may already have been acknowledged. They may be dropped only in favor of a backup.
        """
        if not self._options.backup and result.position != self._log_ends[runtime]:
            violated("recovery keeps the newest data", f"{process.name} dropped the tail of its log during a recovery")

    def _check_new_log(
        self,
        process: Process,
        runtime: Runtime,
        _: object,
        index: int,
        term: int,
        voters: set[str],
        records: Mapping[str, MemberRecord],
    ) -> None:
        """Check the new log that a quorum recovery starts.

        Its term and index must exceed those of every surviving member's log. The survivors that have data must become
        the voters, and worker processes must remain members.
        """
        if (survivors := self._survivors.pop(runtime, None)) is None:
            return
        own, before = runtime.identity.node_id, runtime.admission.membership.members
        members = [one for one in survivors if one.node_id in before]
        members = [one for one in members if before[one.node_id].incarnation == one.incarnation]
        with_data = {one.node_id for one in survivors if one.raft.log.last_index()} | {own}
        able = {one.node_id for one in members if one.driver.admission.own.may_vote} & with_data
        settled = runtime.driver.node.raft.log.last_index() == runtime.driver.node.raft.log.applied
        workers = {name for name, record in before.items() if Description.of(record).is_permanent_learner}
        wrong = {
            "its term": any(one.raft.term >= term or one.raft.log.last_index() >= index for one in survivors),
            "its voters": own not in voters or not voters <= with_data or len(voters) > runtime.settings.voters_max,
            "too few voters": settled and len(voters) < min(len(able), runtime.settings.voters_max),
            "missing members": settled and not records.keys() >= workers | {one.node_id for one in members},
            "its origin": runtime.admission.origin not in ("", Description.of(records[own]).origin),
            "no mark": Description.of(records[own]).recovery is None,
        }
        if names := [name for name in wrong if wrong[name]]:
            violated(
                "recovery keeps the newest data",
                f"the new log that {process.name} started failed the check '{names[0]}'",
            )

    def _check_backup_origin(self, process: Process, backup: ContinuousBackup, generation: Generation) -> None:
        runtime = backup._runtime()
        if runtime.driver.node.raft.log.last_index() and generation.origin != runtime.admission.origin:
            violated(
                "recovery keeps the newest data", f"{process.name} has its own data, but read another cluster's backup"
            )

    def _check_backup_saved(self, process: Process, backup: ContinuousBackup, wanted: int, **_: object) -> None:
        """Check that the stored backup really is up to date whenever a peer considers it complete."""
        origin, wanted = backup._runtime().admission.origin, min(wanted, backup._position())
        site = host_of(process).site
        if wanted and backup.location.files.volume is site.backups:  # type: ignore[attr-defined]
            generations = generations_in([path.name for path in site.backups.disk.files() if path.parent == BACKUPS])
            newest = newest_backup(each for each in generations if each.origin == origin)
            if newest is None or newest.position < wanted:
                violated(
                    "recovery keeps the newest data", f"the backup by {process.name} ends before position {wanted}"
                )
