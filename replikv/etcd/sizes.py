"""The limits on the size of a transaction. They are checked before anything else goes through its operations."""

from __future__ import annotations

import itertools
from typing import Final

from replikv.etcd.grpc import GrpcError, Status
from replikv.etcd.rpc import TxnRequest

__all__ = ["check_size"]

OPERATIONS_MAX: Final = 128
"""etcd's default: comparisons, or operations of one branch, with those of the transactions around them."""

TOTAL_MAX: Final = 4096
"""Comparisons and operations of all branches. Each takes two bytes, and nested branches multiply."""


def check_size(request: TxnRequest) -> None:
    """Raise GrpcError for too many operations."""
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
