"""Enrolls a peer that has no usable identity, either by joining a cluster or by bootstrapping with ``expect=``."""

import copy
import dataclasses
from collections.abc import Sequence
from random import Random
from typing import NamedTuple

import trio

from replikv.errors import ClusterClosedError
from replikv.machine.replica import Replica
from replikv.peer.bootstrap.expect import ExpectBootstrap
from replikv.peer.bootstrap.joining import Joiner
from replikv.peer.bootstrap.rejoining import Rejoin
from replikv.peer.config import Joining, PeerConfig
from replikv.peer.membership.description import Description
from replikv.peer.membership.initial_members import initial_cluster_id
from replikv.peer.persister import FULL_RETRY_S
from replikv.peer.runtime import Runtime
from replikv.peer.snapshots.references import ReferenceLoader
from replikv.peer.snapshots.taking import call_storage
from replikv.process.logs import get_logger
from replikv.raft.entries import SnapshotMetadata
from replikv.storage.base import Identity, Storage, StorageFullError
from replikv.transport.base import Hello, Transport

__all__ = ["Enrollment", "NoClusterError"]


class NoClusterError(ClusterClosedError):
    """There is no cluster, and this peer is not allowed to create one. ``Cluster.connect`` handles this error."""


class _FullDisk(NamedTuple):
    reason: str
    is_slow: bool = True

    def diagnosis(self) -> str:
        return self.reason


class Enrollment:
    """Obtains an identity and an initial state for a peer, and writes both to its storage."""

    def __init__(
        self,
        config: PeerConfig,
        transport: Transport,
        description: Description,
        random: Random,
        loader: ReferenceLoader | None,
    ) -> None:
        self._loader = loader
        self._config = config
        self._transport = transport
        self._description = description
        self._random = random
        self._log = get_logger("joining")
        self.step: Joiner | ExpectBootstrap | _FullDisk | None = None
        """The step in progress, which can explain what the peer is waiting for."""

    async def join(self, storage: Storage, joining: Joining) -> Replica | None:
        """Enroll a peer that is starting without an identity. Return its state if that came by reference."""
        joiner = self._joiner(joining)
        if self._config.expect:
            answered: dict[str, float] = {}
            while storage.identity is None and (expect_bootstrap := await self._discover(storage, joining, answered)):
                self.step = joiner
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(
                        expect_bootstrap.answer_while_joining, copy.copy(self._transport), joining.listen
                    )
                    # Do not wait forever, because the last members of the cluster may stop in the meantime.
                    await joiner.join(storage, lambda: joining.members, wait_for_cluster=False)
                    nursery.cancel_scope.cancel()
        else:
            self.step = joiner
            await joiner.join(storage, lambda: joining.members, wait_for_cluster=not self._config.must_exist)
            if storage.identity is None:
                addresses = ", ".join(joining.members)
                raise joiner.rejection or NoClusterError(f"no member of a cluster answers at {addresses}")
        self.step = None
        return joiner.loaded

    async def rejoin(self, storage: Storage, joining: Joining, rejoin: Rejoin, previous: Runtime) -> Replica | None:
        """Like :meth:`join`, but under a new incarnation. If no cluster is left, the storage may stay empty."""
        config = self._config

        def members() -> Sequence[str]:
            return list(dict.fromkeys([*config.addresses, *previous.address_book.addresses()]))

        await self._prepare_rejoin(storage, rejoin)
        self.step = joiner = self._joiner(joining, rejoin, None if rejoin.other_cluster else previous)
        # All in-memory members may be restarting at once. The member that refused this peer would then be about to stop
        # too, leaving no cluster to wait for.
        may_bootstrap = config.may_replace and previous.unused and previous.admission.own_kind.is_volatile
        await joiner.join(storage, members, wait_for_cluster=not may_bootstrap or bool(config.expect))
        self.step = None
        return joiner.loaded

    async def _prepare_rejoin(self, storage: Storage, rejoin: Rejoin) -> None:
        """Record the rollback and the new incarnation. As on any full disk, the application keeps running meanwhile."""
        while storage.identity is not None:
            try:
                if rejoin.outdated and not storage.outdated:
                    await call_storage(storage, storage.mark_outdated)
                await call_storage(storage, storage.draw_incarnation)
            except StorageFullError as exc:
                self.step = _FullDisk(f"cannot rejoin the cluster ({rejoin.reason}): {exc}")
                self._log.warning("disk full", reason=self.step.reason)
            else:
                return
            await trio.sleep(FULL_RETRY_S)

    def _joiner(self, joining: Joining, rejoin: Rejoin | None = None, previous: Runtime | None = None) -> Joiner:
        """Create a Joiner. To rejoin the same cluster as before, pass the peer's old runtime as ``previous``."""
        outdated = rejoin is not None and rejoin.outdated
        may_replace, succeeds = self._config.may_replace or outdated, None
        # The membership may record an unused incarnation, if a crash interrupted a rejoin.
        if previous is not None and ((previous.unused and not may_replace) or (outdated and _can_be_judged(previous))):
            succeeds = previous.identity.incarnation
        description = dataclasses.replace(
            self._description, is_permanent_learner=joining.learner, may_replace=may_replace, succeeds=succeeds
        )
        return Joiner(
            self._transport,
            self._config.settings,
            node_id=joining.node_id,
            address=joining.address,
            listen=joining.listen,
            description=description,
            cluster_id="" if previous is None else previous.identity.cluster_id,
            recognizes=previous.admission.recognizes if previous and (previous.admission.origin or outdated) else None,
            previous_incarnation=previous.identity.incarnation
            if previous and outdated and not previous.admission.origin
            else "",
            outdated_reason=rejoin.reason if rejoin and outdated else "",
            loader=self._loader,
        )

    async def _discover(self, storage: Storage, joining: Joining, answered: dict[str, float]) -> ExpectBootstrap | None:
        """Discover the other processes. Return None if this peer became an initial member and so need not join."""
        node_id, address, config = joining.node_id, joining.address, self._config
        incarnation = await call_storage(storage, storage.draw_incarnation)
        hello = Hello(
            cluster_id="",
            node_id=node_id,
            incarnation=incarnation,
            address=address,
            attributes=self._description.for_hello(),
        )
        self.step = expect_bootstrap = ExpectBootstrap(
            copy.copy(self._transport), config.settings, hello, config.expect, answered
        )
        if (first := await expect_bootstrap.discover(joining.listen, joining.members, self._random)) is None:
            return expect_bootstrap
        identity = Identity(initial_cluster_id(first), node_id, incarnation, address, joining.listen)
        await call_storage(storage, storage.initialize, identity, SnapshotMetadata(0, 0, first))
        return None


def _can_be_judged(runtime: Runtime) -> bool:
    """Return whether another incarnation at another address would prove that a different host has replaced this one.

    It would not if this peer has moved, as a pod does at every start. Nor would it before the peer has applied its own
    incarnation: it may be the successor, which followed a leader briefly before it could replace the old member.
    """
    own = runtime.identity
    record = runtime.admission.membership.members.get(own.node_id)
    return record is None or (record.incarnation, record.address) == (own.incarnation, own.address)
