"""The cluster, for threads. Written by tools/generate_apis.py."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Self, TypeVar

import replikv
from replikv import Backup, Compare, Metrics, Outcome, Settings, StateMachine, Status, Transport
from replikv.blocking.base import HeldWrapper
from replikv.blocking.lifecycle import ClusterBase
from replikv.blocking.store import Lease

__all__ = ["Cluster", "Leadership"]
T = TypeVar("T")


class Cluster(ClusterBase):
    """One peer of a replicated map, inside this process."""

    __slots__ = ()

    def __init__(
        self,
        node_id: str | None = None,
        *,
        members: Mapping[str, str] | None = None,
        address: str | None = None,
        listen: str | None = None,
        join: Sequence[str] | bool = (),
        expect: int | None = None,
        learner: bool = False,
        data_dir: str | os.PathLike[str] | None = None,
        ephemeral: bool | None = None,
        backup: str | os.PathLike[str] | None = None,
        workers: bool = False,
        transport: Transport | None = None,
        machine: StateMachine | None = None,
        settings: Settings | None = None,
        secret: str | bytes | Sequence[str | bytes] | None = None,
    ) -> None:
        super().__init__(
            replikv.Cluster(
                node_id,
                members=members,
                address=address,
                listen=listen,
                join=join,
                expect=expect,
                learner=learner,
                data_dir=data_dir,
                ephemeral=ephemeral,
                backup=backup,
                workers=workers,
                transport=transport,
                machine=machine,
                settings=settings,
                secret=secret,
            )
        )

    @classmethod
    def from_env(
        cls,
        node_id: str | None = None,
        *,
        members: Mapping[str, str] | None = None,
        address: str | None = None,
        listen: str | None = None,
        join: Sequence[str] | bool | None = None,
        expect: int | None = None,
        learner: bool = False,
        data_dir: str | os.PathLike[str] | None = None,
        ephemeral: bool | None = None,
        backup: str | os.PathLike[str] | None = None,
        workers: bool = True,
        transport: Transport | None = None,
        machine: StateMachine | None = None,
        settings: Settings | None = None,
        secret: str | bytes | Sequence[str | bytes] | None = None,
    ) -> Self:
        """A cluster for any number of worker processes, configured by the variables ``REPLIKV_...``. Arguments win."""
        return cls._from_env(
            replikv.Cluster.from_env(
                node_id,
                members=members,
                address=address,
                listen=listen,
                join=join,
                expect=expect,
                learner=learner,
                data_dir=data_dir,
                ephemeral=ephemeral,
                backup=backup,
                workers=workers,
                transport=transport,
                machine=machine,
                settings=settings,
                secret=secret,
            )
        )

    def bind(self, prefix: str, settings: T) -> T:
        """Keep a settings object equal to the keys under a prefix, one key a field, and return it."""
        return self._for_read().bind(prefix, settings)

    @property
    def is_leader(self) -> bool:
        """Whether this peer is the leader, as far as it knows. Do not rely on it: a newer leader may have been
        elected.
        """
        return self._for_read().is_leader

    def status(self) -> Status:
        """What this peer knows about itself and the cluster at this moment. Raises ClusterClosedError."""
        return self._for_read().status()

    def healthy(self) -> bool:
        """Whether this process works: if not, restart it. For liveness probes."""
        return self._for_read().healthy()

    def ready(self) -> bool:
        """Whether this peer has caught up and can write now. For startup probes."""
        return self._for_read().ready()

    def metrics(self) -> Metrics:
        """What this peer has counted and measured, for a monitoring system. Raises as :meth:`status`."""
        return self._for_read().metrics()

    def doctor(self) -> list[str]:
        """One sentence for each problem that this peer knows, the most important first; empty if there is none."""
        return self._for_read().doctor()

    def propose(self, command: bytes, *, timeout_s: float | None = None) -> bytes:
        """Apply a command to the application's own StateMachine, exactly once, and return its result."""
        return self._call(timeout_s, self._wrapped.propose, command)

    @property
    def machine_version(self) -> int:
        """The version of the StateMachine that is in use: the highest one that every member has; 0 without one."""
        return self._for_read().machine_version

    def outcome(self, token: tuple[int, int], *, timeout_s: float | None = None) -> Outcome:
        """Settle whether a command was applied, after an OutcomeUnknownError: ``cluster.outcome(error.token)``."""
        return self._call(timeout_s, self._wrapped.outcome, token)

    def wait_leader(self, *, timeout_s: float | None = None) -> str:
        """Wait for a leader, and until ``store[key]`` has all writes that were acknowledged before this call."""
        return self._wait(timeout_s, self._wrapped.wait_leader)

    def wait_ready(self, *, timeout_s: float | None = None) -> None:
        """Wait until this peer has caught up and is a voter, and another one may be stopped: for rolling restarts."""
        return self._wait(timeout_s, self._wrapped.wait_ready)

    def leading(
        self, name: str, *, ttl_s: float = 10.0, timeout_s: float | None = None
    ) -> AbstractContextManager[Leadership]:
        """Run a block while this process holds the leadership with this name: one process at a time."""
        return self._block(timeout_s, lambda: self._wrapped.leading(name, ttl_s=ttl_s), Leadership)

    def transfer_leadership(self, to: str | None = None, *, timeout_s: float | None = None) -> None:
        """Make another voter the leader, and return when it leads. Without ``to``, the one with the longest log."""
        return self._call(timeout_s, self._wrapped.transfer_leadership, to)

    def add_member(
        self, node_id: str, address: str, learner: bool = False, *, force: bool = False, timeout_s: float | None = None
    ) -> None:
        """Add a member by name before its process starts, or make an existing learner a voter."""
        return self._call(timeout_s, self._wrapped.add_member, node_id, address, learner, force=force)

    def remove_member(self, node_id: str, *, force: bool = False, timeout_s: float | None = None) -> None:
        """Remove a member, which may be this peer or the leader. The removed peer ends with RemovedError."""
        return self._call(timeout_s, self._wrapped.remove_member, node_id, force=force)

    def promote(self, node_id: str, *, force: bool = False, timeout_s: float | None = None) -> None:
        """Make a learner a voter, also above ``settings.voters_max``."""
        return self._call(timeout_s, self._wrapped.promote, node_id, force=force)

    def change_members(
        self,
        *,
        promote: Sequence[str] = (),
        remove: Sequence[str] = (),
        force: bool = False,
        timeout_s: float | None = None,
    ) -> None:
        """Promote learners and remove members in one change, by joint consensus (thesis 4.3): all of it, or nothing."""
        return self._call(timeout_s, self._wrapped.change_members, promote=promote, remove=remove, force=force)

    def snapshot(self, *, timeout_s: float | None = None) -> None:
        """Take a snapshot of this peer's state now, and return when it is durable. Peers also take them by
        themselves.
        """
        return self._call(timeout_s, self._wrapped.snapshot)

    def backup(self, path: str | os.PathLike[str], *, local: bool = False, timeout_s: float | None = None) -> Backup:
        """Write a backup of the whole cluster's state to a file, from this peer, and return its description."""
        return self._call(timeout_s, self._wrapped.backup, path, local=local)

    def digest(self) -> tuple[int, str]:
        """The number of commands that this replica has applied, and a SHA-256 of its whole state, in hexadecimal."""
        return self._call_sync(self._wrapped.digest)


class Leadership(HeldWrapper[replikv.Leadership]):
    """A named leadership that this process holds, inside the block that ``cluster.leading()`` opens."""

    __slots__ = ()

    @property
    def name(self) -> str:
        """As in :class:`replikv.Leadership`."""
        return self._for_read().name

    @property
    def token(self) -> int:
        """The fencing token: greater than those of all earlier leaders of this name. Send it with writes to other
        systems, which must refuse a smaller token than the greatest that they have seen. In the map, use ``fence``.
        """
        return self._for_read().token

    @property
    def key(self) -> str:
        """The key in ``cluster.store`` that exists as long as this process leads. Its value is the node id."""
        return self._for_read().key

    @property
    def lease(self) -> Lease:
        """The lease of this leadership: keys that are put with it vanish before another process may lead."""
        return Lease(self._caller, self._for_read().lease, self.lost)

    @property
    def fence(self) -> Compare:
        """A comparison that is true as long as this process leads: ``store.txn([leadership.fence], [...])``."""
        return self._for_read().fence

    @property
    def remaining_s(self) -> float:
        """For how long this process surely leads, even if the lease cannot be renewed; 0 when that time is over."""
        return self._for_read().remaining_s
