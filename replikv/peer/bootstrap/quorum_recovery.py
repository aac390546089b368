"""Decides when an ephemeral cluster has permanently lost its quorum, and which survivor restarts the log.

Recovery discards writes that only the lost voters had, so it must never run while they are alive. It relies on the same
two DNS conditions as ``expect.py``. A peer is *stranded* once it has been without a leader for longer than a DNS
response can be stale. A stranded peer probes every listed address, and recovers only if all of these rules hold:

1.  Every address responds. A partition, a paused process or a restarting container leaves a listed address silent.
2.  The list is complete: ``join=`` is a single name, and that name lists this peer. Otherwise, absence from the list
    proves nothing, and every member's address must respond as well.
3.  Every responding process that has data is a stranded member of this cluster. These are the *survivors*.
4.  The survivors do not form a quorum of the latest committed membership, and no member is durable.
5.  This peer's log is the most up to date among the survivors (paper 5.4.1), with the node id breaking ties.
6.  No worker on a responding host relies on a lease. It may have reached a leader while its host's peer could not.

*The missing voters are gone.* They were running when this peer last had a leader, and the DNS response is more recent
than that. It would therefore list any of them that is still running, as well as any process that has joined them since,
yet every listed process reported having no leader. A voter that responds with a new incarnation has lost its data.

*Only one survivor recovers.* Every survivor has been running for longer than a DNS response can be stale, so they all
see each other. Logs do not change without a leader, so they all agree on who has the newest log. Once that survivor has
recovered, it is no longer stranded.

A durable member takes part only while it has neither voted nor stored an entry, and is waiting for the first member to
restore the backup. If that member loses its disk, nothing else ends the wait. A durable member that DNS does not list
may come back with data, so in this case every member must respond, if only with a new incarnation.
"""

import contextlib
import math
import re
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import trio

from replikv.errors import StorageError
from replikv.peer.bootstrap.discovery import call_all
from replikv.peer.bootstrap.expect import dns_staleness_max_s
from replikv.peer.membership.description import Description, LogState
from replikv.peer.runtime import Runtime
from replikv.process.logs import get_logger
from replikv.process.threads import run_in_thread
from replikv.raft import reconfiguration
from replikv.raft.membership import Membership
from replikv.settings import Settings
from replikv.storage.filesystem import FileSystem
from replikv.transport.base import Hello, Transport

__all__ = ["QuorumRecovery", "StrandedMember", "membership_at"]

TIMER_FILE_NAME: Final = "leaderless"
"""The file that records how long the peer has been without a leader. The time is persisted because worker processes may
be replaced before the wait for quorum recovery is over."""


class StrandedMember(NamedTuple):
    """A member that has been without a leader for long enough to take part in quorum recovery.

    Instances are ordered so that the greatest has the most up-to-date log.
    """

    last_term: int
    last_index: int
    node_id: str
    commit: int
    term: int
    hello: Hello

    @property
    def description(self) -> Description:
        """What the member's hello says about it."""
        return Description.of_hello(self.hello)

    @property
    def rejoins(self) -> bool:
        """Whether the member has stopped taking part in consensus and is waiting to be added again."""
        return self.description.is_rejoining


def membership_at(runtime: Runtime, index: int) -> Membership:
    """Return the membership that results from this peer's log up to ``index``, including uncommitted entries."""
    return reconfiguration.membership_at(runtime.driver.node.raft, index)


