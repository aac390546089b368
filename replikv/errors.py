"""replikv's exception hierarchy, grouped by cause.

::

    ReplikvError
    ├── caller errors
    │   ├── ConfigurationError (ValueError)        invalid or conflicting arguments, settings or data on disk
    │   │   ├── DuplicateKeyError                  a transaction writes the same key twice
    │   │   └── FutureRevisionError                the revision does not exist yet
    │   ├── EncodingError (TypeError, ValueError)  a key or value is not plain data, or has the wrong type
    │   │   ├── ValueTooLargeError                 the data exceeds a configured limit
    │   │   └── SchemaError                        a value does not match the class of a typed map
    │   ├── CompactedError (LookupError)           the revision is older than the retained history
    │   ├── LaggedError                            a watcher fell behind; it can resume with ``since=``
    │   ├── LeaseExistsError                       the requested lease id is already in use
    │   ├── LeaseExpiredError                      a context manager lost its lease or leadership
    │   ├── ClusterClosedError (RuntimeError)      the cluster is not open yet, or is already closed
    │   └── WrongThreadError (RuntimeError)        a call was made from outside the cluster's event loop
    ├── cluster state errors
    │   ├── UnavailableError (TimeoutError)        the request was definitely not applied
    │   ├── OutcomeUnknownError (TimeoutError)     the request may have been applied
    │   ├── NotLeaderError                         only the leader can perform the operation
    │   ├── QuotaExceededError                     the state would exceed a limit that all replicas enforce
    │   │   └── RangeTooLargeError                 a range has more keys than one transaction may touch
    │   ├── RemovedError                           this peer is no longer a member
    │   └── UpgradeRequiredError                   the cluster uses commands that this release does not support
    ├── environment errors
    │   ├── StorageError (OSError)                 the disk failed or is full
    │   │   ├── CorruptionError                    the data on disk differs from what was written
    │   │   └── DataDirInUseError                  another process is using the directory
    │   ├── AddressError (OSError)                 the listen address cannot be bound
    │   ├── WrongClusterError                      the remote peer is in another cluster, or this peer lost its disk
    │   └── AuthenticationError (OSError)          a secret or certificate is invalid or missing
    └── InternalError (AssertionError)             an invariant was violated, due to a bug or a cloned directory

WouldBlock and ClosedResourceError are trio's classes, which every API exports. They are not part of this hierarchy.
"""

__all__ = [
    "AddressError",
    "AuthenticationError",
    "ClusterClosedError",
    "CompactedError",
    "ConfigurationError",
    "CorruptionError",
    "DataDirInUseError",
    "DuplicateKeyError",
    "EncodingError",
    "FutureRevisionError",
    "InternalError",
    "LaggedError",
    "LeaseExistsError",
    "LeaseExpiredError",
    "NotLeaderError",
    "OutcomeUnknownError",
    "QuotaExceededError",
    "RangeTooLargeError",
    "RemovedError",
    "ReplikvError",
    "SchemaError",
    "StorageError",
    "UnavailableError",
    "UpgradeRequiredError",
    "ValueTooLargeError",
    "WrongClusterError",
    "WrongThreadError",
]


class ReplikvError(Exception):
    """The base class for the exceptions that replikv defines.

    It does not cover WouldBlock, ClosedResourceError, or built-in exceptions such as KeyError and TimeoutError.
    """

    _cli_message: str | None = None
    """An alternative message for the CLI to print, used when the regular message refers to the Python API."""


# -- caller errors -----------------------------------------------------------------------------------------------------


class ConfigurationError(ReplikvError, ValueError):
    """Arguments or settings are invalid, or conflict with each other or with the data on disk.

    For a conflict, the message names both values.
    """


class DuplicateKeyError(ConfigurationError):
    """A transaction puts the same key twice, or both puts and deletes it. Nothing was proposed.

    All changes in a transaction share one revision, so each key can be changed only once. ``key`` is the duplicate key.
    """

    def __init__(self, message: str, key: str) -> None:
        super().__init__(message, key)
        self.key = key

    def __str__(self) -> str:
        return str(self.args[0])


class FutureRevisionError(ConfigurationError):
    """The requested revision does not exist yet. ``revision`` is the newest revision.

    A local read checks against this process's replica, which may be behind. Call ``store.barrier()`` to bring the
    replica up to date. Calls that go through the cluster do this automatically.
    """

    def __init__(self, message: str, revision: int) -> None:
        super().__init__(message, revision)
        self.revision = revision

    def __str__(self) -> str:
        return str(self.args[0])


class EncodingError(ReplikvError, TypeError, ValueError):
    """A key or value cannot be stored, or does not have the type that the operation requires.

    Nothing was changed. An operation that is incompatible with the stored value, such as an ``increment`` of a string,
    is rejected by all replicas. All other encoding errors are raised before anything is proposed.
    """


class ValueTooLargeError(EncodingError):
    """The data exceeds a size or nesting depth limit. Nothing was proposed."""


class SchemaError(EncodingError):
    """A value being written, or a stored value being read, does not match the class of a typed map.

    ``key`` is the key, relative to the typed map. ``field`` is the path within the value, such as
    ``"address.lines[2]"``, or empty if the error concerns the whole value. ``value`` is the object being written, or
    the stored plain data.
    """

    def __init__(self, message: str, key: str, field: str, value: object) -> None:
        super().__init__(message, key, field, value)
        self.key = key
        self.field = field
        self.value = value

    def __str__(self) -> str:
        return str(self.args[0])


