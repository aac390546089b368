"""All errors of replikv, sorted by where the cause is.

::

    ReplikvError
    ├── the caller's
    │   ├── ConfigurationError (ValueError)        arguments or settings that contradict each other, or the disk
    │   │   ├── DuplicateKeyError                  a transaction that writes a key twice
    │   │   └── FutureRevisionError                a revision that does not exist yet
    │   ├── EncodingError (TypeError, ValueError)  a key or value that is not plain data, or has the wrong type
    │   │   ├── ValueTooLargeError                 plain data, but over a limit of the settings
    │   │   └── SchemaError                        a value that does not fit the class of a typed map
    │   ├── CompactedError (LookupError)           a revision below the retained history
    │   ├── LaggedError                            a watcher that did not keep up; it can continue with ``since=``
    │   ├── LeaseExistsError                       the id that was chosen for a lease is that of another one
    │   ├── LeaseExpiredError                      the lease or the leadership of a block was lost
    │   ├── ClusterClosedError (RuntimeError)      the cluster is not open yet, or not open any more
    │   └── WrongThreadError (RuntimeError)        a call from outside the event loop that runs the cluster
    ├── the cluster's state
    │   ├── UnavailableError (TimeoutError)        surely not applied
    │   ├── OutcomeUnknownError (TimeoutError)     may have been applied
    │   ├── NotLeaderError                         only the leader can do this
    │   ├── QuotaExceededError                     the state would exceed a limit that all replicas enforce
    │   │   └── RangeTooLargeError                 a range with more keys than one transaction may take
    │   ├── RemovedError                           this peer is no longer a member
    │   └── UpgradeRequiredError                   the cluster uses commands that this replikv does not know
    ├── the environment's
    │   ├── StorageError (OSError)                 the disk has failed or is full
    │   │   ├── CorruptionError                    bytes on the disk are not the bytes that were written
    │   │   └── DataDirInUseError                  another process uses the directory
    │   ├── AddressError (OSError)                 the address to listen on cannot be bound
    │   ├── WrongClusterError                      the other peer is of another cluster, or this one has lost its disk
    │   └── AuthenticationError (OSError)          a secret or certificate is wrong or missing
    └── InternalError (AssertionError)             an invariant of replikv does not hold: a bug, or a copied disk
"""

from __future__ import annotations

from typing import TypeVar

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
    """The base class of all errors that replikv raises on purpose."""

    _cli_message: str | None = None
    """What the CLI prints instead of the message, if the message gives advice in terms of the Python API."""


# -- the caller's ------------------------------------------------------------------------------------------------------


class ConfigurationError(ReplikvError, ValueError):
    """Arguments or settings that are invalid, or contradict each other or the data on disk. The message names both."""


class DuplicateKeyError(ConfigurationError):
    """A transaction that puts a key twice, or puts and deletes it. Nothing was proposed.

    All changes of a transaction have one revision, so a key can have only one of them. ``key`` is that key.
    """

    def __init__(self, message: str, key: str) -> None:
        super().__init__(message, key)
        self.key = key

    def __str__(self) -> str:
        return str(self.args[0])


class FutureRevisionError(ConfigurationError):
    """The revision asked for does not exist yet. ``revision`` is the newest one.

    A local read compares with the revision of this process's replica, which may be behind: ``await store.barrier()``
    brings it up to date. An awaited call does so itself.
    """

    def __init__(self, message: str, revision: int) -> None:
        super().__init__(message, revision)
        self.revision = revision

    def __str__(self) -> str:
        return str(self.args[0])


class EncodingError(ReplikvError, TypeError, ValueError):
    """A key or a value that cannot be stored, or does not have the type that the operation needs.

    Nothing was changed. All replicas refuse an operation that does not fit the stored value, such as an ``increment``
    of a string; other errors are raised before anything is proposed.
    """


class ValueTooLargeError(EncodingError):
    """Plain data that is larger or deeper than a limit allows. Nothing was proposed."""


class SchemaError(EncodingError):
    """A value that does not fit the class of a typed map: either the value to put, or the stored one.

    ``key`` is the key, relative to the typed map. ``field`` is the place in the value, such as ``"address.lines[2]"``,
    and is empty for the value as a whole. ``value`` is the object to put, or the stored plain data.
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

    ``revision`` is the history floor: the oldest revision that can still be read, and the smallest ``since=``.
    """

    def __init__(self, message: str, revision: int) -> None:
        super().__init__(message, revision)
        self.revision = revision

    def __str__(self) -> str:
        return str(self.args[0])


