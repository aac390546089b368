"""The Cluster class: the public entry point that ties all of replikv's layers together."""

import contextlib
import dataclasses
import os
import socket
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, Self

from replikv.cluster.base import ClusterBase
from replikv.cluster.callbacks import CallbackFunction, Invoker, invoke_in_task
from replikv.cluster.config import ClusterConfig, check_address, check_node_id
from replikv.cluster.environment import (
    arguments_from_env,
    blank_variables,
    boolean_variable,
    can_create,
    has_data_dir,
    is_sandboxed,
)
from replikv.cluster.instances import created, created_from_env
from replikv.cluster.lifecycle import Lifecycle
from replikv.cluster.machine_calls import propose_command, query_machine
from replikv.cluster.runner import Runner
from replikv.cluster.startup import Startup
from replikv.cluster.states import State
from replikv.cluster.tokens import resolve_token
from replikv.errors import (
    ClusterClosedError,
    ConfigurationError,
)
from replikv.jobs.host import JobHost
from replikv.jobs.status import job_findings, job_notices
from replikv.machine.base import StateMachine
from replikv.machine.custom import raising_original
from replikv.peer.membership.description import Description
from replikv.peer.monitoring.metrics import Metrics
from replikv.peer.monitoring.status import Status
from replikv.peer.peer import Peer
from replikv.peer.requests.outcomes import Outcome
from replikv.process.callers import repeatable
from replikv.process.unentered import must_enter_if_tested
from replikv.raft.membership import ChangeKind, MemberChange
from replikv.settings import Settings
from replikv.storage.backups import Backup
from replikv.storage.locations import BackupLocation
from replikv.store.leadership import Leadership, LeadershipRound, lead
from replikv.store.lowlevel.runs import pinned
from replikv.store.store import Store
from replikv.transport.base import Transport

if TYPE_CHECKING:
    from replikv.recipes import Lock

__all__ = ["Cluster", "new_host"]


