"""The replicated state of a peer: sessions, the map, the application's StateMachine, and the position.

Equal logs make equal replicas, byte for byte. Local events (snapshots, pins, trimming) make no difference.
"""

from __future__ import annotations

import bisect
import hashlib
import itertools
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

from replikv.errors import InternalError, UpgradeRequiredError
from replikv.machine.base import StateMachine
from replikv.machine.chunks import split_chunks
from replikv.machine.cluster_settings import (
    KNOWN_VERSION,
    ClusterOperation,
    ReplicatedSettings,
    Versions,
    decode_set_limits,
    decode_upgrade,
)
from replikv.machine.digests import DIGEST_BYTES, INTERVAL, NO_DIGEST, DigestHistory, StateDigest
from replikv.machine.envelope import HEADER, HEADER_BYTES, VERSION, CommandKind, ResultStatus
from replikv.machine.history import KeyspaceRestorer
from replikv.machine.keyspace import Keyspace
from replikv.machine.keyvalue import KeyValueMachine
from replikv.machine.leases import LeasesRestorer
from replikv.machine.sessions import Sessions, SessionsRestorer
from replikv.machine.value_cache import clear_if_full

__all__ = ["NUMBERS_LEFT_OUT", "Replica", "Restorer"]

NUMBERS_LEFT_OUT: Final = 1_000_000_000
"""By how much revisions and positions jump ahead. This must be more than the lost majority may have used after the
survivor's last entry: it is enough for a week at 1,600 a second, or 14 hours at 20,000. etcd advises the same number
for ``etcdutl snapshot restore --bump-revision``. It costs nothing: 2**64 has room for 18 billion recoveries."""

_OK: Final = bytes([ResultStatus.OK])
_FAILED: Final = bytes([ResultStatus.FAILED])
_UNKNOWN_COMMAND: Final = bytes([ResultStatus.UNKNOWN_COMMAND])
_NUMBER: Final = struct.Struct(">Q")
_REGISTERED: Final = struct.Struct(">BQ")
_unpack_header: Final = HEADER.unpack_from
_MAP: Final = int(CommandKind.MAP)  # an IntEnum member costs an attribute look-up per command
_CUSTOM: Final = int(CommandKind.CUSTOM)
_REGISTER: Final = int(CommandKind.REGISTER)
_SEAL: Final = int(CommandKind.SEAL)
_CLUSTER: Final = int(CommandKind.CLUSTER)
_NODE_ID_BYTES_MAX: Final = 1024
_APPLIED_BYTES: Final = 64 * 1024
"""Bytes of commands and of their changes that are applied in one step: 100 of the smallest, in about a millisecond."""
_TRIMS_PER_CACHE_CHECK: Final = 256
"""Calls of :meth:`Replica.trim`, which come with each tick, between two renewals of the kept values."""
_FREE_STEPS: Final = 4
"""Parts of a replaced keyspace that are freed at a time. With a million keys that takes about 2 ms."""

# The first byte of a chunk is its section.
_HEADER_SECTION: Final = 1
_SESSIONS_SECTION: Final = 2
_MAP_SECTION: Final = 3
_CUSTOM_SECTION: Final = 4
_END_SECTION: Final = 5
_SETTINGS_SECTION: Final = 6
_LEASES_SECTION: Final = 7
_ORDER: Final = {
    section: rank
    for rank, section in enumerate(
        (
            _HEADER_SECTION,
            _SETTINGS_SECTION,
            _SESSIONS_SECTION,
            _LEASES_SECTION,
            _MAP_SECTION,
            _CUSTOM_SECTION,
            _END_SECTION,
        )
    )
}
"""Section -> its place in the order of a snapshot."""
_SNAPSHOT_HEADER: Final = struct.Struct(">BBQB")
"""Section, version, position, 1 if there is a custom machine."""
_DIGEST_INPUT: Final = struct.Struct(">QIQQQQIQ")
"""The input of a digest: position, chain, revision, floor, bytes of the state, next number of a lease, numbers of
leases and of sessions; then the sum over the records, in decimal."""
_END: Final = struct.Struct(">BQ")
"""Section, number of chunks before this one."""
_FIRST_FORMAT: Final = 1
"""Without governance and leases. Written until the first UPGRADE is applied, so that every member can read it."""
_FORMAT: Final = 2