class QuorumRecovery:
    """Evaluates the quorum recovery rules for one peer."""

    def __init__(
        self,
        transport: Transport,
        settings: Settings,
        addresses: Sequence[str],
        *,
        runtime: Callable[[], Runtime],
        hello: Callable[[], Hello],
        directory: tuple[FileSystem, Path] | None,
        ephemeral: bool = True,
    ) -> None:
        """``addresses`` are the ``join=`` addresses, excluding this peer's own."""
        self._transport = transport
        self._settings = settings
        self._addresses = addresses
        self._runtime = runtime
        self._hello = hello
        self._ephemeral = ephemeral
        self._directory = directory if ephemeral else None
        # The time without a leader that is saved on disk. None until it is loaded, for this process's first runtime.
        self._saved_s: float | None = None
        # The last result of _leaderless_s, and when it was computed.
        self._counted_s, self._counted_at = 0.0, -math.inf
        # When rules 1 to 5 began to hold. There has been no leader since, so no lease has been renewed.
        self._lost_at: float | None = None
        self.obstacle = ""
        """What prevented recovery in the last round, or an empty string if no check has run yet."""
        self._log = get_logger("recovery")

    def _leaderless_s(self) -> float:
        """Return the time without a leader, except for stalls, in which there may have been one.

        :meth:`wait` calls this once per election timeout, so a longer gap is a stall.
        """
        now, contact = trio.current_time(), self._runtime().driver.leader_contact
        watched_s = min(now - self._counted_at, 2 * self._settings.election_timeout_s)
        self._counted_s, self._counted_at = min(self._counted_s + watched_s, contact.leaderless_across_restarts_s), now
        return self._counted_s

    def report(self) -> LogState | None:
        """Return the log's state once this peer has been without a leader long enough to take part in recovery."""
        if not (self._ephemeral or (self._runtime().unused and self._runtime().awaits_restore)):
            return None
        driver = self._runtime().driver
        if self._leaderless_s() < dns_staleness_max_s(self._settings) or driver.leader_contact.has_leader:
            return None
        raft = driver.node.raft
        last_index, last_term = raft.log.last_entry_id()
        return LogState(last_term, last_index, raft.log.committed, raft.term)

    async def wait(self) -> list[StrandedMember]:
        """Wait until this peer should recover the cluster, then return the survivors, most up to date first."""
        if self._saved_s is None:
            self._saved_s = await self._load_timer()
            self._runtime().driver.leader_contact.carry_over(self._saved_s)
            self._counted_s += self._saved_s
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_timer_saved)
            while not (survivors := await self._survey()):  # noqa: ASYNC110  # each round polls the other peers
                await trio.sleep(self._settings.election_timeout_s)
            nursery.cancel_scope.cancel()
        return survivors

    async def _survey(self) -> list[StrandedMember]:
        """Probe the listed addresses once. Return the survivors if all rules hold, or else an empty list."""
        runtime, own = self._runtime(), self._hello()
        lost_at, self._lost_at = self._lost_at, None
        if _survivor(own) is None:
            self.obstacle = ""
            return []
        hellos, silent = await call_all(self._transport, self._settings, self._addresses, self._hello)
        listed = any(hello.incarnation == own.incarnation for hello in hellos)
        if not silent and not (listed and len(self._addresses) == 1):
            answered = {own.address, *(hello.address for hello in hellos)}
            records = membership_at(runtime, runtime.driver.node.raft.log.last_index()).members.values()
            others = {
                record.address for record in records if not Description.of(record).is_permanent_learner
            } - answered
            more, silent = await call_all(self._transport, self._settings, others, self._hello)
            hellos += more
        own = self._hello()
        if self._runtime() is not runtime or _survivor(own) is None:
            return []
        members = {hello.incarnation: hello for hello in (*hellos, own) if hello.cluster_id}.values()
        survivors = sorted(filter(None, map(_survivor, members)), key=lambda each: each[:3], reverse=True)
        absent = runtime.admission.membership.voters - {hello.node_id for hello in (*hellos, own)}
        if silent:
            self.obstacle = f"every address must answer, but {min(silent)}"
        elif absent and any(survivor.description.kind.is_durable for survivor in survivors):
            self.obstacle = f"{min(absent)} may come back with data: start it, even if it has lost its disk"
        else:
            self.obstacle = _member_obstacle(runtime, members) or _quorum_obstacle(runtime, survivors)
        if not self.obstacle:
            self._lost_at = trio.current_time() if lost_at is None else lost_at
            if trio.current_time() < self._lost_at + dns_staleness_max_s(self._settings):
                self.obstacle = await self._worker_obstacle(runtime, {hello.node_id for hello in (*hellos, own)})
            if self._runtime() is not runtime or not self.report():
                return []
        if self.obstacle:
            self._log.warning("waiting to recover the quorum", node=own.node_id, reason=self.obstacle)
        return [] if self.obstacle else survivors

    async def _worker_obstacle(self, runtime: Runtime, hosts: Collection[str]) -> str:
        """Return why the workers of these hosts violate rule 6, or an empty string. One that refuses has exited."""
        members = membership_at(runtime, runtime.driver.node.raft.log.last_index()).members
        workers = [record.address for name, record in members.items() if name.rpartition(".")[0] in hosts]
        with trio.move_on_after(self._settings.election_timeout_s):
            hellos, _ = await call_all(self._transport, self._settings, workers, self._hello)
            holders = [hello.node_id for hello in hellos if Description.of_hello(hello).holds_lease]
            return f"{min(holders)} still relies on a lease; wait for it to expire" if holders else ""
        return "a worker does not answer, and may still rely on a lease; wait for it to expire"

    # -- the persisted timer -------------------------------------------------------------------------------------------

    def _timer_key(self) -> str:
        """Return the key under which the time without a leader is saved.

        Any new leader changes the key, so a time saved under a different key predates the last leader.
        """
        runtime = self._runtime()
        raft = runtime.driver.node.raft
        return f"{runtime.identity.incarnation} {raft.term} {raft.log.last_index()}"

    async def _load_timer(self) -> float:
        def read(files: FileSystem, directory: Path) -> bytes:
            with contextlib.suppress(StorageError), contextlib.closing(files.open(directory / TIMER_FILE_NAME)) as file:
                return file.pread(file.size(), 0)
            return b""

        text = b"" if self._directory is None else await run_in_thread(read, *self._directory)
        match = re.match(re.escape(self._timer_key()).encode() + rb" ([0-9]{1,9})\n", text)
        return float(match[1]) if match else 0.0

    @trio.lowlevel.enable_ki_protection
    async def _keep_timer_saved(self) -> None:
        """Periodically save how long this peer has been without a leader.

        The saved value is a lower bound, since it is not fsynced and excludes downtime.
        """

        def write(files: FileSystem, directory: Path, text: str) -> None:
            path = directory / TIMER_FILE_NAME
            with contextlib.suppress(StorageError), contextlib.closing(files.open(path, create=True)) as file:
                file.pwrite(text.encode(), 0)

        while self._directory is not None:
            await trio.sleep(self._settings.election_timeout_s / 2)
            seconds = int(min(self._leaderless_s(), dns_staleness_max_s(self._settings) + 1))
            if seconds != self._saved_s:
                await run_in_thread(write, *self._directory, f"{self._timer_key()} {seconds}\n")
                self._saved_s = seconds


