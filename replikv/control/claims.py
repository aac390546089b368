"""Holds a lock or a leadership on behalf of a control client, such as ``replikv lock``.

The client's program runs in another process, so it can outlive this peer. A *resumable* claim allows for that. While it
waits for its turn, it is an ordinary contender, which is revoked if the peer stops or dies. Once it holds the lock, its
lease belongs to the client, which can have any peer renew it.

Invariant: once the client has been told that it holds a resumable claim, only the client or expiry can end the lease.
The lease is in neither ``LeaseHolders`` nor the lease notes, so a shutdown does not revoke it, and neither does a
successor.
"""

import contextlib
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final

import trio

from replikv.control.inspection import node_of
from replikv.errors import ConfigurationError, LeaseExpiredError, OutcomeUnknownError, ReplikvError, UnavailableError
from replikv.machine.reserved_keys import RESERVED_PREFIX
from replikv.store.claim_keys import named_lease
from replikv.store.contenders import Claim, Contenders
from replikv.store.leases import INTERVAL_MAX_S, Lease
from replikv.store.lowlevel.leases import abandon, last_renewal
from replikv.store.lowlevel.lines import check_claim, renew_claim
from replikv.store.lowlevel.runs import replicator_of
from replikv.store.store import Store

__all__ = ["Caller", "ClientClaim"]

RENEWALS: Final = 5
"""The number of renewals per TTL. A client has to reconnect within the time that the last one left."""


@dataclass(slots=True)
class Caller:
    """What the client did to end its call. If the peer ends the call, both fields stay false."""

    has_cancelled: bool = False
    has_disconnected: bool = False


class ClientClaim:
    """Implements one ``lock``, ``lead`` or ``resume`` call. ``store`` must be tied to the current run."""

    def __init__(self, store: Store, send: Callable[[object], Awaitable[None]], caller: Caller) -> None:
        self._store = store
        self._send = send
        self._caller = caller
        self._began = trio.current_time()

    async def hold(
        self, name: str, prefix: str, ttl_s: float, value: Any, wait: bool, heartbeat_s: float | None, resumable: bool
    ) -> None:
        """Acquire the lock with this key prefix, and hold it until the call is cancelled."""
        contenders = Contenders(self._store, prefix, ttl_s, joined_only=not prefix.startswith(RESERVED_PREFIX))
        held = False
        while not held:
            try:
                async with contenders.join(value) as claim:
                    if not wait and (ahead := contenders.ahead_of(claim)):
                        raise trio.WouldBlock(
                            f"{name!r} is held by {self._describe_holder(ahead[0].value, ahead[0].lease)}"
                        )
                    await contenders.wait_turn(claim)
                    if resumable:
                        await replicator_of(self._store).disown_lease(claim.lease.id)
                        await self._report(claim)  # if this is cancelled, nothing was sent, and the lease is revoked
                        abandon(claim.lease)
                        break
                    held = True
                    await self._send({"token": claim.token, "key": claim.key})
                    while True:
                        await trio.sleep(math.inf if heartbeat_s is None else heartbeat_s)
                        await self._send({"remaining_s": claim.lease.remaining_s})
            except LeaseExpiredError, UnavailableError, OutcomeUnknownError:
                if held or not wait:
                    raise
                # The cluster was unreachable, so our queue position is lost. Rejoin at the back of the queue.
        await self._keep(claim.key, claim.token, claim.lease.id, last_renewal(claim.lease).sent, tied=True)

    async def resume(self, key: Any, token: Any, *, tied: bool) -> None:
        """Hold a resumable claim that was acquired in an earlier call, until this call is cancelled."""
        if type(key) is not str or type(token) is not int or not (lease := named_lease(key)):
            raise ConfigurationError("key and token must be the values that a lock or lead call sent")
        with trio.CancelScope(shield=True):  # even an early cancellation has to release the claim
            await self._store.barrier()
        await self._keep(key, token, lease, -math.inf, tied=tied)

    async def _keep(self, key: str, token: int, lease_id: int, renewed_at: float, *, tied: bool) -> None:
        """Renew a claim's lease and report each renewal. With ``tied``, a disconnect releases the claim."""
        store, caller = self._store, self._caller
        replicator = replicator_of(store)
        ttl_s = replicator.replica.map.leases.table.get(lease_id, 0) / 1000
        # This lease's block is never entered, so it has no deadline here. The client enforces the deadline.
        lease = Lease(replicator, store.revoke_lease, lease_id, ttl_s, renewed_at)
        claim, contenders = Claim(key, token, lease), Contenders(store, key, ttl_s)
        check_claim(contenders, claim)  # never renew or revoke another holder's lease
        try:
            async with contenders.guard(claim):
                while True:
                    new_leader = replicator.lease_holders.new_leader
                    with contextlib.suppress(UnavailableError):
                        await renew_claim(contenders, claim)  # its key may have been overwritten in between
                        await self._report(claim)
                        renewal = last_renewal(lease)
                        with trio.move_on_at(renewal.sent + min(renewal.span_s / RENEWALS, INTERVAL_MAX_S)):
                            await new_leader.wait()
        finally:
            if caller.has_cancelled or (tied and caller.has_disconnected):
                with lease.cleanup() as cleanup:
                    await lease.revoke()
                    replicator.shutdown_deadline.answered()
                if cleanup.cancelled_caught:
                    raise ReplikvError("the cluster did not confirm the release; the lock will expire instead")

    async def _report(self, claim: Claim) -> None:
        until_s = last_renewal(claim.lease).expires - self._began
        await self._send({"token": claim.token, "key": claim.key, "until_s": until_s})

    def _describe_holder(self, owner: Any, lease: int | None) -> str:
        if owner not in (None, ""):  # an etcd client's lock has an empty value
            return f"{owner!r:.200}"
        if (node := node_of(self._store, lease or 0)) is None:
            return "an unknown process"
        return repr(node) if owner is None else f"a client of {node!r}"