class Cluster(ClusterBase):
    """A cluster peer that runs inside this process and holds a replica of the shared key-value map.

    Use it as a context manager, or start :meth:`run` in your own nursery::

        async with Cluster.from_env() as cluster:
            await cluster.store.put("flags/dark-mode", True)

        cluster = Cluster("a", members=members, data_dir="state/a")
        await nursery.start(cluster.run)
        ...
        await cluster.shutdown()

    Startup completes, and the ``async with`` block is entered, once the transport is listening and the peer has
    restored its state. At that point, ``store[key]`` reflects everything the peer had applied before it last stopped.
    After a crash, it reflects every entry that is recorded on disk as committed; a sole voter recovers every write it
    acknowledged. Startup does not wait for a leader to be elected, but operations do.

    An exception raised in the body of the block propagates unchanged. If the peer fails (because of a disk error, for
    example), the body is cancelled and the block raises the peer's error. An exception group is raised only if both the
    body and the peer fail.

    A stopped cluster can be started again, which resets a custom state machine before the log is replayed. A running
    cluster can be entered again: the blocks share one peer, which stops with the block that started it.

    Args:
        node_id: The name of this peer, which must stay the same across restarts. Optional if ``data_dir`` already
            contains a peer's data.
        members: Maps the node ID of each initial voter to its ``"host:port"`` address. Every peer must list the same
            IDs on its first start; later starts read the membership from disk. If omitted, this peer is the only voter.
            The cluster is bootstrapped once all initial members have responded and none has data. The same
            arguments work on every start: a peer without data (even one that lost its disk) joins the running cluster.
        address: The address that other peers connect to. Defaults to this peer's entry in ``members``.
        listen: The address to bind to. Defaults to ``address``.
        join: Addresses of one or more members of a running cluster, or ``True`` to use the addresses in ``members``,
            which is the default if that lists other peers. This peer is added as a learner and receives the cluster's
            state. Once it has caught up, it is promoted to voter if there are fewer than ``settings.voters_max``
            voters. Startup completes when this peer is a member. If ``data_dir`` already holds a membership, the peer
            resumes with that one. With ``False``, a majority of ``members`` bootstraps without the rest after
            ``settings.founding_timeout_s``, which forms a second cluster if one of the rest has data, and a peer that
            lost its disk cannot rejoin until it is removed.
        expect: An alternative to ``members`` for processes with random names. If none of the processes at the ``join``
            addresses belongs to a cluster, they bootstrap one as soon as at least this many are present and every
            address responds. Above 1, writes wait while only one member could store them. See docs/kubernetes.md.
        learner: Join as a learner, and remain one unless explicitly promoted.
        data_dir: The directory for the log and snapshots. If omitted, the peer keeps its data in memory. It then loses
            its copy when it stops. After a restart, it rejoins a running cluster under the same ID, as a learner, and
            can vote again only once it has received the data.
        ephemeral: Whether this member disappears permanently with its pod, even if it has a ``data_dir`` (such as a
            Kubernetes ``emptyDir``). An ephemeral member gives up its vote when it shuts down, and is replaced within
            seconds if it dies. With ``expect``, a cluster of ephemeral members can recover from losing its majority.
            Defaults to true only if ``expect`` is set and ``data_dir`` is not. When one of three such members shuts
            down, a voter that takes a third of a second longer than the other to store an entry counts as hung, which
            leaves the other as the only voter. If a second member is deleted before the first can vote again, and the
            leader's disk is hung, writes can stop until that disk works again or the quorum is recovered.
        backup: A directory shared by all peers, or a URL such as ``s3://bucket/app``. The cluster is continuously
            backed up to this location, and a new cluster restores the latest backup during startup. See docs/backup.md.
        workers: Whether several processes on this host use these same arguments, as gunicorn workers do. One process
            runs the peer that the arguments describe (the host's peer); if it exits, another process takes over that
            peer. Each process also runs its own in-memory learner. The first learner is named ``f"{node_id}.1"`` and
            listens on the next port. Startup completes when this process's learner has joined or, if there is no
            quorum, when it has received the host's data. See docs/host-process.md.
        transport: The transport used between peers. Defaults to TCP, or to no transport for a single peer without an
            address. With a custom transport class, containers that share a data directory must also share a network,
            and replikv cannot check that they do.
        machine: Your own state machine, replicated alongside the map.
        settings: The settings for this peer.
        secret: A secret of at least 16 bytes, shared only among the cluster's peers. Defaults to the ``REPLIKV_SECRET``
            environment variable. Without a secret or TLS, the peer refuses to listen anywhere but on loopback. Applies
            only to the default transport; pass the secret to a custom transport directly, as in
            ``TcpTransport(secret=..., tls=...)``.
        no_auth: Whether to admit peers that have no secret, as when a service mesh authenticates them. Defaults to the
            ``REPLIKV_NO_AUTH`` environment variable, unless you pass ``secret``. Together with a secret, it lets a
            running cluster get that secret in rolling restarts. Like ``secret``, it applies only to the default
            transport. See docs/security.md.

    Raises:
        ConfigurationError: The arguments conflict with each other or, at startup, with the data on disk. Also raised
            at startup if other hosts could reach a peer that has no secret, TLS or ``no_auth``.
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
        no_auth: bool | None = None,
    ) -> None:
        if join is True and not (members and isinstance(members, Mapping)):
            raise ConfigurationError(
                "join=True uses the addresses in members, but members has none; pass the addresses as join=[...]"
            )
        if join is not False and not join and isinstance(members, Mapping):
            join = any(name != node_id for name in members)
        if isinstance(join, bool):
            join = list(members.values()) if join and members else ()
        config = ClusterConfig(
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
            no_auth=no_auth,
        )
        super().__init__(partial(Runner, config, self, new_host))
        created(self)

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
        backup: str | os.PathLike[str] | Literal[False] | None = None,
        workers: bool = True,
        transport: Transport | None = None,
        machine: StateMachine | None = None,
        settings: Settings | None = None,
        secret: str | bytes | Sequence[str | bytes] | None = None,
        no_auth: bool | None = None,
        lazy: bool = False,
    ) -> Self:
        """Create a cluster for any number of worker processes, configured from ``REPLIKV_*`` environment variables.

        The variables are REPLIKV_NODE (which defaults to the hostname), REPLIKV_MEMBERS, REPLIKV_JOIN, REPLIKV_ADDRESS,
        REPLIKV_LISTEN, REPLIKV_EXPECT, REPLIKV_DATA_DIR, REPLIKV_EPHEMERAL, REPLIKV_BACKUP, REPLIKV_SECRET,
        REPLIKV_LEARNER (which applies if ``learner`` is false), REPLIKV_ZONE (if ``settings.zone`` is empty), and
        REPLIKV_NO_AUTH and the TLS variables of :class:`TcpTransport` (which a single-host cluster ignores).
        Explicit arguments take precedence, and have the same meaning as for :class:`Cluster`. If no address is set,
        processes that share a data directory form a single-host cluster, even from separate containers. The default
        directory is the nearest ``.replikv`` up to the project root (marked by ``.git`` or ``pyproject.toml``), or a
        new one in the working directory; pytest, ``python -m unittest`` and ``manage.py test`` use a temporary one
        instead. A single-host cluster generates a secret that only the current user can read, and keeps its data if the
        hostname changes. For the variables, see docs/clustering.md.

        Outside a test run, the cluster refuses to start if a missing or blank variable would probably lose its data or
        split it. ``REPLIKV_SINGLE_HOST=true`` confirms that there is only one host or pod. ``backup=False``, or
        ``REPLIKV_WITHOUT_BACKUP=true``, confirms that ephemeral members may lose all their data with the last pod.

        ``lazy`` concerns clusters that start on first use: those of the threads API, and those in an isolated test.
        With ``lazy=True``, obtaining the store or a lock does not start such a cluster.

        Raises:
            ConfigurationError: A variable has an invalid value. The message names the variable.
        """
        with arguments_from_env(
            transport,
            node_id=node_id,
            members=members,
            address=address,
            listen=listen,
            join=join,
            data_dir=data_dir,
            secret=secret,
            no_auth=no_auth,
            expect=expect,
            learner=learner or None,
            ephemeral=ephemeral,
            backup=backup,
            settings=settings,
        ) as arguments:
            if backup is False:
                arguments["backup"] = None
            local = not arguments["address"] and not arguments["members"]
            if has_default_name := local and not workers and arguments["node_id"] is None:
                arguments["node_id"] = socket.gethostname()
            if arguments["expect"] is not None and not has_data_dir(data_dir) and arguments["ephemeral"] is not False:
                arguments["ephemeral"] = True  # the default directory is on the pod's own file system
                if not workers and not can_create(arguments["data_dir"]):
                    arguments["data_dir"] = None
            cluster = cls(**arguments, workers=workers and not local, transport=transport, machine=machine)
        runner = cluster._runner
        runner.configure(
            dataclasses.replace(
                runner.config,
                from_env=True,
                lazy=lazy,
                single_host=local and workers,
                has_default_name=has_default_name,
                has_default_dir=not has_data_dir(data_dir) and not is_sandboxed(runner.data_dir),
                blank_variables=blank_variables(members=members, join=join, address=address, data_dir=data_dir),
                allows_single_host=bool(boolean_variable("SINGLE_HOST")),
                allows_no_backup=boolean_variable("WITHOUT_BACKUP") or backup is False,
            )
        )
        created_from_env(cluster)
        return cluster

    # -- using the cluster ---------------------------------------------------------------------------------------------

    @property
    def store(self) -> Store:
        """The replicated map. It is available at any time, but using it requires a running cluster."""
        return self._store

    def _open_peer(self) -> Peer:
        return self._lifecycle.open_peer()

    def bind[T](self, prefix: str, settings: T, *, fields: Iterable[str] | None = None) -> T:
        """Keep a settings object in sync with the keys under a prefix, one key per field, and return the object.

        ::

            settings = cluster.bind("settings/", Settings())
            await cluster.store.put("settings/discount", 15)
            settings.discount  # 15 here, and shortly afterwards in every other process

        The object must be an instance of a pydantic model, dataclass, attrs class or msgspec Struct, and may be frozen.
        If a field's key is missing, the field falls back to the value it had before this call. In this process,
        a key accepts values of its field's type, and a value that fails the class's validation raises SchemaError.

        Stored text is converted to the field's type, by the rules of pydantic, msgspec or an attrs converter where they
        apply. A string field takes text as it is, even valid JSON, and converts a number or bool to text. A field
        annotated with a type variable, or an attrs field without an annotation, takes the type of its initial value.

        Each value is validated once, so a ``FutureDatetime`` that is now in the past stays in effect and does not block
        other changes. A change recomputes cached properties, and reruns the hooks (such as ``__post_init__``) that use
        the field. A fallback such as ``self.url = self.url or ...`` is recomputed too, unless you give the field a
        different value. If a hook overwrites a value from the map, :meth:`doctor` reports it.

        Assigning to a field affects only this process. An assignment inside a nested object can be lost when another of
        that object's fields changes, and return when all of its keys are deleted.

        Can be called from any thread, before or after the cluster starts. Until a cluster from :meth:`from_env` starts,
        the object has the values that a running peer on this host had at this call, except in tests. All calls together
        wait at most a second for those. See docs/live-settings.md, and ``help("replikv.live_settings")``.

        Args:
            prefix: The prefix of the keys. It must end with a separator, such as ``/``.
            settings: The object to keep in sync.
            fields: The names of the fields that are live, such as ``"mail"``, or ``"mail.host"`` for a nested field.
                The other fields keep their values, and writing to their keys raises SchemaError. By default, every
                field is live.

        Raises:
            ConfigurationError: An argument is invalid, or the class's checks cannot be run again on this object, as
                when its hooks need an ``InitVar`` without a default, or reject the object's own values.
        """
        self._runner.registrations.bind(prefix, settings, fields, self._lifecycle.load_initial_values)
        return settings

    def on_change[F: CallbackFunction](self, key: str, *, retries: int = 0) -> Callable[[F], F]:
        """Return a decorator that calls a function at startup and whenever a setting or key changes.

        ::

            @cluster.on_change("settings/log_level")
            def set_log_level() -> None:
                logging.getLogger().setLevel(settings.log_level)

        The function takes either no arguments or a :class:`Change`, and may be a coroutine function. It runs in your
        event loop. Calls are made one at a time and in order, in every process. If a call raises an exception, the
        exception is logged and later calls continue. :meth:`doctor` shows a notice until a later call succeeds, which
        must be for the same key if the function takes a Change.

        For a field of a bound object (see :meth:`bind`), the function is called after the object has been updated.
        ``change.value`` is the field's validated value, which is its default if the key is not set, and a write that
        leaves that value unchanged causes no call. ``change.kind`` is always ``"put"``, and ``change.previous`` is None
        at startup. For any other key, the function receives the same changes as with
        ``store.subscribe(snapshot=True)``, including a deletion for a key that disappeared while the cluster was
        stopped. A missing key or an empty prefix therefore causes no call at startup.

        Registering a function twice, or reloading its module, does not duplicate the calls. Callbacks also run inside
        :meth:`connect`, and in an isolated test, where they get the defaults when the test first uses the cluster. A
        shutdown interrupts a call in an event loop, and does not wait for one in a worker thread. Neither startup nor
        shutdown waits for a retry.

        Can be called from any thread, before or after the cluster starts, and before or after :meth:`bind`. The
        function stays registered when the cluster restarts or the process forks. See docs/watches.md.

        Args:
            key: A key, or a prefix that ends with a separator such as ``/``. The key of a nested settings object covers
                all of its fields. A key under a bound prefix that matches no live field is logged as an error, and
                reported by :meth:`doctor`.
            retries: How many more times to try a call that raises an exception. The delay starts at about a second and
                doubles each time, up to about ten minutes. Other changes are delivered in the meantime, and a newer
                change to the same key replaces the retry. A retry gets the original Change with ``last`` set, so its
                revision may be lower than that of another key's earlier call. ``change.previous`` is the preceding
                value even if the call for that value failed. If more than 10,000 keys are failing, the oldest are not
                retried, and the notice stays until the cluster restarts.

        Raises:
            ConfigurationError: ``key`` is not a string, ``retries`` is not an int of at least 0, or the function is a
                generator or needs other arguments.
        """
        return self._on_change(key, retries, invoke_in_task)

    def _on_change[F: CallbackFunction](self, key: str, retries: int, invoke: Invoker) -> Callable[[F], F]:
        registrations = self._runner.registrations
        decorator = registrations.callbacks.decorator(key, retries, invoke, self._lifecycle)
        registrations.unstarted_warning.arm()
        return decorator

    def accompany(self, name: str, function: Callable[[], Awaitable[object]], *, is_job: bool = False) -> None:
        """Run an async function as a background task whenever this cluster is running.

        This is meant for recipes that are not used as context managers, such as Schedule. The task is started each time
        the cluster starts (or immediately, if the cluster is already running) and is cancelled at shutdown. If the task
        raises an exception, the exception is logged and nothing else is affected.

        With ``is_job``, the task runs only in processes that run jobs: not with ``REPLIKV_JOBS=false``, inside
        :meth:`connect`, in a test, or in a server's supervisor process.

        Can be called from any thread. Raises ConfigurationError if ``name`` is already in use.
        """
        (self.job_host if is_job else self._runner.registrations.tasks).add(name, function)

    @property
    def job_host(self) -> JobHost:
        """The interface through which Schedule takes part in startup and shutdown. It is not meant for applications.

        :meta private:
        """
        return self._lifecycle.jobs

    @property
    def is_leader(self) -> bool:
        """Whether this peer believes that it is the Raft leader.

        Do not rely on this for correctness, because a new leader may already have been elected. With ``workers``, this
        is true in the worker process that runs the leading peer. Can be read from any thread.
        """
        if not self._lifecycle.is_responsive(self._lifecycle.settings.election_timeout_s):
            return False  # not running, or unresponsive for long enough that a new leader has been elected
        return any(peer.monitor.is_leader for peer in self._runner.peers)

    def status(self) -> Status:
        """Return this peer's current view of itself and the cluster.

        With ``workers``, this describes the worker's own learner, such as ``a.1``, whose role is never ``"leader"``.
        If the worker started without a quorum, it lists the members that its host knew at that time until it joins.

        Can be called from any thread. Outside the peer's own thread, the call waits for the peer's event loop.

        Raises:
            UnavailableError: The peer's event loop did not respond within ``settings.election_timeout_s``.
            ClusterClosedError: The cluster is not running.
        """
        return self._open_peer().status()

    def healthy(self) -> bool:
        """Return False if this process needs to be restarted. Intended for liveness probes.

        The result is False once the peer has stopped, whether on its own or through :meth:`shutdown`, and when the
        peer's event loop has been stalled for ``settings.request_timeout_s``. It is True in situations that a restart
        would not fix: before and during startup (however long that takes), without a leader or a quorum, and with a
        full disk. With ``workers``, it ignores a host's peer that runs in another process.

        Can be called from any thread, and never blocks.
        """
        lifecycle = self._lifecycle
        return lifecycle.state is State.NEW or lifecycle.is_responsive(lifecycle.settings.request_timeout_s)

    def ready(self) -> bool:
        """Return whether this peer has caught up and can currently accept writes. Intended for startup probes.

        The result is True when all of the following hold:

        - Startup has completed, and the peer is not shutting down.
        - There is a known leader, and the replica has applied every write that was acknowledged before this peer
          learned of that leader.
        - The peer has reached its final role, as described in :meth:`wait_ready`.
        - With ``workers``, the host's peer is ready too.

        It is therefore False during an election and without a quorum. It is also False when the peer's event loop has
        been stalled for ``settings.election_timeout_s``.

        Local reads work without a quorum, so use this to gate a process's startup, not its steady-state traffic. The
        result ignores whether other members are down; use :meth:`wait_ready` to find out when it is safe to restart
        another process.

        Can be called from any thread, and never blocks.
        """
        is_responsive = self._lifecycle.is_responsive(self._lifecycle.settings.election_timeout_s)
        return is_responsive and (peer := self._runner.peer) is not None and peer.monitor.ready

    def metrics(self) -> Metrics:
        """Return this peer's counters and measurements, for export to a monitoring system.

        With ``workers``, they describe only the worker's own learner, which has no disk. The Prometheus collector also
        covers the host's peer.

        Like :meth:`status`, this can be called from any thread, and it raises the same errors. See docs/monitoring.md
        for the list of metrics and advice on which ones to watch.
        """
        peer, hub = self._open_peer(), self._runner.hub
        return peer.monitor.metrics(watches=0 if hub is None else hub.watches)

    def doctor(self, *, notices: bool = True) -> list[str]:
        """Return a message for each problem this peer has detected, most important first, or an empty list.

        The findings explain why there is no leader or quorum, and report lagging members, clock jumps, stuck snapshots,
        disks that are full or nearly full, and jobs that have failed, are behind schedule or run in no process.
        Transient conditions are not reported: a startup or election that takes a few seconds, or a member that has been
        unreachable for less than ``settings.voter_replace_after_s``, as during a restart. During a slow startup, the
        findings say what the peer is waiting for.

        With ``workers``, only the process that runs the host's peer reports that peer's own findings, such as a nearly
        full disk or a failed snapshot. ``replikv doctor`` covers the whole host.

        The list ends with any notices, which report something that may be harmless: a failed or hung callback, an
        assignment to a live setting, a permanent task that keeps returning at once, a drained service, or a worker's
        past stall. Pass ``notices=False`` to leave them out of a health check or an alert.

        Can be called from any thread as soon as startup has begun. Outside the peer's own thread, it also reports when
        the peer's event loop is blocked. Raises ClusterClosedError once the peer has stopped.
        """
        findings, registrations = self._lifecycle.peer_findings(), self._runner.registrations
        harmless = self._runner.notices() if notices else []
        if self._runner.peer is not None:
            with contextlib.suppress(ClusterClosedError):
                store = pinned(self.store)
                findings += job_findings(store, is_current=self._runner.is_current)
                harmless += job_notices(store) if notices else []
        # A holder that did not stop usually follows from another problem, such as a job's timeout, so it comes later.
        holders = registrations.holders.problems()
        findings.sort(key=lambda finding: finding in holders)
        return findings + registrations.idle_jobs.findings + harmless

    async def propose(self, command: bytes) -> bytes:
        """Apply a command to your own StateMachine exactly once, and return the result.

        The call first waits until every member of the cluster has the state machine, because commands cannot take
        effect before then. It returns once a majority has written the command to disk and this process's state machine
        has applied it. If the call is cancelled, the command may have been applied, or may be applied later.

        Raises:
            EncodingError: The command is not bytes, or ``apply`` raised the exception in ``__cause__`` (on every peer).
                Nothing was changed, unless the message says that ``apply`` returned neither bytes nor None.
            ValueTooLargeError: The command is larger than ``settings.command_bytes_max``.
            ConfigurationError: The cluster was created without ``machine=``.
            UnavailableError: The command was not applied within ``settings.request_timeout_s``, and never will be.
            OutcomeUnknownError: The command may have been applied, or may be applied later.
        """
        return await propose_command(self._open_peer(), command)

    @repeatable
    async def query[T](self, function: Callable[[Any], T], *, local: bool = False) -> T:
        """Call a function with your StateMachine, between two commands, and return its result or raise its exception.

        ::

            total = await cluster.query(lambda bank: sum(bank.accounts.values()))

        The read is linearizable, like ``store.get``. With ``local=True``, it needs no quorum but may be stale, like
        ``store[key]``. A cancelled call has no side effects.

        The function must be synchronous. It must not change the state machine, and must copy any mutable state that it
        returns.

        Raises:
            ConfigurationError: There is no ``machine=``, or the function returned a coroutine, an iterator or a view.
            UnavailableError: There was no quorum within ``settings.request_timeout_s``.
        """
        return await query_machine(self._open_peer(), function, local=local)

    @property
    def machine_version(self) -> int:
        """The active StateMachine version: the highest one that every member supports, or 0 if there is none.

        After an upgrade, wait for this to reach the new version before proposing commands that require it.
        """
        peer = self._open_peer()
        peer.check_open()
        return peer.replica.cluster_settings.versions.machine

    @repeatable
    async def outcome(self, token: tuple[int, int]) -> Outcome:
        """After an OutcomeUnknownError, find out whether the command was applied. Pass ``error.token``.

        If the command was applied, the returned Outcome is truthy and carries the result. Otherwise it is falsy, and
        the command is guaranteed never to be applied, so it is safe to retry. An applied ``compare_and_set`` may still
        have found a different value and changed nothing.

        This works on any peer, even after the process that sent the command has restarted. A token is a pair of
        integers that you can store anywhere. Query each token only once, because outcomes are not retained
        indefinitely. If the call is cancelled, it may still prevent a pending command from being applied.

        If the call gave up because its peer's thread was stalled, only that process can resolve the token. Others get
        OutcomeUnknownError, and the command may still be applied when the stalled peer resumes.

        Raises:
            OutcomeUnknownError: The outcome is no longer available: it was already queried, the originating peer has
                since sent about 2,000 other commands, the cluster was restored, or that peer's session was evicted
                because many other peers have started. The command will not be applied in the future.
            UnavailableError: There was no response within ``settings.request_timeout_s``. It is safe to retry.
            ConfigurationError: ``token`` is not a command token. Membership changes have no token; check
                ``status().members`` instead.
        """
        return await resolve_token(self._open_peer(), token)

    async def wait_leader(self) -> str:
        """Wait until there is a leader and this replica has caught up, and return the leader's node ID.

        When this returns, ``store[key]`` reflects every write that was acknowledged before the call.

        There is no built-in timeout. A cancelled call has no side effects. Raises ClusterClosedError if the cluster is
        not running.
        """
        return await self._open_peer().wait_leader()

    async def wait_ready(self) -> None:
        """Wait until this peer is a caught-up voter and it is safe to stop another peer. Use this in rolling restarts.

        When this returns, the peer has applied every write that was acknowledged before the call. It is a voter, unless
        it is a permanent learner, there are already ``settings.voters_max`` other voters, or its vote is withheld to
        keep its zone below half of the votes. With three or more voters, the cluster can also survive the loss of any
        one of them, which means that the call waits for other voters that are down. With ``workers``, these conditions
        apply to the host's peer. A voter that is stalled, or has a full or hung disk, can still count as running.

        There is no built-in timeout; :meth:`status` and :meth:`doctor` show which members are missing. A cancelled call
        has no side effects. Raises ClusterClosedError if the cluster is not running.
        """
        await self._open_peer().wait_ready()

    @must_enter_if_tested
    def leading(self, name: str, *, ttl_s: float = 10.0) -> AbstractAsyncContextManager[Leadership]:
        """Return a context manager that holds a named leadership, which only one process can hold at a time.

        ::

            async with cluster.leading("nightly-job") as leadership:
                await run(leadership.token)

        Named leaderships are independent of the cluster's Raft leader. The block is entered once all earlier candidates
        have resigned or expired. There is no built-in timeout, even while the cluster is unreachable. If the call is
        cancelled while waiting, any key it leaves behind expires automatically. Two blocks in the same process are two
        separate candidates.

        Leaving the block resigns, and the next candidate takes over. An exception raised in the body propagates
        unchanged. The context manager is always true in an ``if``, and emits a RuntimeWarning if you never enter it.

        The leadership is lost if the cluster is unreachable for 90% of ``ttl_s``, or if ``leadership.key`` is deleted.
        In that case, the body is cancelled before another process can take over, and the block raises
        LeaseExpiredError. A process that was paused may not notice the loss in time, so protect writes that must not
        happen twice with ``leadership.token`` (see docs/locks.md).

        Args:
            name: The name of the leadership, shared by all candidates.
            ttl_s: How long the leadership outlives a holder that has died, in seconds. See :meth:`Store.lease`.

        Raises:
            ConfigurationError: An argument is invalid.
            ClusterClosedError: The cluster is not running.
        """
        return lead(pinned(self.store), name, self._open_peer().node_id, ttl_s)

    async def lead[T](
        self,
        name: str,
        function: Callable[[Leadership], Awaitable[T]] | Callable[[], Awaitable[T]],
        *,
        ttl_s: float = 10.0,
    ) -> T:
        """Run a function while this process holds a named leadership, and run it again after each re-election.

        If the function takes an argument, it is passed the :class:`Leadership`. Losing the leadership cancels the
        function, as in :meth:`leading`, and makes this process a candidate again. The call finishes only when the
        function itself returns or raises, and passes on its result or exception. An exception is also logged.
        """
        while True:
            with LeadershipRound(name, function, self.job_host.redact) as term:
                async with self.leading(name, ttl_s=ttl_s) as leadership:
                    with term.running(leadership) as call:
                        return await call()

    def lock(self, name: str, *, ttl_s: float = 10.0, owner: Any = None) -> "Lock":  # noqa: UP037
        """Return a named distributed lock for use with ``async with``. Shorthand for ``Lock(cluster.store, name)``."""
        from replikv.recipes import Lock  # noqa: PLC0415  # the recipes import this class

        return Lock(self.store, name, ttl_s=ttl_s, owner=owner)

    async def transfer_leadership(self, to: str | None = None) -> None:
        """Transfer Raft leadership to the voter ``to``, and return once that voter is the leader.

        By default, the voter with the longest log is chosen. Proposals are held during the transfer and then sent to
        the new leader. A leader also transfers leadership automatically when it shuts down. If the call is cancelled,
        the transfer may still complete.

        Raises:
            NotLeaderError: ``to`` was omitted, and this peer is not the leader. With ``workers``, you can omit ``to``
                only where :attr:`is_leader` is true, and only if there is another voter.
            ConfigurationError: ``to`` is not a voter, or there is no other voter.
            UnavailableError: The successor did not take over within two election timeouts. The old leader remains in
                place.
        """
        peer = self._open_peer()
        host = next((each for each in self._runner.peers if each is not peer and each.monitor.is_leader), None)
        await (peer.transfer_leadership_from(host) if to is None and host else peer.transfer_leadership(to))

    async def add_member(self, node_id: str, address: str, learner: bool = False, *, force: bool = False) -> None:
        """Add a member before its process starts, or promote an existing learner to voter.

        You do not need this for a peer started with ``join=``, which becomes a voter automatically. A learner can be
        added while it is down. A new voter must be running and nearly caught up, because the cluster could otherwise
        lose its quorum.

        Returns once this peer has applied the final configuration. If the call is cancelled, the change may still take
        effect.

        Args:
            node_id: The name of the member.
            address: The address that other members connect to.
            learner: Add the member as a learner, which it remains until it is promoted.
            force: Make the change even if the cluster would lose its quorum.

        Raises:
            ConfigurationError: The member already has a different address, or another member uses this address.
            UnavailableError: The change was not made, because the cluster would lose its quorum, another change is in
                progress, or there is no leader.
            OutcomeUnknownError: The change was proposed, but not applied within ``settings.request_timeout_s``.
        """
        check_node_id(node_id)
        check_address(node_id, address)
        kind = ChangeKind.ADD_LEARNER if learner else ChangeKind.ADD_VOTER
        attributes = Description(is_permanent_learner=True).encode() if learner else None
        await self._change([MemberChange(kind, node_id, address, attributes=attributes)], force)

    async def remove_member(self, node_id: str, *, force: bool = False) -> None:
        """Remove a member from the cluster. The member may be this peer or the leader.

        The removed peer stops with RemovedError, and rejoins if restarted with ``join=``. With ``force``, the member
        is removed even if the voters that are still running would not form a majority. To remove a host with
        ``workers``, pass its configured name, because ``status().node_id`` names only this worker.

        A running member first transfers leadership and releases its locks. All of its host's workers stop, including
        replacements that the server starts. The host rejoins if you stop the application and start it again.

        Returns once this peer has applied the final configuration. Raises the same errors as :meth:`add_member`, and
        ConfigurationError if the node is not a member or is the last voter.
        """
        await self.change_members(remove=[node_id], force=force)

    async def promote(self, node_id: str, *, force: bool = False) -> None:
        """Promote a learner to voter, even if that exceeds ``settings.voters_max``.

        If its zone then holds half of the votes or more and there are three zones, the leader demotes a voter in that
        zone, possibly this one. To move a vote within a zone, use :meth:`change_members`.

        Returns once this peer has applied the final configuration. Raises the same errors as :meth:`add_member`, and
        ConfigurationError if the node is not a member.
        """
        await self.change_members(promote=[node_id], force=force)

    async def change_members(
        self, *, promote: Sequence[str] = (), remove: Sequence[str] = (), force: bool = False
    ) -> None:
        """Promote learners and remove members in one atomic change, using joint consensus (Raft thesis, section 4.3).

        This replaces hosts without reducing the cluster's fault tolerance at any point::

            await cluster.change_members(promote=["d", "e", "f"], remove=["a", "b", "c"])

        Keep the old data directories until the new voters are working on their own. If those crash before they learn
        that the change was committed, you have to start one of the old peers before a leader can be elected.

        Returns once this peer has applied the final configuration. Raises the same errors as :meth:`remove_member` and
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
        """Take a snapshot of this peer's state now, and return once it is durable.

        Peers also take snapshots automatically. If the call is cancelled, the snapshot is still completed. Raises
        ClusterClosedError if the cluster is not running, StorageError if your StateMachine's ``snapshot`` fails, and
        UnavailableError in a worker that has had no quorum since it started. An in-memory peer only compacts its log.

        With ``workers``, and inside :meth:`connect`, the host's peer takes the snapshot, which covers this process's
        earlier writes and needs no quorum. If replikv cannot do that, it logs a ``snapshot not confirmed`` warning
        with the reason, and returns normally. For example, this host may have no data or a full disk, or its peer may
        run in another process without a control socket. The call waits up to ``settings.request_timeout_s`` for that
        peer to respond and catch up, and two more minutes for it to write. If this process already has a request in
        progress, those limits apply once it ends.
        """
        peer, host = self._open_peer(), self._runner.host_snapshots
        await (peer.snapshot() if host is None else host.take(peer))

    async def backup(self, path: str | os.PathLike[str], *, local: bool = False) -> Backup:
        """Write a backup of the cluster's entire state to a file on this host, and return a description of the backup.

        The backup includes every write that any peer acknowledged before this call. With ``local=True``, it contains
        only what this peer has applied, which works without a quorum but may miss recent writes.

        The cluster keeps running while the backup is written to a temporary file next to ``path``. Once that file is
        durable, it is renamed to ``path``, replacing any existing file. A cancelled call leaves no file behind,
        and neither does an exception in your StateMachine's ``snapshot``, which propagates. The file belongs to the
        user who runs this process, even if that is root.

        ``replikv restore`` creates a new cluster from a backup, and ``replikv export`` converts a backup to JSON Lines.
        Do not use a backup to move a peer to another host; have a new peer join instead.

        Raises:
            UnavailableError: There was no leader to confirm that this peer has every acknowledged write.
            StorageError: The disk failed or is full. No file is left behind, unless only the final fsync of the
                directory failed, in which case the backup is complete.
            ClusterClosedError: The cluster is not running.
        """
        with raising_original():
            return await self._open_peer().backup(path, self._runner.data_dir, local=local)

    def digest(self) -> tuple[int, str]:
        """Return the number of commands this replica has applied, and the SHA-256 hex digest of its entire state.

        Two replicas that have applied the same number of commands have the same digest, unless one is corrupt. The cost
        is proportional to the size of the state, and the peer does nothing else meanwhile, so use this only in tests
        and manual checks. With ``workers``, this describes the worker's replica, not the host's data. Compare only
        replicas that run the same release.
        """
        peer = self._open_peer()
        replica = peer.replica
        return peer.access.call(
            lambda: (replica.position, replica.digest().hex()), self._lifecycle.settings.request_timeout_s
        )


def new_host(config: ClusterConfig, worker: Runner, startup: Startup) -> Lifecycle:
    """Create the Cluster for the peer that a host's workers share, and return its lifecycle."""
    host = Cluster.__new__(Cluster)
    ClusterBase.__init__(host, partial(Runner, config, host, new_host, worker=worker, startup=startup))
    return host._lifecycle