def _survivor(hello: Hello) -> StrandedMember | None:
    if (log := Description.of_hello(hello).stranded) is None:
        return None
    return StrandedMember(log.last_term, log.last_index, hello.node_id, log.commit, log.term, hello)


def _member_obstacle(runtime: Runtime, members: Collection[Hello]) -> str:
    """Return why the responding members violate rule 3 of the module docstring, or an empty string."""
    for hello in sorted(members, key=lambda hello: hello.node_id):
        if runtime.admission.other_cluster(hello) is not None:
            return f"{hello.node_id} at {hello.address} belongs to another cluster: stop it, or remove it from the list"
        if _survivor(hello) is None:
            return (
                f"{hello.node_id} is not taking part in recovery yet; if this persists, it is durable, or has"
                " Settings.recover_quorum turned off"
            )
    if len({hello.node_id for hello in members}) < len(members):
        return "two processes have the same node id: stop one"
    return ""


def _quorum_obstacle(runtime: Runtime, survivors: Sequence[StrandedMember]) -> str:
    """Return why the survivors violate rule 4 or 5 of the module docstring, or an empty string."""
    newest = survivors[0]
    if newest.node_id != runtime.identity.node_id:
        return f"{newest.node_id} has the newest data, so it is responsible for the recovery"
    membership = membership_at(runtime, max(survivor.commit for survivor in survivors))
    for node_id, record in membership_at(runtime, newest.last_index).members.items():
        # Unlike in Admission.known_durable_members, a member with only granted attributes counts as durable. When in
        # doubt, recovery must not run, whereas lease holders must expect that it will.
        if not (recorded := Description.of(record)).is_blank and recorded.kind.is_durable:
            return f"{node_id} is durable, so its data may come back: start it, or recover manually"
    if newest.rejoins and all(other.last_index < runtime.admission.recovery.log_index for other in survivors[1:]):
        return ""  # a crash interrupted this peer's recovery, and it cannot pass on the new log while it is rejoining
    present = set(filter(runtime.address_book.connected, membership.ids))
    for survivor in survivors:
        known = membership.members.get(survivor.node_id)
        # No incarnation is recorded before the restore, and the member that restores drops its connections to do so.
        accepted = (survivor.hello.incarnation, "") if runtime.awaits_restore else (survivor.hello.incarnation,)
        if known is not None and known.incarnation in accepted and not survivor.rejoins:
            present.add(survivor.node_id)
    halves = filter(None, (membership.voters, membership.outgoing))
    has_quorum = all(2 * len(half & present) > len(half) for half in halves)
    # If a backup location is configured, the initial members cannot elect a leader unless one particular member is
    # present: the one whose name sorts first.
    if has_quorum and not (runtime.awaits_restore and min(membership.voters) not in present):
        return "a majority of the voters is still running"
    return ""
