"""Client sessions and their cached command results, which provide exactly-once semantics (thesis, section 6.3).

The rules for a command with session s, sequence number q and low watermark b ("acknowledged below") are:

1. If s is not in the table, the result is UNKNOWN_SESSION and the command is not executed. An earlier attempt may have
   been executed before s was evicted.
2. The session's low watermark advances to b, and never moves back. Results below the watermark are discarded.
3. If q is below the watermark, the result is STALE. If q has a cached result, that result is returned and nothing is
   executed. The result is BEYOND_WINDOW if q is a full window or more above the watermark, or if q is above the
   watermark and the session's cached results are too large. The client must then acknowledge some results first. The
   command at the watermark is always executed, because the client cannot advance the watermark without its result.
4. Otherwise the command is executed and its result is cached. Commands may arrive in any order.

A session's id is *the position of the command that registered it*, rather than a value chosen by the client. A delayed
duplicate of a registration therefore opens a new session, which is never used. It cannot revive an evicted session,
which would allow that session's forgotten commands to be executed twice.

The table is bounded. Registering more than ``sessions_max`` sessions, or lowering ``sessions_max``, evicts the sessions
whose last command has the lowest position. Positions come from the log, so all replicas evict the same sessions.
"""

import struct
from collections.abc import Callable, Iterable, Iterator
from itertools import repeat
from typing import Final

from replikv.errors import InternalError
from replikv.machine.chunks import pack_chunks
from replikv.machine.envelope import ResultStatus

__all__ = ["RESULT_BYTES_MAX", "SESSIONS_MAX", "WINDOW", "Session", "Sessions", "SessionsRestorer"]

SESSIONS_MAX: Final = 1024
"""The maximum number of sessions.

A peer opens a session each time it starts, so this is enough for 50 peers to restart 20 times each.
"""

WINDOW: Final = 4096
"""The window size: how far a command's sequence number may be ahead of the oldest unacknowledged one.

This is also the default for ``settings.proposals_max``.
"""

RESULT_BYTES_MAX: Final = 8 * 1024 * 1024
"""The maximum size of a session's cached results. Beyond this, the client must acknowledge some results first. Results
can be large, because some of them (from ``pop``, for example) contain values."""

_HEADER: Final = struct.Struct(">BIIQ")
"""The layout of the first chunk: format version, sessions_max, window and result_bytes_max."""
_VERSION: Final = 1
_SESSION: Final = struct.Struct(">BQQQQI")
"""A session's layout: tag 0, session id, low watermark, last-used position, nonce, node id length and node id."""
_RESULT: Final = struct.Struct(">BQI")
"""The layout of a cached result in a snapshot: tag 1, sequence number and result length, followed by the result.

Each result belongs to the session that precedes it in the snapshot.
"""
_SESSION_ITEM: Final = 0
_RESULT_ITEM: Final = 1

_UNKNOWN_SESSION: Final = bytes([ResultStatus.UNKNOWN_SESSION])
_STALE: Final = bytes([ResultStatus.STALE])
_BEYOND_WINDOW: Final = bytes([ResultStatus.BEYOND_WINDOW])
_SEALED: Final = bytes([ResultStatus.SEALED])


