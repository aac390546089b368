"""Exactly-once semantics: the sessions of clients, and the results of their commands (thesis, section 6.3).

Rules, for a command of session s with sequence q that carries the mark b ("acknowledged below"):

1. s is not in the table: UNKNOWN_SESSION, never executed. It may have been executed before s was evicted.
2. The mark of s rises to b, never falls; results below it are forgotten.
3. If q is below the mark, the result is STALE. If q has a kept result, that is returned, and nothing is executed. If q
   is a window or more above the mark, the result is BEYOND_WINDOW; also if q is above the mark, and the kept results of
   s are too large. The client then has to acknowledge some results first. The command at the mark is always executed:
   the client cannot raise the mark without its result.
4. In all other cases the command is executed, and its result is kept. Commands may come in any order.

The id of a session is *the position of the command that registered it*. Clients do not choose ids. So a late duplicate
of a registration opens another session, which is never used. It does not restore a session that was evicted, whose
forgotten commands could then be executed a second time.

The size of the table is limited: a registration beyond ``sessions_max`` evicts the session whose last command has the
lowest position, and so does a lower ``sessions_max``. Positions are those of the log, so all replicas evict the same
sessions.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from replikv.errors import InternalError
from replikv.machine.chunks import pack_chunks
from replikv.machine.envelope import ResultStatus

__all__ = ["RESULT_BYTES_MAX", "SESSIONS_MAX", "WINDOW", "Session", "Sessions", "SessionsRestorer"]

SESSIONS_MAX: Final = 1024
"""Sessions in the table. Each start of a peer takes one: 50 peers may restart twenty times each."""

WINDOW: Final = 4096
"""Sequences above the mark that may be executed; ``settings.proposals_max`` defaults to as many in flight."""

RESULT_BYTES_MAX: Final = 8 * 1024 * 1024
"""Bytes of results that are kept for a session. Above that, the client must acknowledge some first. Results may have
values, as those of ``pop``."""

_HEADER: Final = struct.Struct(">BIIQ")
"""Version, sessions_max, window, result_bytes_max: the first chunk."""
_VERSION: Final = 1
_SESSION: Final = struct.Struct(">BQQQQI")
"""An item: 0, session, mark, position of its last command, nonce, bytes of the node id; node id."""
_RESULT: Final = struct.Struct(">BQI")
"""An item: 1, sequence, bytes of the result; result. Of the session before it."""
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
        """The node that registered the session, and the number by which that node finds it."""
        self.last_used = last_used
        """The position of its last command: grows, and differs from that of every other session."""
        self.low_watermark = 0
        """The client has the results of all sequences below."""
        self.results: dict[int, bytes] = {}
        """sequence -> result, for sequences in [mark, mark + window)."""
        self.result_bytes = 0
        """sum(map(len, results.values()))"""

    def acknowledge(self, below: int) -> None:
        """Raise the mark. O(1) per sequence, amortised."""
        results = self.results
        if below - self.low_watermark <= len(results):
            freed_bytes = 0
            for sequence in range(self.low_watermark, below):
                freed_bytes += len(results.pop(sequence, b""))
            self.result_bytes -= freed_bytes
        else:
            for sequence in [sequence for sequence in results if sequence < below]:
                self.result_bytes -= len(results.pop(sequence))
        self.low_watermark = below

    def keep(self, sequence: int, result: bytes) -> None:
        """Remember a result."""
        self.results[sequence] = result
        self.result_bytes += len(result)

    def copy(self) -> Session:
        """An independent copy: a few microseconds, for a snapshot."""
        other = Session(self.nonce, self.node_id, self.last_used)
        other.low_watermark, other.result_bytes, other.results = (
            self.low_watermark,
            self.result_bytes,
            self.results.copy(),
        )
        return other


class Sessions:
    """The table of sessions. Its limits are replicated state: the snapshot has them."""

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
        """session id -> session, by ascending id."""

    def register(self, position: int, nonce: int, node_id: bytes) -> int:
        """Open the session whose id is ``position``, and evict the least recently used one if the table is full."""
        self._evict(self.sessions_max - 1)
        self.table[position] = Session(nonce, node_id, position)
        return position

    def limit(self, sessions_max: int) -> None:
        """Set another ``sessions_max``. Evicts the least recently used sessions, if there are too many.

        A client whose session was evicted opens another one with its next command. The rejected command was not
        executed.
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
        """The result of a command: the kept one, or that of ``execute(command, offset)``, which is called once.

        ``execute`` never raises.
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
        # Not for the command at the mark: without its result the client could not raise the mark and make room.
        if session.result_bytes > self.result_bytes_max and sequence > session.low_watermark:
            return _BEYOND_WINDOW
        result = execute(command, offset)
        results[sequence] = result
        session.result_bytes += len(result)
        return result

    def seal(self, position: int, session_id: int, target: int, acknowledged_below: int) -> bytes:
        """Settle the outcome of ``target``: its kept result, or SEALED, which is kept so that it is never executed.

        A seal is harmless when repeated, so it takes no sequence of its own. Any peer that has the token may propose
        it.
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
        """The kept result of a command, None if there is none (never executed, acknowledged, or evicted)."""
        session = self.table.get(session_id)
        return None if session is None else session.results.get(sequence)

    def find(self, nonce: int, node_id: str) -> int | None:
        """The newest session that was registered with this nonce by this node, None if there is none. O(sessions)."""
        wanted = (nonce, node_id.encode())
        return next((id_ for id_, one in reversed(self.table.items()) if (one.nonce, one.node_id) == wanted), None)

    def snapshot(self) -> Iterator[bytes]:
        """The table as of this call, in chunks. The call copies at most ``sessions_max`` windows of references."""
        copies = [(session_id, session.copy()) for session_id, session in self.table.items()]
        header = _HEADER.pack(_VERSION, self.sessions_max, self.window, self.result_bytes_max)
        return _chunks(header, copies)


