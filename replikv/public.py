"""replikv's public names, which ``replikv/__init__.py`` re-exports."""

from trio import ClosedResourceError, WouldBlock

from replikv.cluster.cluster import Cluster
from replikv.errors import (
    AddressError,
    AuthenticationError,
    ClusterClosedError,
    CompactedError,
    ConfigurationError,
    CorruptionError,
    DataDirInUseError,
    DuplicateKeyError,
    EncodingError,
    FutureRevisionError,
    InternalError,
    LaggedError,
    LeaseExistsError,
    LeaseExpiredError,
    NotLeaderError,
    OutcomeUnknownError,
    QuotaExceededError,
    RangeTooLargeError,
    RemovedError,
    ReplikvError,
    SchemaError,
    StorageError,
    UnavailableError,
    UpgradeRequiredError,
    ValueTooLargeError,
    WrongClusterError,
    WrongThreadError,
)
from replikv.live_settings.credentials import NOT_SECRET
from replikv.machine.base import StateMachine
from replikv.peer.monitoring.metrics import Histogram, Metrics
from replikv.peer.monitoring.status import Member, Progress, Status
from replikv.peer.requests.outcomes import Outcome
from replikv.process.signals import stop_on_signal
from replikv.settings import Settings
from replikv.storage.backups import Backup
from replikv.store.change import Change
from replikv.store.contenders import Claim, Contenders
from replikv.store.entry import ABSENT, Entry
from replikv.store.leadership import Leadership
from replikv.store.leases import KEEP, Lease, LeaseStatus
from replikv.store.store import Store
from replikv.store.transact import Transaction
from replikv.store.txn import Compare, Delete, DeleteRange, Get, GetRange, Operation, Put, Txn, TxnResult
from replikv.store.typed.transactions import TypedTransaction
from replikv.store.typed.typed import TypedChange, TypedEntry, TypedStore
from replikv.store.watches.subscriptions import Subscription
from replikv.store.watches.watch import Watch
from replikv.transport.base import Channel, Hello, Receiver, Transport
from replikv.transport.memory import MemoryNetwork, MemoryTransport
from replikv.transport.tcp import TcpTransport
from replikv.transport.tls_files import TlsFiles

__all__ = [
    "ABSENT",
    "KEEP",
    "NOT_SECRET",
    "AddressError",
    "AuthenticationError",
    "Backup",
    "Change",
    "Channel",
    "Claim",
    "ClosedResourceError",
    "Cluster",
    "ClusterClosedError",
    "CompactedError",
    "Compare",
    "ConfigurationError",
    "Contenders",
    "CorruptionError",
    "DataDirInUseError",
    "Delete",
    "DeleteRange",
    "DuplicateKeyError",
    "EncodingError",
    "Entry",
    "FutureRevisionError",
    "Get",
    "GetRange",
    "Hello",
    "Histogram",
    "InternalError",
    "LaggedError",
    "Leadership",
    "Lease",
    "LeaseExistsError",
    "LeaseExpiredError",
    "LeaseStatus",
    "Member",
    "MemoryNetwork",
    "MemoryTransport",
    "Metrics",
    "NotLeaderError",
    "Operation",
    "Outcome",
    "OutcomeUnknownError",
    "Progress",
    "Put",
    "QuotaExceededError",
    "RangeTooLargeError",
    "Receiver",
    "RemovedError",
    "ReplikvError",
    "SchemaError",
    "Settings",
    "StateMachine",
    "Status",
    "StorageError",
    "Store",
    "Subscription",
    "TcpTransport",
    "TlsFiles",
    "Transaction",
    "Transport",
    "Txn",
    "TxnResult",
    "TypedChange",
    "TypedEntry",
    "TypedStore",
    "TypedTransaction",
    "UnavailableError",
    "UpgradeRequiredError",
    "ValueTooLargeError",
    "Watch",
    "WouldBlock",
    "WrongClusterError",
    "WrongThreadError",
    "stop_on_signal",
]