class Session:
    """The state of one client."""

    __slots__ = ("last_used", "low_watermark", "node_id", "nonce", "result_bytes", "results")

    def __init__(self, nonce: int, node_id: bytes, last_used: int) -> None:
        self.nonce = nonce
        self.node_id = node_id
        """The node that registered the session. That node uses ``nonce`` to look the session up."""
        self.last_used = last_used
        """The position of the session's last command. It never decreases, and no two sessions have the same value."""
        self.low_watermark = 0
        """The sequence number below which the client has received all results."""
        self.results: dict[int, bytes] = {}
        """Maps each sequence number in [low_watermark, low_watermark + window) to its cached result, if any."""
        self.result_bytes = 0
        """The total size of the cached results."""

    def acknowledge(self, below: int) -> None:
        """Advance the low watermark, discarding the results below it. Amortized O(1) per sequence number."""
        results = self.results
        if below - self.low_watermark <= len(results):
            self.result_bytes -= sum(map(len, map(results.pop, range(self.low_watermark, below), repeat(b""))))
        else:
            for sequence in [sequence for sequence in results if sequence < below]:
                self.result_bytes -= len(results.pop(sequence))
        self.low_watermark = below

    def keep(self, sequence: int, result: bytes) -> None:
        """Cache a result."""
        self.results[sequence] = result
        self.result_bytes += len(result)

    def copy(self) -> Session:
        """Return an independent copy for use in a snapshot. This takes a few microseconds."""
        other = Session(self.nonce, self.node_id, self.last_used)
        other.low_watermark, other.result_bytes, other.results = (
            self.low_watermark,
            self.result_bytes,
            self.results.copy(),
        )
        return other


class Sessions:
    """The session table. Its limits are replicated state, and are included in snapshots."""

    def __init__(
        self,
        *,
        sessions_max: int = SESSIONS_MAX,
        window: int = WINDOW,
        result_bytes_max: int = RESULT_BYTES_MAX,
    ) -> None:
        self.sessions_max = sessions_max
        self.window = window
        self.result_bytes_max = result_bytes_max
        self.table: dict[int, Session] = {}
        """Maps each session id to its session, in ascending id order."""

    def register(self, position: int, nonce: int, node_id: bytes) -> int:
        """Open a session with ``position`` as its id. If the table is full, evict the least recently used session."""
        self._evict(self.sessions_max - 1)
        self.table[position] = Session(nonce, node_id, position)
        return position

    def limit(self, sessions_max: int) -> None:
        """Change ``sessions_max``, evicting the least recently used sessions if there are too many.

        If a client's session is evicted, its next command is rejected without being executed, and the client then opens
        a new session.
        """
        self.sessions_max = sessions_max
        self._evict(sessions_max)

    def _evict(self, size_max: int) -> None:
        excess = len(self.table) - size_max
        if excess == 1:
            del self.table[min(self.table, key=lambda session: self.table[session].last_used)]
        elif excess > 0:
            for session in sorted(self.table, key=lambda session: self.table[session].last_used)[:excess]:
                del self.table[session]

    def answer(
        self,
        position: int,
        session_id: int,
        sequence: int,
        acknowledged_below: int,
        execute: Callable[[bytes, int], bytes],
        command: bytes,
        offset: int,
    ) -> bytes:
        """Return the command's cached result, or call ``execute(command, offset)`` once and cache what it returns.

        ``execute`` must not raise.
        """
        session = self.table.get(session_id)
        if session is None:
            return _UNKNOWN_SESSION
        session.last_used = position
        if acknowledged_below > session.low_watermark:
            session.acknowledge(acknowledged_below)
        results = session.results
        if sequence in results:
            return results[sequence]
        if sequence < session.low_watermark:
            return _STALE
        if sequence >= session.low_watermark + self.window:
            return _BEYOND_WINDOW
        # Always execute the oldest unacknowledged command. The client needs its result before it can acknowledge later
        # results and free up space.
        if session.result_bytes > self.result_bytes_max and sequence > session.low_watermark:
            return _BEYOND_WINDOW
        result = execute(command, offset)
        results[sequence] = result
        session.result_bytes += len(result)
        return result

    def seal(self, position: int, session_id: int, target: int, acknowledged_below: int) -> bytes:
        """Return the result of the command with sequence number ``target``, or SEALED if it has not been executed.

        SEALED is cached as that command's result, which prevents the command from ever being executed.

        A seal is idempotent, so it does not consume a sequence number. Any peer that has the command's token may
        propose it.
        """
        session = self.table.get(session_id)
        if session is None:
            return _UNKNOWN_SESSION
        session.last_used = position
        if acknowledged_below > session.low_watermark:
            session.acknowledge(acknowledged_below)
        result = session.results.get(target)
        if result is None:
            if target < session.low_watermark:
                return _STALE
            if target >= session.low_watermark + self.window:
                return _BEYOND_WINDOW
            result = _SEALED
            session.keep(target, result)
        return result

    def result(self, session_id: int, sequence: int) -> bytes | None:
        """Return a command's cached result, or None if it was never executed, or was acknowledged or evicted."""
        session = self.table.get(session_id)
        return None if session is None else session.results.get(sequence)

    def find(self, nonce: int, node_id: str) -> int | None:
        """Return the id of the latest session that this node registered with this nonce, or None. O(sessions)."""
        wanted = (nonce, node_id.encode())
        return next((id_ for id_, one in reversed(self.table.items()) if (one.nonce, one.node_id) == wanted), None)

    def snapshot(self, *, empty: bool = False) -> Iterator[bytes]:
        """Serialize the table as of this call into chunks. Copies at most ``sessions_max * window`` references.

        With ``empty``, the result is the same as if every session had been evicted.
        """
        copies = [] if empty else [(session_id, session.copy()) for session_id, session in self.table.items()]
        header = _HEADER.pack(_VERSION, self.sessions_max, self.window, self.result_bytes_max)
        return _chunks(header, copies)