class LaggedError(ReplikvError):
    """A watcher fell further behind than its buffer holds.

    ``revision`` is the last revision that was delivered completely: continue with ``watch(since=error.revision)``.
    """

    def __init__(self, message: str, revision: int) -> None:
        super().__init__(message, revision)
        self.revision = revision

    def __str__(self) -> str:
        return str(self.args[0])


class LeaseExistsError(ReplikvError):
    """A lease with the chosen id exists already. Nothing was granted, and that lease is unchanged."""


class LeaseExpiredError(ReplikvError):
    """The lease or the leadership of a block was lost, and the block's body was cancelled."""


class ClusterClosedError(ReplikvError, RuntimeError):
    """The cluster is not open: its block has not begun or has ended, or this process is a forked child."""


class WrongThreadError(ReplikvError, RuntimeError):
    """The caller does not run in the event loop that runs the cluster. Nothing was done.

    From a worker thread, call ``trio.from_thread.run(store.put, key, value)``.
    """


# -- the cluster's state -----------------------------------------------------------------------------------------------


class UnavailableError(ReplikvError, TimeoutError):
    """The cluster could not accept the request in time. It was surely not applied, and may be sent again."""


class OutcomeUnknownError(ReplikvError, TimeoutError):
    """The request was proposed, but no answer came in time: it may have been applied, or may be applied later.

    ``token`` identifies the command: ``(session, sequence)``. ``cluster.outcome(token)`` settles whether it was
    applied.
    """

    def __init__(self, message: str, token: tuple[int, int]) -> None:
        super().__init__(message, token)
        self.token = token

    def __str__(self) -> str:
        return str(self.args[0])


class NotLeaderError(ReplikvError):
    """Only the leader can do this. ``leader`` is its node id, or None while there is none."""

    def __init__(self, message: str, leader: str | None) -> None:
        super().__init__(message, leader)
        self.leader = leader

    def __str__(self) -> str:
        return str(self.args[0])


class QuotaExceededError(ReplikvError):
    """The state would exceed a limit that all replicas enforce. Nothing was changed. Deletes still work."""


class RangeTooLargeError(QuotaExceededError):
    """The ranges of a transaction have more keys than it may read, compare and delete. Nothing was changed.

    A transaction is one step on every replica, and while it takes that step a replica does nothing else. So its length
    is limited, by ``settings.operations_per_command_max``. Reads outside of transactions and ``delete_prefix`` take any
    number of keys.
    """


class RemovedError(ReplikvError):
    """This peer was removed from the cluster. It may join again with an empty data directory."""


class UpgradeRequiredError(ReplikvError):
    """The cluster uses commands that this replikv, or this application's StateMachine, does not know.

    The peer stops before it applies such a command: start it with the version that the other members run.
    """


# -- the environment's -------------------------------------------------------------------------------------------------


class StorageError(ReplikvError, OSError):
    """The disk has failed or is full. After a failed sync this peer stops: it cannot rely on its data in memory."""


class CorruptionError(StorageError):
    """Bytes on disk are not the bytes that were written: damage, not an interrupted write.

    ``file`` and ``offset`` are the place of the damage.
    """

    def __init__(self, message: str, file: str, offset: int) -> None:
        super().__init__(message, file, offset)
        self.file = file
        self.offset = offset

    def __str__(self) -> str:
        return str(self.args[0])


class DataDirInUseError(StorageError):
    """Another process, or another cluster in this process, uses the data directory."""


class AddressError(ReplikvError, OSError):
    """The address to listen on cannot be bound.

    ``errno`` has the reason: the port is in use, or this machine does not have the address.
    """


class WrongClusterError(ReplikvError):
    """The other peer belongs to another cluster, or knows this node id with another incarnation (after a lost disk)."""


class AuthenticationError(ReplikvError, OSError):
    """One of the two peers has rejected the other: a secret or a certificate is wrong or missing."""


# -- bugs of replikv ---------------------------------------------------------------------------------------------------


class InternalError(ReplikvError, AssertionError):
    """An invariant of replikv does not hold. The peer stops, because it cannot be sure of its state.

    This may be a bug of replikv: please report it. If other causes are possible, the message names them: a copy of a
    data directory that runs beside the original, an older copy in its place, damaged memory, or a StateMachine whose
    replicas diverge.
    """


_E = TypeVar("_E", bound=ReplikvError)


def with_cli_message(error: _E, message: str | None) -> _E:
    """Attach the message that the CLI prints for this error, such as one that says ``--force`` for ``force=True``."""
    error._cli_message = message
    return error


def cli_message(error: BaseException) -> str:
    """The error's message for a user of the CLI."""
    return (error._cli_message if isinstance(error, ReplikvError) else None) or str(error)
