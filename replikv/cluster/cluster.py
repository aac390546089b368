"""The class Cluster, which combines all layers of replikv."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, TypeVar

import trio

from replikv.cluster.config import ClusterConfig, check_address, check_node_id
from replikv.cluster.environment import arguments_from_env, can_create, has_data_dir
from replikv.cluster.runner import Runner
from replikv.control.server import serve_control
from replikv.errors import (
    ConfigurationError,
    EncodingError,
    UnavailableError,
    ValueTooLargeError,
    cli_message,
    with_cli_message,
)
from replikv.machine.base import StateMachine
from replikv.machine.envelope import CommandKind, ResultStatus
from replikv.peer.membership.admission import LEARNER
from replikv.peer.monitoring.metrics import Metrics
from replikv.peer.monitoring.status import Status
from replikv.peer.requests.outcomes import Outcome
from replikv.peer.snapshots.backup import back_up
from replikv.process.forked import forked_error
from replikv.process.logs import get_logger
from replikv.raft.membership import ChangeKind, MemberChange
from replikv.settings import Settings
from replikv.storage.backups import Backup
from replikv.storage.locations import BackupLocation
from replikv.store.leadership import Leadership, LeadershipRound, lead
from replikv.store.store import Store
from replikv.transport.base import Transport

if TYPE_CHECKING:
    from replikv.recipes import Lock

__all__ = ["Cluster"]

T = TypeVar("T")


class Cluster(Runner):
    """One peer of a replicated map, inside this process.

    Use it as a block, or start ``run`` in your own nursery::

        async with Cluster("a", members=members, data_dir="state/a") as cluster:
            await cluster.store.put("flags/dark-mode", True)

        cluster = Cluster("a")
        await nursery.start(cluster.run)
        ...
        await cluster.shutdown()

    The block begins when the transport listens and the peer has restored its state: ``store[key]`` then has what this
    peer had applied before it was stopped. After a crash, it has all entries that the disk knows to be committed; a
    single voter has everything that it acknowledged. The block does not wait for a leader, but operations do.
    An exception of the body leaves the block unchanged. If the peer fails (because of its disk, for example), the body
    is cancelled and the block raises the peer's error. It raises a group only if both have failed.

    A cluster that has ended can be started again. One that runs can be entered again: that block uses the same peer,
    and does not end it.

    Args:
        node_id: the name of this peer, the same at every start. Not needed if ``data_dir`` has data of a peer.
        members: node id -> ``"host:port"`` of the first voters, with the same ids on every peer at the first start.
            Later starts read the membership from disk. Without it the cluster has one voter: this peer. The cluster is
            founded when all members answer and have no data, or by a majority after ``settings.founding_timeout_s``.
        address: the address that other peers dial; by default this peer's entry in ``members``.
        listen: the address to bind; by default ``address``.
        join: addresses of any members of a running cluster. This peer is added as a learner and receives the state. It
            becomes a voter when it has caught up, while there are fewer than ``settings.voters_max``. The block begins
            when this peer is a member. A peer whose ``data_dir`` has a membership already continues with that.
            With both ``join`` and ``members``, the same arguments are right at every start: a peer without data joins a
            running cluster, also after its disk was lost, and founds a cluster only together with all members.
            ``True`` stands for the addresses in ``members``.
        expect: instead of ``members``, for processes with random names. If no process at ``join`` knows a cluster, they
            found one when at least so many are there, and all addresses answer. See docs/deployments.md.
        learner: join as a learner, and never become a voter unless promoted by name.
        data_dir: the directory of the log and the snapshots. Without it the peer keeps its data in memory: it loses the
            data when it ends, and must not return to the other members with its old id.
        ephemeral: whether this member is gone for good once its pod is, even though it has a ``data_dir`` such as an
            ``emptyDir``. It then gives up its vote when it stops, and is replaced within seconds when it dies. With
            ``expect``, a cluster of such members recovers from the loss of its majority. By default true only with
            ``expect`` and without ``data_dir``.
        backup: a directory that all peers share, or a URL such as ``s3://bucket/app``. The cluster is backed up there
            continuously, and a new cluster restores the newest backup before the block begins. See docs/backup.md.
        workers: whether several processes on this machine have these same arguments, as the workers of gunicorn do. One
            of them runs the peer that the arguments describe, and another one continues with it when that process ends.
            Besides, each has a peer of its own, a learner in memory. The first one is ``f"{node_id}.1"``, and listens
            on the next port. The block begins when this learner has joined; without a majority, when it has the
            data of its machine. See docs/workers.md.
        transport: the connection between peers; by default TCP, or none for a single peer without an address.
        machine: your own replicated state machine, beside the map.
        settings: the settings of this peer.
        secret: a secret that only the peers of the cluster know, at least 16 bytes; by default the environment variable
            ``REPLIKV_SECRET``. Without a secret, any process that reaches this peer can join. Only for the default
            transport: others get their own, as in ``TcpTransport(secret=..., tls=...)``.

    Raises:
        ConfigurationError: arguments contradict each other; at the start also if they contradict the data on disk.
    """

    def __init__(
        self,
        node_id: str | None = None,
        *,
        members: Mapping[str, str] | None = None,
        address: str | None = None,
        listen: str | None = None,
        join: Sequence[str] | bool = (),
        expect: int | None = None,
        learner: bool = False,
        data_dir: str | os.PathLike[str] | None = None,
        ephemeral: bool | None = None,
        backup: str | os.PathLike[str] | None = None,
        workers: bool = False,
        transport: Transport | None = None,
        machine: StateMachine | None = None,
        settings: Settings | None = None,
        secret: str | bytes | Sequence[str | bytes] | None = None,
    ) -> None:
        if join is True and not (members and isinstance(members, Mapping)):
            raise ConfigurationError("join=True stands for the addresses in members, which has none: give addresses")
        if isinstance(join, bool):
            join = list(members.values()) if join and members else ()
        super().__init__(
            ClusterConfig(
                node_id=node_id,
                members=dict(members) if isinstance(members, Mapping) else members,
                address=address,
                listen=listen,
                join=(join,) if isinstance(join, str) else tuple(join),
                expect=expect,
                learner=learner,
                data_dir=data_dir,
                ephemeral=ephemeral,
                backup=backup if backup is None or isinstance(backup, BackupLocation) else BackupLocation(backup),
                workers=workers,
                transport=transport,
                machine=machine,
                settings=settings if settings is not None else Settings(),
                secret=secret,
            )
        )

    @classmethod
    def from_env(
        cls,
        node_id: str | None = None,
        *,
        members: Mapping[str, str] | None = None,
        address: str | None = None,
        listen: str | None = None,
        join: Sequence[str] | bool | None = None,
        expect: int | None = None,
        learner: bool = False,
        data_dir: str | os.PathLike[str] | None = None,
        ephemeral: bool | None = None,
        backup: str | os.PathLike[str] | None = None,
        workers: bool = True,
        transport: Transport | None = None,
        machine: StateMachine | None = None,
        settings: Settings | None = None,
        secret: str | bytes | Sequence[str | bytes] | None = None,
    ) -> Self:
        """A cluster for any number of worker processes, configured by the variables ``REPLIKV_...``. Arguments win.

        It reads REPLIKV_NODE (else the name of the host), _MEMBERS, _JOIN, _ADDRESS, _LISTEN, _EXPECT, _DATA_DIR,
        _EPHEMERAL, _BACKUP and _SECRET. Without any address, it is a cluster of this machine and this directory. See
        docs/environment.md.

        Raises ConfigurationError, which names the wrong variable.
        """
        with arguments_from_env(
            node_id=node_id,
            members=members,
            address=address,
            listen=listen,
            join=join,
            data_dir=data_dir,
            secret=secret,
            expect=expect,
            ephemeral=ephemeral,
            backup=backup,
        ) as arguments:
            local = not arguments["address"] and not arguments["members"]
            if local and not workers and arguments["node_id"] is None:
                arguments["node_id"] = socket.gethostname()
            if arguments["expect"] is not None and not has_data_dir(data_dir) and arguments["ephemeral"] is not False:
                arguments["ephemeral"] = True  # the default directory is in the pod's own file system
                if not workers and not can_create(arguments["data_dir"]):
                    arguments["data_dir"] = None
            cluster = cls(
                **arguments,
                learner=learner,
                workers=workers and not local,
                transport=transport,
                machine=machine,
                settings=settings,
            )
        cluster._is_local = local and workers
        return cluster

    @staticmethod
    def _from_config(config: ClusterConfig) -> Cluster:
        cluster = Cluster.__new__(Cluster)
        Runner.__init__(cluster, config)
        return cluster

    async def _serve_control(self, path: Path, *, task_status: trio.TaskStatus[None]) -> None:
        await serve_control(self, path, task_status=task_status)

    @contextlib.asynccontextmanager
    async def lifespan(self, app: object = None) -> AsyncGenerator[None]:  # noqa: ARG002
        """Run the cluster as long as an ASGI application: ``FastAPI(lifespan=cluster.lifespan)``.

        If the peer fails, the server gets SIGTERM: it would serve on without the cluster.
        """
        async with self:
            self._stops_server = True
            yield

    # -- using the cluster ---------------------------------------------------------------------------------------------

    @property
    def store(self) -> Store:
        """The replicated map. Raises ClusterClosedError before the block begins."""
        if self._store is None:
            raise self._closed_error()
        return self._store

    def bind(self, prefix: str, settings: T) -> T:
        """Keep a settings object equal to the keys under a prefix, one key a field, and return it.

        ::

            settings = cluster.bind("settings/", Settings())
            await cluster.store.put("settings/discount", 15)
            settings.discount  # 15, and in a moment in every process

        The object is of a pydantic model, a dataclass, an attrs class or a msgspec Struct, and may be frozen. A field
        without a key has the value that it has now. A put in this process that the class refuses raises SchemaError.
        Works in any thread, before the start and after it. Raises ConfigurationError. See docs/live-settings.md.
        """
        self._bindings.add(prefix, settings)
        return settings

    def accompany(self, name: str, function: Callable[[], Awaitable[object]]) -> None:
        """Run an async function in a task whenever this cluster runs: for recipes that need no block, as Schedule.

        The task begins at each start, and now if the cluster runs. It is cancelled at the stop. An exception is logged,
        and ends only this task. Works in any thread. Raises ConfigurationError if the name is in use.
        """
        self._background_tasks.add(name, function)

    @property
    def is_leader(self) -> bool:
        """Whether this peer is the leader, as far as it knows. Do not rely on it: a newer leader may have been elected.

        With ``workers``, whether this process runs the leader. Works in any thread.
        """
        return self._leads()

    def status(self) -> Status:
        """What this peer knows about itself and the cluster at this moment. Raises ClusterClosedError.

        Works in any thread. Outside the cluster's thread, it waits for the event loop, and raises UnavailableError if
        that does not answer within ``settings.election_timeout_s``.
        """
        return self._open_peer().status()

    def healthy(self) -> bool:
        """Whether this process works: if not, restart it. For liveness probes.

        False when the peer has ended, by itself or by :meth:`shutdown`, and when the cluster's event loop has been
        stalled for ``settings.request_timeout_s``. True also before and during the start, however long that takes,
        without a leader or a majority, and with a full disk: a restart ends none of that.

        Works in any thread, and does not wait.
        """
        if self._forked:
            raise forked_error()
        if self._thread is None:
            return not self._scope.cancel_called
        return self._running and self._thread.is_responsive(self._settings.request_timeout_s)

    def ready(self) -> bool:
        """Whether this peer has caught up and can write now. For startup probes.

        True when the block has begun and the peer is not about to end; it knows a leader; since it does, its replica
        has had all writes that were acknowledged before; and it has its final role, as in :meth:`wait_ready`. So it is
        false during an election, and without a majority. It is also false when the cluster's event loop has been
        stalled for ``settings.election_timeout_s``. With ``workers``, the peer of this machine must be ready, too.

        Local reads work without a majority, so gate the start of a process on this, not its steady-state traffic.
        Other members that are down do not count. So before another process may be restarted, use :meth:`wait_ready`.
        Works in any thread, and does not wait.
        """
        if self._forked:
            raise forked_error()
        if self._peer is None or self._thread is None:
            return False
        return self._thread.is_responsive(self._settings.election_timeout_s) and self._peer.monitor.ready

    def metrics(self) -> Metrics:
        """What this peer has counted and measured, for a monitoring system. Raises as :meth:`status`.

        Works in any thread, as ``status`` does. docs/monitoring.md has a table, and what to watch.
        """
        peer = self._open_peer()
        return peer.monitor.metrics(watches=0 if self._hub is None else self._hub.watches)

    def doctor(self) -> list[str]:
        """One sentence for each problem that this peer knows, the most important first; empty if there is none.

        It reports why there is no leader or no quorum, and members that lag, clocks that have jumped, snapshots that
        are stuck, and disks that are full or soon will be. It does not report what ends by itself: a start or an
        election that takes seconds, and a member that is away for less than ``settings.voter_replace_after_s``, as in a
        restart. During a long start, it reports what the peer waits for.

        Works in any thread, as soon as ``run`` has begun. Outside the cluster's thread, it also reports a blocked event
        loop.
        """
        if self._created_peer is not None and not self._forked:
            problems = self._created_peer.monitor.doctor()
            if self._host_runner is not None and self._host_runner._created_peer is not None:
                problems += self._host_runner._created_peer.monitor.doctor()
            return list(dict.fromkeys(problems + self._bindings.problems()))
        if self._running and not self._forked:
            return []  # the data directory is being opened
        raise self._closed_error()

    async def propose(self, command: bytes) -> bytes:
        """Apply a command to the application's own StateMachine, exactly once, and return its result.

        Waits until every member of the cluster has the machine: commands take effect only then. Returns when a majority
        has the command on disk and this process's machine has applied it. If the call is cancelled, the command may
        have been applied, or may be applied later.

        Raises:
            EncodingError: the command is not bytes, or the machine has raised an exception, on every peer; nothing was
                changed.
            ValueTooLargeError: the command is larger than ``settings.command_bytes_max``.
            ConfigurationError: the cluster was opened without ``machine=``.
            UnavailableError: the command was not applied within ``settings.request_timeout_s``, and never will be.
            OutcomeUnknownError: the command may have been applied, or may be applied later.
        """
        peer = self._open_peer()
        if self._config.machine is None:
            raise ConfigurationError("this cluster has no StateMachine: open it with Cluster(..., machine=...)")
        if not isinstance(command, bytes):
            raise EncodingError(f"a command must be bytes, not {type(command).__name__}")
        if len(command) > self._settings.command_bytes_max:
            raise ValueTooLargeError(
                f"the command has {len(command)} bytes, and Settings.command_bytes_max is"
                f" {self._settings.command_bytes_max}: split the command, or raise the limit on every peer"
            )
        if not peer.replica.cluster_settings.versions.machine:
            await peer.wait_machine()
        result = await peer.propose(CommandKind.CUSTOM, command)
        if result[0] != ResultStatus.OK:
            raise EncodingError(result[1:].decode(errors="replace"))
        return result[1:]

    @property
    def machine_version(self) -> int:
        """The version of the StateMachine that is in use: the highest one that every member has; 0 without one.

        A program with a newer version must wait for this to grow before it proposes commands of the newer version.
        """
        peer = self._open_peer()
        peer.check_open()
        return peer.replica.cluster_settings.versions.machine

    async def outcome(self, token: tuple[int, int]) -> Outcome:
        """Settle whether a command was applied, after an OutcomeUnknownError: ``cluster.outcome(error.token)``.

        If the command was applied, the outcome is true and has the result. If not, the outcome is false, and the
        command will never be applied: it is safe to send it again. Works on any peer, also after the process that sent
        the command was restarted. A token is two integers, which you can store anywhere. If the call is cancelled, the
        command may be settled all the same. Ask only once: outcomes are not kept for ever.

        Raises:
            OutcomeUnknownError: the outcome is not known any more: it was asked for before, the peer that sent the
                command has sent thousands since, or its session was dropped because many peers have started since. The
                command will not be applied from now on.
            UnavailableError: there was no answer within ``settings.request_timeout_s``. It is safe to ask again.
            ConfigurationError: this is not the token of a command. A membership change has no token: see
                ``status().members``.
        """
        peer = self._open_peer()
        session, sequence = check_token(token)
        return await peer.outcome((session, sequence))

    async def wait_leader(self) -> str:
        """Wait for a leader, and until ``store[key]`` has all writes that were acknowledged before this call.

        Returns the leader's node id. Waits without a time limit. Cancelling leaves nothing behind. Raises
        ClusterClosedError.
        """
        return await self._open_peer().wait_leader()

    async def wait_ready(self) -> None:
        """Wait until this peer has caught up and is a voter, and another one may be stopped: for rolling restarts.

        The peer then has all writes that were acknowledged before this call. It is a voter, unless it stays a learner
        or there are ``settings.voters_max`` others. And with three or more voters, the cluster survives the end of any
        one: so this also waits for other voters that are down. With ``workers``, all of this applies to the peer of
        this machine.

        Waits without a time limit; ``status`` and ``doctor`` show which members are missing. Cancelling leaves nothing
        behind. Raises ClusterClosedError.
        """
        await self._open_peer().wait_ready()

    def leading(self, name: str, *, ttl_s: float = 10.0) -> AbstractAsyncContextManager[Leadership]:
        """Run a block while this process holds the leadership with this name: one process at a time.

        ::

            async with cluster.leading("nightly-job") as leadership:
                await run(leadership.token)

        This is independent of the leader of the cluster. The block begins when all earlier candidates have ended. It
        waits without a time limit, also while the cluster cannot be reached. If it is cancelled meanwhile, only keys
        that expire are left behind. Two blocks in one process are two candidates.

        The leadership is lost if the cluster cannot be reached for nine tenths of ``ttl_s``, or if ``leadership.key``
        is deleted. Then the body is cancelled before another process may lead, and the block raises LeaseExpiredError.
        An exception of the body leaves the block unwrapped. The end of the block resigns, and the next candidate leads.

        A process that was paused may not know yet that it lost: protect writes that must not happen twice with
        ``leadership.token`` (docs/locks.md).

        Args:
            name: the name of the leadership. All candidates use the same one.
            ttl_s: how long the leadership of a process that has died lasts, as in :meth:`Store.lease`.

        Raises ConfigurationError, ClusterClosedError.
        """
        return lead(self.store, name, self._open_peer().node_id, ttl_s)

    async def lead(
        self,
        name: str,
        function: Callable[[Leadership], Awaitable[T]] | Callable[[], Awaitable[T]],
        *,
        ttl_s: float = 10.0,
    ) -> T:
        """Run a function whenever this process holds the leadership with this name, also again after each loss.

        The function gets the Leadership if it takes an argument. A loss cancels it, as in :meth:`leading`. This call
        ends only when the function returns or raises by itself, and then does the same.
        """
        while True:
            with LeadershipRound(name, function) as term:
                async with self.leading(name, ttl_s=ttl_s) as leadership:
                    with term.running(leadership) as call:
                        return await call()

    def lock(self, name: str, *, ttl_s: float = 10.0, owner: Any = None) -> Lock:
        """The lock with this name, for ``async with``: the same as ``Lock(cluster.store, name)`` of the recipes."""
        from replikv.recipes import Lock  # noqa: PLC0415  # the recipes import this class

        return Lock(self.store, name, ttl_s=ttl_s, owner=owner)

    async def transfer_leadership(self, to: str | None = None) -> None:
        """Make another voter the leader, and return when it leads. Without ``to``, the one with the longest log.

        Proposals wait meanwhile, and reach the new leader. A leader also does this when it stops. If the call is
        cancelled, leadership may be transferred all the same.

        Raises:
            NotLeaderError: ``to`` is missing, and this peer is not the leader.
            ConfigurationError: ``to`` is not a voter, or there is no other voter.
            UnavailableError: the successor did not take over within two election timeouts; the old leader continues.
        """
        await self._open_peer().transfer_leadership(to)

    async def add_member(self, node_id: str, address: str, learner: bool = False, *, force: bool = False) -> None:
        """Add a member by name before its process starts, or make an existing learner a voter.

        Not needed for a peer that starts with ``join=``, which becomes a voter by itself. A learner may be down. A new
        voter must run and be close behind, since it could cost the quorum otherwise. Returns when this peer has applied
        the final configuration. If the call is cancelled, the change may happen all the same.

        Args:
            node_id: the name of the member.
            address: the address that other members dial.
            learner: add it as a learner, which stays one unless it is promoted.
            force: make the change even if it costs the quorum.

        Raises:
            ConfigurationError: the member has another address already, or another member has this address.
            UnavailableError: the change was not made: it would cost the quorum, another change is under way, or there
                is no leader.
            OutcomeUnknownError: the change was proposed, and not applied within ``settings.request_timeout_s``.
        """
        check_node_id(node_id)
        check_address(node_id, address)
        kind = ChangeKind.ADD_LEARNER if learner else ChangeKind.ADD_VOTER
        attributes = {LEARNER: "always"} if learner else None
        await self._change([MemberChange(kind, node_id, address, attributes=attributes)], force)

    async def remove_member(self, node_id: str, *, force: bool = False) -> None:
        """Remove a member, which may be this peer or the leader. The removed peer ends with RemovedError.

        It may join again with an empty ``data_dir``. Returns when this peer has applied the final configuration.

        With ``force``, the member is removed even if the remaining voters that run are not a majority. Raises as
        :meth:`add_member`, and ConfigurationError if the node is not a member, or is the last voter.
        """
        await self.change_members(remove=[node_id], force=force)

    async def promote(self, node_id: str, *, force: bool = False) -> None:
        """Make a learner a voter, also above ``settings.voters_max``.

        Returns when this peer has applied the final configuration. Raises as :meth:`add_member`, and ConfigurationError
        if the node is not a member.
        """
        await self.change_members(promote=[node_id], force=force)

    async def change_members(
        self, *, promote: Sequence[str] = (), remove: Sequence[str] = (), force: bool = False
    ) -> None:
        """Promote learners and remove members in one change, by joint consensus (thesis 4.3): all of it, or nothing.

        So three machines can be replaced by three others, and the cluster survives as many failures as before at every
        moment. Returns when this peer has applied the final configuration. Raises as :meth:`remove_member` and
        :meth:`promote`.
        """
        promoted = [MemberChange(ChangeKind.ADD_VOTER, node_id) for node_id in promote]
        removed = [MemberChange(ChangeKind.REMOVE, node_id) for node_id in remove]
        if not promoted and not removed:
            raise ConfigurationError("change_members needs at least one node id in promote= or remove=")
        if both := set(promote) & set(remove):
            raise ConfigurationError(
                f"change_members cannot promote and remove the same member: {', '.join(sorted(both))}"
            )
        await self._change(promoted + removed, force)

    async def _change(self, changes: Sequence[MemberChange], force: bool) -> None:
        await self._open_peer().change_membership(changes, forced=force)

    async def snapshot(self) -> None:
        """Take a snapshot of this peer's state now, and return when it is durable. Peers also take them by themselves.

        If the call is cancelled, the snapshot is finished all the same. Raises ClusterClosedError.
        """
        await self._open_peer().snapshot()

    async def backup(self, path: str | os.PathLike[str], *, local: bool = False) -> Backup:
        """Write a backup of the whole cluster's state to a file, from this peer, and return its description.

        The backup has all writes that any peer acknowledged before this call. It is written to a temporary file beside
        ``path``, while the cluster runs on. Once it is durable, it is renamed to ``path``, and replaces an older file.
        ``replikv restore`` makes a new cluster from it, and ``replikv export`` writes it as lines of JSON. Do not use
        it to move a peer to another machine: let a new peer join instead.

        With ``local``, the backup has what this peer has applied, which needs no majority but may lack recent writes.
        A cancelled call leaves nothing behind.

        Raises:
            UnavailableError: there was no leader to confirm that this peer has all acknowledged writes.
            StorageError: the disk has failed or is full. Nothing is left behind; only if the last sync of the directory
                failed, there is a complete backup.
            ClusterClosedError: the cluster is not open.
        """
        peer = self._open_peer()
        try:
            peer.check_thread()
            if not local:
                await peer.barrier()
        except UnavailableError as exc:
            advice = "the backup has what this peer has applied"
            if self._startup.data_dir is not None:
                advice += (
                    f". If the majority is lost for good, stop this peer: 'replikv export {self._startup.data_dir}'"
                    " writes its data, and 'replikv recover' makes a new cluster from it"
                )
            error = UnavailableError(f"no backup was written: {exc}. With local=True, {advice}")
            raise with_cli_message(error, f"no backup was written: {cli_message(exc)}. With --local, {advice}") from exc
        backup = await back_up(peer.replica, peer.identity, path)
        get_logger("backup").info("backup taken", path=os.fspath(path), revision=backup.revision, keys=backup.keys)
        return backup

    def digest(self) -> tuple[int, str]:
        """The number of commands that this replica has applied, and a SHA-256 of its whole state, in hexadecimal.

        Two replicas with the same number have the same digest, or one of them is damaged. O(state): for tests and for
        checks by hand, not for a loop.
        """
        peer = self._open_peer()
        peer.check_thread()
        replica = peer.replica
        return replica.position, replica.digest().hex()


def check_token(token: object) -> tuple[int, int]:
    """The session and the sequence number. Raises ConfigurationError unless this can be the token of a command."""
    if isinstance(token, tuple | list) and len(token) == 2:
        session, sequence = token
        if type(session) is int and type(sequence) is int and 0 < session < 1 << 63 and 0 < sequence < 1 << 62:
            return session, sequence
    raise ConfigurationError(
        f"{token!r} is not the token of a command: use OutcomeUnknownError.token, which is two integers; a membership"
        " change has no token: see status().members"
    )