def _chunks(header: bytes, sessions: Iterable[tuple[int, Session]]) -> Iterator[bytes]:
    yield header
    yield from pack_chunks(_items(sessions))


def _items(sessions: Iterable[tuple[int, Session]]) -> Iterator[bytes]:
    for session_id, one in sessions:
        header = _SESSION.pack(_SESSION_ITEM, session_id, one.low_watermark, one.last_used, one.nonce, len(one.node_id))
        yield header + one.node_id
        for sequence in sorted(one.results):  # the order of execution would differ after a restore
            result = one.results[sequence]
            yield _RESULT.pack(_RESULT_ITEM, sequence, len(result)) + result


class SessionsRestorer:
    """Builds a table from the chunks of :meth:`Sessions.snapshot`, one at a time."""

    def __init__(self) -> None:
        self._sessions: Sessions | None = None
        """None before the first chunk."""
        self._last: Session | None = None

    def feed(self, chunk: bytes) -> None:
        """Read one chunk. Raises InternalError for bytes that this version does not write."""
        try:
            if self._sessions is None:
                version, sessions_max, window, result_bytes_max = _HEADER.unpack(chunk)
                if version != _VERSION:
                    raise InternalError(f"a session table of format {version} in the snapshot: upgrade this replikv")
                self._sessions = Sessions(sessions_max=sessions_max, window=window, result_bytes_max=result_bytes_max)
            else:
                self._read(self._sessions, chunk)
        except (struct.error, IndexError) as exc:
            raise InternalError(f"a chunk of sessions that no version of replikv writes: {exc}") from exc

    def finish(self) -> Sessions:
        """The table. Raises InternalError when there was no chunk."""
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
                raise InternalError(f"an item of kind {chunk[position]} in the session table of a snapshot")
        if position != end:
            raise InternalError("an item of the session table is longer than its chunk")
