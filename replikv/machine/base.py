"""The interface of a replicated state machine."""

import abc
from collections.abc import Iterable, Iterator
from typing import ClassVar

__all__ = ["StateMachine"]


class StateMachine(abc.ABC):
    """State that every peer computes identically from the same sequence of commands (thesis, section 2.1).

    The state must be a function of the commands alone, with no dependence on clocks, randomness, settings or I/O. All
    methods are called from a single task, never concurrently, and must not block for more than about a millisecond.

    In a forked process, the attributes keep their values from the time of the fork until that process starts its own
    peer. A server's worker, as under ``gunicorn --preload``, does so automatically (see "Forking" in
    docs/host-process.md). Another child, such as a process in a pool, may not start a peer until it first uses the
    cluster, so it should read through ``cluster.query``.

    A fork waits up to a second for :meth:`apply` to return. Do not fork while holding a lock that :meth:`apply` needs,
    or the peer stalls for that second.
    """

    version: ClassVar[int] = 1
    """The highest command version that this code can apply. Increment it when you add commands (:meth:`activate`)."""

    def activate(self, version: int) -> None:  # noqa: B027  # most state machines have only one version
        """Enable commands up to ``version`` from this point in the log onwards. Does nothing by default.

        This is called between two commands, at the same log position on every replica, once every cluster member runs a
        state machine of at least this version. It is also called before :meth:`restore` with the version of the state
        being restored, which may be lower than the current version. If the restore fails, it is called again with the
        previous version.

        Version 1 is active until the first call. A state machine that rejects commands above the active version never
        applies a command that another replica does not support. ``cluster.machine_version`` reports the active version.

        A member that is down delays the upgrade until it is removed. A worker that has exited is removed automatically:
        immediately if its server was reloaded, and otherwise within 20 seconds. An initial member that missed the
        bootstrap is not waited for. If it later starts with an older class, it stops with UpgradeRequiredError before
        it applies an unknown command; restart it with the newer class.
        """

    def digest(self) -> bytes:
        """Return a short checksum of the state. By default it is empty, and the replicas' states are not compared.

        This is called between two commands, every 64 log positions, so it must run in constant time: maintain a
        checksum that :meth:`apply` updates and :meth:`restore` restores. Replicas whose digests differ at the same
        position have diverged, and the replica that disagrees with the majority stops. The digest algorithm is part of
        the version, so a new algorithm must take effect through :meth:`activate`, just like a new command.
        """
        return b""

    @abc.abstractmethod
    def apply(self, position: int, command: bytes) -> bytes | None:
        """Apply one command and return its result. None stands for an empty result.

        ``position`` increases by one for each command in the log. There are gaps, because the state machine receives
        only its own commands, and because a cluster recovery skips ahead. An exception also counts as a result, and is
        the same on every peer: the caller receives an error, and the next command is applied as usual. A command that
        raises must leave the state unchanged.

        The caller's EncodingError has the exception as its ``__cause__``, unless the caller's replica received the
        result in a snapshot instead of applying the command. If this method returns anything but bytes or None, the
        caller also gets an EncodingError, but the command has taken effect and must not be sent again.

        Each replica logs a copy of the exception, without local variables, at info level. It does so at most once a
        minute for the same exception class and traceback. The message is hidden if it could quote a secret that the
        process does not know yet, as during the replay at startup, just after a live setting has changed, or in a burst
        of hundreds of writes.

        Do not notify the application or read the map here. Commands are replayed at startup, skipped by a replica that
        loads a snapshot, and applied to a second copy of the state machine in one worker on each host.
        """

    @abc.abstractmethod
    def snapshot(self) -> Iterator[bytes]:
        """Return an iterator over the serialized state, in chunks.

        The state is captured when this method is called, not when the first chunk is read, so commands applied in the
        meantime must not affect the chunks. If the method itself uses ``yield``, all of its chunks are read at once, so
        it needs no copy of the state. Any other iterator is read gradually, which suits a large state.

        Equal states must produce identical bytes. Each chunk should be small (64 KiB is a good size) and take under a
        millisecond to produce. Chunk boundaries are not preserved; see :meth:`restore`. The iterator may be discarded
        before it is exhausted, and must then release its resources.

        If this method raises, the peer keeps its last good snapshot and retries (see docs/extending.md). Until you
        deploy a corrected class, workers are affected too:

        - A new worker loads the last good snapshot and replays the log, which takes more time and memory as the log
          grows. In a forked worker, the attributes can go back to an older state during the replay, so read through
          ``cluster.query``.
        - A worker that has to rejoin the cluster waits until a snapshot succeeds.
        - A worker that starts without a quorum, on a full disk or with an expired certificate waits instead of serving
          local reads. One that was already serving them for such a reason cannot catch up until it is restarted.
        """

    @abc.abstractmethod
    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the state with one that was produced by :meth:`snapshot`.

        Build the new state separately and swap it in at the end, because the state must be left unchanged if ``chunks``
        raises. The bytes arrive unmodified and in order, but split into different chunks of at most 64 KiB, so the
        serialization format must be self-delimiting.
        """
