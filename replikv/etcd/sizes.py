"""Transaction size limits, which are checked before any other code iterates over the operations."""

import itertools
from typing import Final

from replikv.etcd.grpc import GrpcError, Status
from replikv.etcd.rpc import TxnRequest

__all__ = ["check_size"]

OPERATIONS_MAX: Final = 128
"""The maximum number of comparisons in a transaction, and of operations in each branch. This is etcd's default.

A nested transaction shares the limit with the transactions that enclose it.
"""

TOTAL_MAX: Final = 4096
"""The maximum total number of comparisons and operations in a transaction, across all of its branches.

Even a small request can contain very many, because each takes as little as two bytes to encode and nesting multiplies
the number of branches.
"""


def check_size(request: TxnRequest) -> None:
    """Raise GrpcError if the transaction has too many operations."""
    total = 0
    unchecked = [(request, OPERATIONS_MAX)]
    while unchecked:
        txn, allowed = unchecked.pop()
        sizes = len(txn.compare), len(txn.success), len(txn.failure)
        total += sum(sizes)
        if max(sizes) > allowed or total > TOTAL_MAX:
            raise GrpcError(Status.INVALID_ARGUMENT, "etcdserver: too many operations in txn request")
        unchecked += [
            (operation.request_txn, allowed - max(sizes))
            for operation in itertools.chain(txn.success, txn.failure)
            if operation.HasField("request_txn")
        ]
