"""All settings of replikv, each with its unit in its name and the reason for its default.

Settings are local to a peer, and ``apply`` never reads them. Limits on which all replicas must agree are in commands
that the leader proposes (``machine/commands.py``, ``machine/cluster_settings.py``).
"""

from __future__ import annotations

import dataclasses
import itertools
import math

from replikv.errors import ConfigurationError

__all__ = ["Settings"]

KIB = 1024
MIB = 1024 * KIB

ZONE_BYTES_MAX = 128
"""Short, because every handshake and the membership have it."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The settings of one peer. The defaults suit 3 to 5 voters in one data centre.

    Raises:
        ConfigurationError: a value is out of range, or two values contradict each other; the message names them.
    """

    # -- identity ------------------------------------------------------------------------------------------------------
    cluster_name: str = ""
    """Part of the cluster id: two clusters with the same member ids on one network need different names."""

    zone: str = ""
    """The rack or availability zone of this peer. Voters are spread over the zones."""

    control_socket: str = "control.sock"
    """The Unix socket for the commands of the shell, relative to ``data_dir``. Empty: none. A peer in memory has one
    only if this is an absolute path."""

    shorten_switch_interval: bool = True
    """On asyncio and threads: whether Python's switch interval may be shortened while this process holds a lease or
    has bound settings, and while its computing threads leave the peer no turn. Without it, a busy application may lose
    its leases."""

    # -- time (Raft paper, section 5.6: broadcast time << election timeout << time between failures) ------------------
    heartbeat_interval_s: float = 0.1
    """The leader's heartbeat, and the length of a tick. A quiet cluster may leave out every second one. etcd: 0.1."""
    election_timeout_s: float = 1.0
    """A follower campaigns after one to two of these without a leader. etcd: 1.0, ten heartbeats."""
    request_timeout_s: float = 10.0
    """How long an operation waits for the cluster before it raises UnavailableError or OutcomeUnknownError."""
    founding_timeout_s: float = 9.0
    """How long the first start of a cluster waits for listed members that do not answer. Then a majority founds the
    cluster without them, unless ``join=`` is given, too. Half as long if the first member by name answers."""
    shutdown_timeout_s: float = 2.0
    """How long a stop may take: ending leases, handing leadership over, writing to disk."""

    lease_reads: bool = False
    """Whether the leader answers linearizable reads without a round trip, while a majority has promised not to vote for
    another leader (thesis 6.4.1). Must be the same on every peer. It depends on clocks: the clock of each peer must be
    accurate to a tenth over an election timeout, and must run on while the process is stopped or the machine sleeps.
    Off by default: ReadIndex needs no clock."""

    # -- roles ---------------------------------------------------------------------------------------------------------
    voters_max: int = 5
    """A joining peer becomes a voter while there are fewer than this. The others stay learners, with the same reads,
    puts and watches. Five voters survive the loss of two; with more voters, each put waits for more disks. dqlite: 3
    voters by default."""
    move_busy_leader: bool = True
    """Whether leadership moves from a process whose application computes to a voter that has time. A leader that
    ``transfer_leadership`` has chosen stays."""
    voter_replace_after_s: float = 30.0
    """If a voter is unreachable for so long, a learner that has caught up becomes a voter in its place. Long enough for
    a restart or a deployment."""
    ephemeral_voter_replace_after_s: float = 3.0
    """The same for an ephemeral voter, which is more likely gone than restarting. Shorter than the interval at which a
    rollout deletes pods."""
    recover_quorum: bool = True
    """Whether an ephemeral cluster with ``expect=`` recovers from the newest surviving replica once a majority of its
    voters is gone for good. Recovery may lose recent writes. One survivor with False prevents it."""
    memory_member_remove_after_s: float = 45.0
    """The leader removes an ephemeral or in-memory member that is silent for this long. If it is still running, it
    rejoins."""
    member_remove_after_s: float | None = None
    """The same for durable members; a voter is removed only if three remain. None: they stay until you remove them.
    Consul: 72 hours."""

    # -- sizes of what is proposed: value < command < entry < frame ----------------------------------------------------
    value_bytes_max: int = 1 * MIB
    """One encoded value. etcd: 1.5 MiB per request; replikv: 1 MiB, since a value is handled in one step."""
    key_bytes_max: int = 4 * KIB
    """One key in UTF-8."""
    command_bytes_max: int = 2 * MIB
    """One command, such as an ``update`` of many keys."""
    entry_bytes_max: int = 4 * MIB
    """One log entry, which has all commands of a turn of the driver."""
    frame_bytes_max: int = 16 * MIB
    """One frame between peers. A larger one is refused before memory is allocated for it."""

    # -- limits of the whole map: the leader's settings are in force on all replicas (docs/settings.md) ----------------
    state_bytes_max: int = 1024 * MIB
    """The approximate memory of all keys and values. Every peer holds the whole map, and a new peer receives all of it.
    etcd: 2 GB on disk."""
    keys_max: int = 2_000_000
    """Keys in the map. A million small ones take about 350 MB."""
    leases_max: int = 65_536
    """Leases at a time: enough for a thousand in each of fifty processes."""
    sessions_max: int = 1024
    """Remembered sessions of peers, one per start of a peer. Above it, the least recently used session is dropped, with
    the results of its last commands. Far more than there are peers."""
    operations_per_command_max: int = 1024
    """Changes in one command. Limits the longest step without a pause. etcd: 128 operations in a transaction."""

    # -- flow control --------------------------------------------------------------------------------------------------
    message_bytes_max: int = 1 * MIB
    """Entries in one AppendEntries, unless a single entry is larger. etcd: 0.5 MiB."""
    inflight_messages_max: int = 256
    """Unacknowledged AppendEntries to one follower. etcd: 512."""
    inflight_bytes_max: int = 32 * MIB
    """Bytes of unacknowledged entries to one follower."""
    uncommitted_bytes_max: int = 64 * MIB
    """Bytes of uncommitted entries on a leader; further proposals wait. Limits the log of a leader that is cut off."""
    proposals_max: int = 2048
    """Operations of this peer in flight; further ones, such as ``put``, wait. At most half of a session's window: the
    other half is for commands with an unknown outcome."""
    outbox_bytes_max: int = 64 * MIB
    """Bytes queued for one connection. Further frames are dropped, and Raft sends them again."""
    apply_slice_s: float = 0.001
    """How long committed commands are applied before other tasks run. Long enough to be efficient, and short enough
    that callers with a result can send more while the rest is applied."""

    # -- the log on disk -----------------------------------------------------------------------------------------------
    wal_segment_bytes: int = 16 * MIB
    """A segment of the write-ahead log, zero-filled and synced before use. etcd: 64 MB."""
    snapshot_log_bytes: int = 64 * MIB
    """A snapshot is taken when the log since the last one is larger than this, and larger than the last snapshot."""
    snapshot_log_entries: int = 50_000
    """A snapshot is also taken after so many entries. etcd: 10,000 (3.6) with one command each; an entry of replikv has
    up to hundreds."""
    trailing_entries: int = 5_000
    """Entries that are kept before a snapshot, so that a follower that was away shortly needs no snapshot. etcd: 5,000.
    """
    trailing_bytes: int = 16 * MIB
    """The most bytes of these entries."""
    snapshot_chunk_bytes: int = 64 * KIB
    """A sender reads 16 times as much of a snapshot at a time. The state machine decides the size of each chunk."""
    snapshots_kept: int = 2
    """Snapshot files kept on disk."""

    # -- sending snapshots ---------------------------------------------------------------------------------------------
    snapshot_sends_max: int = 2
    """Snapshots that this peer sends at a time; others wait for their turn."""
    snapshot_send_bytes_per_s: int = 64 * MIB
    """The rate of all of them together: entries need a part of the network, too. TiKV: 100 MiB/s."""
    snapshot_resume_s: float = 30.0
    """How long a partly received snapshot is kept after its connection broke, so that a sender can continue it."""
    catch_up_log_bytes: int = 128 * MIB
    """Bytes of entries that are kept while a snapshot is sent, since the follower needs them after it. Limits the cost
    of a slow follower."""

    # -- continuous backup (``backup=``) -------------------------------------------------------------------------------
    backup_interval_s: float = 3.0
    """How long the leader collects changes before it writes a backup. Other voters step in after twice as long."""
    backup_bytes_per_s: int = 1 * MIB
    """The average rate that backups may use: a large map is backed up less often than ``backup_interval_s``."""
    backups_kept: int = 5
    """Keep this many of the newest backups, plus the last backup of as many hours and of as many days."""

    # -- the map -------------------------------------------------------------------------------------------------------
    history_revisions: int = 10_000
    """Past revisions that can be read and watched from. The leader compacts older ones by a command."""
    history_bytes_max: int = 64 * MIB
    """The most bytes of past revisions: older ones are compacted."""
    history_age_s: float = 86_400.0
    """The greatest age of past revisions. Each leader counts it from its own start, so revisions may be kept longer. A
    day: a watcher that was away for a night can continue, if there were few changes."""

    # -- watches -------------------------------------------------------------------------------------------------------
    watches_max: int = 50_000
    """Open watches and subscriptions of this process: some 5 KB each, tasks included, and the changes that wait for
    their readers."""
    watch_progress_interval_s: float = 10.0
    """A watch with ``progress=True`` reports its revision after so long without a change. etcd: 600; replikv needs no
    request for it."""

    # -- the transport -------------------------------------------------------------------------------------------------
    connect_timeout_s: float = 5.0
    """The time for a connection and its handshake."""
    reconnect_delay_s: float = 0.05
    """The first pause before a new attempt to connect. It doubles, with jitter, up to ``reconnect_delay_max_s``."""
    reconnect_delay_max_s: float = 1.0
    """The longest pause. Not above the election timeout: else an election follows each healed partition."""

    def __post_init__(self) -> None:
        for field in dataclasses.fields(self):
            value: object = getattr(self, field.name)
            if (expected := type(field.default)) in (str, bool):
                if not isinstance(value, expected):
                    raise ConfigurationError(f"{field.name} must be a {expected.__name__}, not {value!r}")
                continue
            if value is None and field.default is None:
                continue
            number = int | float if field.name.endswith("_s") else int
            if isinstance(value, bool) or not isinstance(value, number):
                raise ConfigurationError(
                    f"{field.name} must be {'a number' if number is not int else 'an int'}, not {value!r}"
                )
            if not (math.isfinite(value) and value > 0):
                raise ConfigurationError(f"{field.name} must be finite and greater than 0, not {value!r}")
        for name in ("state_bytes_max", "keys_max", "leases_max", "sessions_max", "operations_per_command_max"):
            if getattr(self, name) >= 1 << 62:
                raise ConfigurationError(f"{name} must be less than 2**62, not {getattr(self, name)}")
        if len(self.zone.encode(errors="replace")) > ZONE_BYTES_MAX:
            raise ConfigurationError(f"zone must be at most {ZONE_BYTES_MAX} bytes, not {self.zone!r}")
        self._ascending("heartbeat_interval_s", "election_timeout_s")
        if round(self.election_timeout_s / self.heartbeat_interval_s) < 2:
            raise ConfigurationError(
                f"election_timeout_s ({self.election_timeout_s}) must be at least two heartbeat_interval_s"
                f" ({self.heartbeat_interval_s}): one lost heartbeat must not start an election"
            )
        self._ascending("value_bytes_max", "command_bytes_max", "entry_bytes_max", "frame_bytes_max")
        self._ascending("message_bytes_max", "frame_bytes_max")
        self._ascending("frame_bytes_max", "outbox_bytes_max")
        self._ascending("key_bytes_max", "command_bytes_max")
        for name, above, overhead in (
            ("value_bytes_max", "command_bytes_max", self.key_bytes_max + KIB),
            ("command_bytes_max", "entry_bytes_max", KIB),
        ):
            inner, outer = getattr(self, name), getattr(self, above)
            if inner + overhead > outer:
                raise ConfigurationError(
                    f"{above} ({outer}) must be at least {overhead} bytes larger than {name} ({inner})"
                )
        if self.entry_bytes_max + self.message_bytes_max + 64 * KIB > self.frame_bytes_max:
            raise ConfigurationError(
                f"frame_bytes_max ({self.frame_bytes_max}) must be at least 64 KiB larger than entry_bytes_max"
                f" ({self.entry_bytes_max}) and message_bytes_max ({self.message_bytes_max}) together"
            )
        if self.snapshot_chunk_bytes + KIB > self.frame_bytes_max:
            raise ConfigurationError(
                f"frame_bytes_max ({self.frame_bytes_max}) must be at least 1 KiB larger than snapshot_chunk_bytes"
                f" ({self.snapshot_chunk_bytes})"
            )

    def _ascending(self, *names: str) -> None:
        for lower, upper in itertools.pairwise(names):
            if getattr(self, lower) >= getattr(self, upper):
                raise ConfigurationError(
                    f"{lower} ({getattr(self, lower)}) must be less than {upper} ({getattr(self, upper)})"
                )

    @property
    def election_ticks(self) -> int:
        """The election timeout in ticks of one heartbeat interval."""
        return round(self.election_timeout_s / self.heartbeat_interval_s)

    @property
    def request_budget_s(self) -> float:
        """The time from a call to its deadline.

        Deadlines are checked at ticks, so this is one tick less than ``request_timeout_s``: the caller has its error
        within that time.
        """
        return self.request_timeout_s - self.heartbeat_interval_s
