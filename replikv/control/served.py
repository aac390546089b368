"""The interface that the control socket requires of the cluster it serves."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Protocol

from replikv.peer.monitoring.metrics import Metrics
from replikv.peer.monitoring.status import Status
from replikv.storage.backups import Backup
from replikv.store.store import Store

if TYPE_CHECKING:
    from replikv.cluster.lifecycle import Lifecycle

__all__ = ["ServedCluster"]


class ServedCluster(Protocol):
    """The subset of :class:`~replikv.Cluster` that control operations call. That class documents each member."""

    _lifecycle: Lifecycle

    @property
    def store(self) -> Store: ...
    def status(self) -> Status: ...
    def metrics(self) -> Metrics: ...
    async def add_member(self, node_id: str, address: str, learner: bool = False, *, force: bool = False) -> None: ...
    async def remove_member(self, node_id: str, *, force: bool = False) -> None: ...
    async def promote(self, node_id: str, *, force: bool = False) -> None: ...
    async def transfer_leadership(self, to: str | None = None) -> None: ...
    async def snapshot(self) -> None: ...
    async def backup(self, path: str | os.PathLike[str], *, local: bool = False) -> Backup: ...