class Replica:
    """The replicated state of one peer. All methods are called from one task. Other tasks read ``keyspace``."""

    def __init__(self, custom: StateMachine | None = None) -> None:
        self.position = 0
        """How many commands of the log were applied, plus the numbers that :meth:`advance` has skipped. Every snapshot
        has the position of its state."""
        self.sessions = Sessions()
        self.cluster_settings = ReplicatedSettings()
        self.map = KeyValueMachine(self.cluster_settings)
        self.custom = custom
        self.has_custom_state = False
        """Whether the state of the application's StateMachine is part of the replicated state. It is when the commands
        of the StateMachine take effect. Before that, a replica with the StateMachine equals one without it, also in its
        snapshots."""
        self._replaced: list[Keyspace] = []
        """Keyspaces for :meth:`trim` to free: replaced ones, and incomplete ones of failed restores."""
        self.supported_versions = Versions(KNOWN_VERSION, custom.version if custom is not None else 0)
        """The versions that this program can apply."""
        self.digests: Final = DigestHistory()
        """Digests of this replica, which are compared with those of other replicas."""
        self._execute_map = self.map.execute
        self._trims = 0

    @property
    def keyspace(self) -> Keyspace:
        """The data of the map. A restore replaces this object: do not keep it across an ``await``."""
        return self.map.keyspace

    # -- commands ------------------------------------------------------------------------------------------------------

    def apply(self, command: bytes) -> bytes:
        """Apply one command, as :meth:`apply_many`."""
        return self.apply_many((command,))[0]

    def apply_many(self, commands: Sequence[bytes]) -> list[bytes]:
        """Apply encoded envelopes in order and return their results, whose first byte is a Status.

        Every command has a result, also one that cannot be read, or on which the StateMachine raises. MemoryError
        passes, since other replicas would not get it.

        Raises:
            UpgradeRequiredError: the next command is of a later version than this replica knows. It was not applied,
                and nothing may be applied after it.
        """
        results: list[bytes] = []
        while (start := len(results)) < len(commands):
            results += self.apply_some(commands[start:])
        return results

    def apply_some(self, commands: Sequence[bytes]) -> list[bytes]:
        """Apply the first commands, at least one, for about a millisecond. Returns the results of those.

        A command may change a thousand keys, and 64 such commands take half a second.
        """
        if not commands:
            return []
        apply = self._apply
        keyspace = self.map.keyspace
        size = sum(map(len, commands))
        if size > _APPLIED_BYTES:
            sizes = list(itertools.accumulate(map(len, commands)))
            commands = commands[: max(1, bisect.bisect_right(sizes, _APPLIED_BYTES))]
            size = sizes[len(commands) - 1]
        changed_bytes_max = keyspace.changed_bytes + _APPLIED_BYTES - size
        results: list[bytes] = []
        enough = False
        while not enough and (start := len(results)) < len(commands):
            # The checksum of joined results is that of the single ones, so the chain is updated for many results at
            # once. It begins after the first UPGRADE.
            upgraded = self.cluster_settings.versions.commands > 0
            room = INTERVAL - self.position % INTERVAL if upgraded else 1
            for command in commands[start : start + room]:
                results.append(apply(command))
                if keyspace.changed_bytes > changed_bytes_max:
                    enough = True
                    break
            if upgraded:
                self.cluster_settings.checksum = zlib.crc32(b"".join(results[start:]), self.cluster_settings.checksum)
                if not self.position % INTERVAL:
                    self._record_digest()
        return results

    def _apply(self, command: bytes) -> bytes:
        self.position = position = self.position + 1
        if len(command) < HEADER_BYTES:
            return _FAILED + b"the command is shorter than its header"
        version, kind, _, session_id, sequence, below = _unpack_header(command)
        if version != VERSION:
            return _FAILED + b"the command is of another version of replikv: upgrade this cluster"
        execute: Callable[[bytes, int], bytes]
        if kind == _MAP:
            execute = self._execute_map
        elif kind == _CUSTOM:
            if self.custom is None:
                raise self._stop_at(Versions(0, 1))
            execute = self._execute_custom
        elif kind == _REGISTER:
            return self._register(position, session_id, sequence, command[HEADER_BYTES:])
        elif kind == _SEAL:
            return self._seal(position, session_id, below, command[HEADER_BYTES:])
        elif kind == _CLUSTER:
            execute = self._execute_cluster
        else:
            execute = _unknown_command
        if not session_id:
            return execute(command, HEADER_BYTES)
        return self.sessions.answer(position, session_id, sequence, below, execute, command, HEADER_BYTES)

    def _record_digest(self) -> None:
        keyspace, leases = self.keyspace, self.map.leases
        counters = _DIGEST_INPUT.pack(
            self.position,
            self.cluster_settings.checksum,
            keyspace.revision,
            keyspace.floor,
            keyspace.state_bytes,
            leases.next_id,
            len(leases),
            len(self.sessions.table),
        )
        state = hashlib.blake2b(counters + b"%d" % keyspace.digest_sum, digest_size=DIGEST_BYTES).digest()
        digest = self._custom_digest()
        machine = hashlib.blake2b(digest, digest_size=DIGEST_BYTES).digest() if digest else NO_DIGEST
        self.digests.add(self.position, StateDigest(state, machine))

    def _custom_digest(self) -> bytes:
        if self.custom is None or not self.has_custom_state:
            return b""
        custom: Any = self.custom  # may return anything, which is the same on every replica
        try:
            digest = custom.digest()
        except MemoryError:
            raise
        except Exception as exc:  # it raises the same on every replica
            return f"raised {type(exc).__qualname__}".encode()
        return digest if type(digest) is bytes else f"returned {type(digest).__qualname__}".encode()

    def advance(self, numbers: int) -> None:
        """Skip so many positions, revisions and ids of leases. Not a command: for a replica that begins a new log.

        The end of the former log may be lost. Positions are ids of sessions, watches resume from revisions, and both
        may be fencing tokens. So a number that the former log has given out must not be given out again. The same holds
        for leases, whose holders may still run.
        """
        self.position += numbers
        self.map.leases.next_id += numbers
        self.keyspace.advance(numbers)
        self.digests.clear()

    def _execute_cluster(self, command: bytes, offset: int) -> bytes:
        try:
            operation = command[offset]
            if operation == ClusterOperation.UPGRADE:
                self._upgrade(decode_upgrade(command, offset))
            elif operation == ClusterOperation.SET_LIMITS and self.cluster_settings.versions.commands >= 1:
                self.cluster_settings.limits = decode_set_limits(command, offset)
                self.sessions.limit(self.cluster_settings.limits.sessions)
            else:
                return _UNKNOWN_COMMAND
        except (IndexError, struct.error, InternalError):
            return _FAILED + b"a command for the whole replica that no version of replikv writes"
        return _OK

    def _upgrade(self, wanted: Versions) -> None:
        if not self.supported_versions.covers(wanted):
            raise self._stop_at(wanted)
        current = self.cluster_settings.versions
        self.cluster_settings.versions = current.raised(wanted)
        if self.custom is not None and self.cluster_settings.versions.machine > current.machine:
            self.custom.activate(self.cluster_settings.versions.machine)
            self.has_custom_state = True

    def _stop_at(self, wanted: Versions) -> UpgradeRequiredError:
        """The error for a command that this replica must not apply."""
        self.position -= 1  # the command counts as not applied
        return self.upgrade_required("the cluster uses", wanted)

    def upgrade_required(self, subject: str, wanted: Versions) -> UpgradeRequiredError:
        """The error where these versions are needed, and this replica does not know all of them."""
        supported = self.supported_versions
        undamaged = "its data on disk is undamaged"
        if wanted.commands > supported.commands:
            return UpgradeRequiredError(
                f"{subject} commands of version {wanted.commands} of replikv, and this peer knows {supported.commands}:"
                f" start this peer with the program that the others run; {undamaged}"
            )
        if supported.machine:
            return UpgradeRequiredError(
                f"{subject} version {wanted.machine} of its StateMachine, and this peer has {supported.machine}:"
                f" start this peer with the program that the others run; {undamaged}"
            )
        return UpgradeRequiredError(
            f"{subject} version {wanted.machine} of its StateMachine, and this peer has none:"
            f" start this peer with the machine= of the others; {undamaged}"
        )

    def _execute_custom(self, command: bytes, offset: int) -> bytes:
        custom: Any = self.custom  # may return anything, which is the same on every replica
        # Released peers may propose such a command before every member has the StateMachine. Then the state of the
        # StateMachine is part of the replicated state from the first such command on.
        self.has_custom_state = True
        try:
            result = custom.apply(self.position, command[offset:])
        except MemoryError:
            raise
        except Exception as exc:  # it raises the same on every replica
            return _FAILED + f"the state machine raised {type(exc).__qualname__}".encode()
        if type(result) is not bytes:
            return _FAILED + f"the state machine returned {type(result).__qualname__}, not bytes".encode()
        return _OK + result

    def _register(self, position: int, session_id: int, nonce: int, node_id: bytes) -> bytes:
        if session_id or len(node_id) > _NODE_ID_BYTES_MAX:
            return _FAILED + b"a registration belongs to no session, and its node id is at most 1024 bytes"
        return _REGISTERED.pack(ResultStatus.OK, self.sessions.register(position, nonce, node_id))

    def _seal(self, position: int, session_id: int, below: int, payload: bytes) -> bytes:
        if len(payload) != _NUMBER.size:
            return _FAILED + b"a seal names one sequence of eight bytes"
        return self.sessions.seal(position, session_id, _NUMBER.unpack(payload)[0], below)

    # -- snapshots -----------------------------------------------------------------------------------------------------

    def snapshot(self, *, empty_chunks: bool = False) -> Iterator[bytes]:
        """Position and all state as of this call, in chunks. Each takes a millisecond at most.

        Commands that are applied meanwhile do not change the chunks. Their boundaries are part of the snapshot. The
        iterator may be dropped before its end. With ``empty_chunks`` it yields an empty chunk where it found nothing
        for a millisecond, so that a time-sliced caller regains control. These are no part of the snapshot.
        """
        upgraded = self.cluster_settings.versions != Versions(0, 0)
        header = _SNAPSHOT_HEADER.pack(
            _HEADER_SECTION, _FORMAT if upgraded else _FIRST_FORMAT, self.position, self.has_custom_state
        )
        sections = [(_SESSIONS_SECTION, self.sessions.snapshot()), (_MAP_SECTION, self.map.snapshot())]
        if upgraded:
            sections.insert(0, (_SETTINGS_SECTION, iter([self.cluster_settings.encode()])))
            sections.insert(2, (_LEASES_SECTION, self.map.leases.snapshot()))
        if self.custom is not None and self.has_custom_state:
            sections.append((_CUSTOM_SECTION, split_chunks(self.custom.snapshot())))
        chunks = _chunks(header, sections)
        return chunks if empty_chunks else filter(None, chunks)

    def restorer(self) -> Restorer:
        """Reads a snapshot chunk by chunk. ``finish`` replaces the state of this replica."""
        return Restorer(self)

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace all state by that of a :meth:`snapshot`. When this raises, the replica is as it was."""
        restorer = self.restorer()
        for chunk in chunks:
            restorer.feed(chunk)
        restorer.finish()

    def discard(self, keyspace: Keyspace) -> None:
        """Have :meth:`trim` free a keyspace in steps: freeing a million keys at once would pause the event loop."""
        self._replaced.append(keyspace)

    def trim(self, changes_max: int) -> bool:
        """Free memory that is no longer used: about so many changes, or some thousand keys.

        Call it regularly. It does not change the state. Returns whether there is more to free.
        """
        more = self.keyspace.trim(changes_max)
        self._trims += 1
        if not self._trims % _TRIMS_PER_CACHE_CHECK:
            clear_if_full(self.keyspace.value_cache)
        for keyspace in list(self._replaced):
            for _ in range(_FREE_STEPS):
                if not keyspace.free(changes_max):
                    self._replaced.remove(keyspace)
                    break
        return more or bool(self._replaced)

    def digest(self) -> bytes:
        """SHA-256 of the snapshot: equal on any two replicas at the same position. Takes as long as a snapshot."""
        digest = hashlib.sha256()
        for chunk in self.snapshot():
            digest.update(_NUMBER.pack(len(chunk)))
            digest.update(chunk)
        return digest.digest()


def _unknown_command(_command: bytes, _offset: int) -> bytes:
    return _UNKNOWN_COMMAND


def _chunks(header: bytes, sections: list[tuple[int, Iterator[bytes]]]) -> Iterator[bytes]:
    yield header
    count = 1
    for section, chunks in sections:
        prefix = bytes([section])
        for chunk in chunks:
            if not chunk:
                yield chunk
                continue
            yield prefix + chunk
            count += 1
    yield _END.pack(_END_SECTION, count)


class Restorer:
    """Builds the state of a snapshot beside that of the replica, one chunk at a time, each in under a millisecond.

    ``finish`` replaces the state of the replica. Nothing has changed before. ``abandon`` frees the incomplete state in
    steps. The chunks of the StateMachine are kept until ``finish``, which calls ``StateMachine.restore``.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._section = 0
        """The section of the last chunk, 0 before the first."""
        self._chunks = 0
        self._position = 0
        self._has_custom = False
        self._cluster_settings = ReplicatedSettings()
        self._sessions = SessionsRestorer()
        self._leases = LeasesRestorer()
        self._map: KeyspaceRestorer = replica.map.restorer()
        self._custom: list[bytes] = []

    def feed(self, chunk: bytes) -> None:
        """Read one chunk.

        Raises:
            UpgradeRequiredError: the snapshot has state of commands that this replica does not know, or of a
                StateMachine that it does not have.
            InternalError: this is no chunk of a snapshot of this version, or not the next one.
        """
        section = chunk[0] if chunk else 0
        rank = _ORDER.get(section, -1)
        if rank < _ORDER.get(self._section, 0) or (self._section == 0) != (section == _HEADER_SECTION):
            raise InternalError(f"a chunk of section {section} behind one of section {self._section} in a snapshot")
        if section == _SESSIONS_SECTION:
            self._sessions.feed(chunk[1:])
        elif section == _MAP_SECTION:
            self._map.feed(chunk[1:])
        elif section == _CUSTOM_SECTION and self._has_custom:
            self._custom.append(chunk[1:])
        elif section == _LEASES_SECTION:
            self._leases.feed(chunk[1:])
        elif section == _SETTINGS_SECTION:
            self._cluster_settings = ReplicatedSettings.decode(chunk[1:])
            self._check_supported()
        elif section == _HEADER_SECTION:
            self._read_header(chunk)
        elif section != _END_SECTION or self._section == _END_SECTION or chunk != _END.pack(section, self._chunks):
            raise InternalError(f"an unexpected chunk of section {section} in a snapshot, after {self._chunks} chunks")
        self._section = section
        self._chunks += 1

    @property
    def complete(self) -> bool:
        """Whether the last chunk has been read."""
        return self._section == _END_SECTION

    def finish(self) -> None:
        """Replace the state of the replica. When this raises, as ``StateMachine.restore`` may, nothing has changed."""
        if not self.complete:
            raise InternalError(f"the snapshot ends after {self._chunks} chunks, in section {self._section}")
        replica = self._replica
        sessions, leases, keyspace = self._sessions.finish(), self._leases.finish(), self._map.finish()
        if unknown := keyspace.attachments.leases() - leases.table.keys():
            raise InternalError(
                f"the snapshot has keys attached to leases that it does not have: {sorted(unknown)[:8]}"
            )
        if self._has_custom and replica.custom is not None:
            self._restore_custom(replica.custom)
        replica.digests.clear()
        replica.discard(replica.keyspace)
        replica.map.replace_keyspace(keyspace)
        replica.sessions, replica.position = sessions, self._position
        replica.map.leases = leases
        replica.has_custom_state = self._has_custom
        replica.cluster_settings = replica.map.cluster_settings = self._cluster_settings

    def abandon(self) -> None:
        """Have the replica free the incomplete state. Does nothing after ``finish``."""
        keyspace = self._map.abandon()
        if keyspace is not None:
            self._replica.discard(keyspace)

    def _restore_custom(self, custom: StateMachine) -> None:
        custom.activate(max(1, self._cluster_settings.versions.machine))
        try:
            custom.restore(iter(self._custom))
        except BaseException:
            custom.activate(max(1, self._replica.cluster_settings.versions.machine))
            raise

    def _check_supported(self) -> None:
        if not self._replica.supported_versions.covers(self._cluster_settings.versions):
            raise self._replica.upgrade_required(
                "the snapshot is of a cluster that uses", self._cluster_settings.versions
            )

    def _read_header(self, chunk: bytes) -> None:
        if len(chunk) != _SNAPSHOT_HEADER.size or not _FIRST_FORMAT <= chunk[1] <= _FORMAT:
            raise InternalError("a snapshot of a format that this replikv does not read: upgrade it")
        _, _, self._position, has_custom = _SNAPSHOT_HEADER.unpack(chunk)
        self._has_custom = bool(has_custom)
        if self._has_custom and self._replica.custom is None:
            raise self._replica.upgrade_required("the snapshot has the state of", Versions(0, 1))