def _chunks(header: bytes, sessions: Iterable[tuple[int, Session]]) -> Iterator[bytes]:
    yield header
    yield from pack_chunks(_items(sessions))


def _items(sessions: Iterable[tuple[int, Session]]) -> Iterator[bytes]:
    for session_id, one in sessions:
        header = _SESSION.pack(_SESSION_ITEM, session_id, one.low_watermark, one.last_used, one.nonce, len(one.node_id))
        yield header + one.node_id
        for sequence in sorted(one.results):  # insertion order would differ after a restore
            result = one.results[sequence]
            yield _RESULT.pack(_RESULT_ITEM, sequence, len(result)) + result


class SessionsRestorer:
    """A builder that restores a session table from :meth:`Sessions.snapshot` output, one chunk at a time."""

    def __init__(self) -> None:
        self._sessions: Sessions | None = None
        """The table being built, or None before the first chunk."""
        self._last: Session | None = None

    def feed(self, chunk: bytes) -> None:
        """Read one chunk. Raises InternalError if it is malformed or in an unsupported format."""
        try:
            if self._sessions is None:
                version, sessions_max, window, result_bytes_max = _HEADER.unpack(chunk)
                if version != _VERSION:
                    raise InternalError(f"unsupported session table format {version} in the snapshot; upgrade replikv")
                self._sessions = Sessions(sessions_max=sessions_max, window=window, result_bytes_max=result_bytes_max)
            else:
                self._read(self._sessions, chunk)
        except (struct.error, IndexError) as exc:
            raise InternalError(f"malformed session chunk in the snapshot: {exc}") from exc

    def finish(self) -> Sessions:
        """Return the finished table. Raises InternalError if there were no chunks."""
        if self._sessions is None:
            raise InternalError("the snapshot has no session table")
        return self._sessions

    def _read(self, sessions: Sessions, chunk: bytes) -> None:
        position, end = 0, len(chunk)
        while position < end:
            if chunk[position] == _SESSION_ITEM:
                _, session_id, low_watermark, last_used, nonce, size = _SESSION.unpack_from(chunk, position)
                start = position + _SESSION.size
                position = start + size
                self._last = Session(nonce, chunk[start:position], last_used)
                self._last.low_watermark = low_watermark
                sessions.table[session_id] = self._last
            elif chunk[position] == _RESULT_ITEM and self._last is not None:
                _, sequence, size = _RESULT.unpack_from(chunk, position)
                start = position + _RESULT.size
                position = start + size
                self._last.keep(sequence, chunk[start:position])
            else:
                raise InternalError(f"unexpected item of kind {chunk[position]} in the snapshot's session table")
        if position != end:
            raise InternalError("an item in the session table is longer than its chunk")