class CompactedError(ReplikvError, LookupError):
    """The requested revision is older than the retained history.

    ``revision`` is the oldest revision that can still be read, which is also the smallest valid ``since=``.
    """

    def __init__(self, message: str, revision: int) -> None:
        super().__init__(message, revision)
        self.revision = revision

    def __str__(self) -> str:
        return str(self.args[0])


class LaggedError(ReplikvError):
    """A watcher exceeded the ``buffer`` that it asked for, or fell behind the retained history.

    ``revision`` is the last revision that was delivered completely. Resume with ``watch(since=error.revision)``.
    If the history no longer has the changes, the error is also a CompactedError; start again from a snapshot instead.
    """

    def __init__(self, message: str, revision: int) -> None:
        super().__init__(message, revision)
        self.revision = revision

    def __str__(self) -> str:
        return str(self.args[0])


class LeaseExistsError(ReplikvError):
    """A lease with the requested id already exists. No lease was granted, and the existing lease is unchanged."""


class LeaseExpiredError(ReplikvError):
    """A context manager lost its lease or leadership. In async code, the ``async with`` block was cancelled."""


class ClusterClosedError(ReplikvError, RuntimeError):
    """The cluster is not open, because it has not started yet, has been closed, or was inherited by a forked child."""


class WrongThreadError(ReplikvError, RuntimeError):
    """The call was made from outside the event loop that runs the cluster, and had no effect.

    With the trio API, call ``trio.from_thread.run(store.put, key, value)`` from a worker thread. A thread that trio did
    not start must also pass ``trio_token=``, which you get from ``trio.lowlevel.current_trio_token()``.

    Most synchronous calls, including ``status()`` and local reads on recipes, work directly from any thread, even from
    a signal handler or ``__del__`` method. On trio, the exceptions include ``store.subscribe()``, ``balancer.pick()``
    and a watch's ``take_nowait()``, which need ``trio.from_thread.run_sync``.
    """


# -- cluster state errors ----------------------------------------------------------------------------------------------


class UnavailableError(ReplikvError, TimeoutError):
    """The cluster could not accept the request in time. It was definitely not applied, so it is safe to retry."""


class OutcomeUnknownError(ReplikvError, TimeoutError):
    """The request was proposed but timed out. It may have been applied, or may still be applied later.

    ``token`` is the ``(session, sequence)`` pair that identifies the command. Call ``cluster.outcome(token)`` to
    determine whether it was applied.
    """

    def __init__(self, message: str, token: tuple[int, int]) -> None:
        super().__init__(message, token)
        self.token = token

    def __str__(self) -> str:
        return str(self.args[0])


class NotLeaderError(ReplikvError):
    """Only the leader can perform this operation. ``leader`` is its node id, or None if there is no leader."""

    def __init__(self, message: str, leader: str | None) -> None:
        super().__init__(message, leader)
        self.leader = leader

    def __str__(self) -> str:
        return str(self.args[0])


class QuotaExceededError(ReplikvError):
    """The state would exceed a limit that all replicas enforce. Nothing was changed. Deletes still work."""


class RangeTooLargeError(QuotaExceededError):
    """A transaction's ranges contain more keys than it may read, compare or delete. Nothing was changed.

    Every replica applies a transaction in a single step, during which it can do nothing else, so
    ``settings.operations_per_command_max`` limits a transaction's size. Reads outside of transactions and
    ``delete_prefix`` can cover any number of keys.
    """


class RemovedError(ReplikvError):
    """This peer was removed from the cluster, or another host has replaced it under its node id.

    To add a removed peer again, restart it with ``members=`` or ``join=``.
    """


class UpgradeRequiredError(ReplikvError):
    """The cluster uses commands that this replikv release or the application's StateMachine does not support.

    The peer stops before applying such a command. Restart it with the version that the other members run.
    """


# -- environment errors ------------------------------------------------------------------------------------------------


class StorageError(ReplikvError, OSError):
    """The disk failed or is full. After a failed sync, the peer stops, because it cannot trust its cached data."""


class CorruptionError(StorageError):
    """The data on disk differs from what was written. This indicates damage, not an interrupted write.

    ``file`` and ``offset`` give the location of the damage.
    """

    def __init__(self, message: str, file: str, offset: int) -> None:
        super().__init__(message, file, offset)
        self.file = file
        self.offset = offset

    def __str__(self) -> str:
        return str(self.args[0])


class DataDirInUseError(StorageError):
    """The data directory is in use by another process, or by another cluster in this process."""


class AddressError(ReplikvError, OSError):
    """The listen address cannot be bound.

    ``errno`` gives the reason, such as that the port is in use or that the address does not belong to this host.
    """


class WrongClusterError(ReplikvError):
    """The remote peer belongs to another cluster, or has recorded a different incarnation for this node id.

    An incarnation identifies a peer's data directory, so a mismatch occurs after this peer has lost its disk.
    """


class AuthenticationError(ReplikvError, OSError):
    """One peer rejected the other because a secret or certificate is invalid or missing."""


# -- internal errors ---------------------------------------------------------------------------------------------------


class InternalError(ReplikvError, AssertionError):
    """An internal invariant was violated. The peer stops, because it can no longer trust its state.

    This may be a bug in replikv, so please report it. The message lists any other possible causes: a cloned data
    directory running alongside the original, a disk rollback, corrupted memory, or a StateMachine whose replicas
    diverge.
    """


def with_cli_message[E: ReplikvError](error: E, message: str | None) -> E:
    """Attach an alternative message for the CLI to print, such as one that says ``--force`` instead of ``force=True``.

    Returns the same error.
    """
    error._cli_message = message
    return error


def cli_message(error: BaseException) -> str:
    """Return the message that the CLI should print for this error."""
    return (error._cli_message if isinstance(error, ReplikvError) else None) or str(error)
