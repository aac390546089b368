"""The invariants of leases and locks accept correct behaviour, and report each violation."""

import pytest

from replikv.testing.simulator import Options
from replikv.testing.simulator.base_process import BaseProcess
from replikv.testing.simulator.lease_invariants import HeldLease, LeaseInvariants
from replikv.testing.simulator.world import BaseHost, InvariantViolationError, World

DRIFT = 0.04


@pytest.fixture
def world() -> World:
    """A world with different clocks."""
    return World(Options(seed=1, drift=DRIFT))


@pytest.fixture
def lease_invariants(world: World) -> LeaseInvariants:
    return LeaseInvariants(world)


def held(world: World, place: int, lease: int, seconds: float) -> HeldLease:
    """Return a lease whose holder relies on it for ``seconds`` more on its own clock."""
    one = BaseProcess(BaseHost(world, f"n{place}"), f"n{place}")
    return HeldLease(one, lease, 4.0, one.current_time() + seconds)


def test_a_lease_may_expire_once_its_ttl_has_elapsed(world: World, lease_invariants: LeaseInvariants) -> None:
    """A leader may expire a lease once the TTL has elapsed on the fastest possible clock. The holder may revoke it at
    any time.
    """
    lease_invariants.record_grant(1, 4.0, 1.0)
    lease_invariants.record_grant(2, 4.0, 1.0)
    world.now = 1.0 + 4.0 / (1 + DRIFT)
    lease_invariants.ended(1, by_leader=True)
    lease_invariants.ended(2, by_leader=False)
    lease_invariants.ended(3, by_leader=True)  # without an answer to a holder


def test_an_early_expiry_is_reported(world: World, lease_invariants: LeaseInvariants) -> None:
    """The TTL counts from when the holder sent its last acknowledged request."""
    lease_invariants.record_grant(1, 4.0, 0.0)
    lease_invariants.record_grant(1, 4.0, 1.0)
    world.now = 4.5
    with pytest.raises(InvariantViolationError, match=r"leases last: lease 1 with a TTL of 4\.0 s expired only 3\.5"):
        lease_invariants.ended(1, by_leader=True)


def test_a_renewal_answered_after_the_expiry_is_reported(world: World, lease_invariants: LeaseInvariants) -> None:
    """If a renewal that was sent before the expiry succeeds after it, the lease expired too early."""
    lease_invariants.record_grant(1, 4.0, 0.0)
    world.now = 4.5
    lease_invariants.ended(1, by_leader=True)
    with pytest.raises(InvariantViolationError, match="leases last"):
        lease_invariants.record_grant(1, 4.0, 4.0)


def test_renewing_a_revoked_lease_is_reported(world: World, lease_invariants: LeaseInvariants) -> None:
    """A request that was sent after the revocation must not succeed."""
    lease_invariants.ended(1, by_leader=False)
    with pytest.raises(InvariantViolationError, match="ended leases are over"):
        lease_invariants.record_grant(1, 4.0, world.now + 0.1)


def test_a_holder_that_relies_on_an_expired_lease_is_reported(world: World, lease_invariants: LeaseInvariants) -> None:
    """This holds whether the lease expires while the holder relies on it, or the holder starts to rely on it
    afterwards.
    """
    lease_invariants.record_holder(held(world, 0, 1, 0.1))
    lease_invariants.forget_holder(1)
    lease_invariants.ended(1, by_leader=False)
    late = held(world, 0, 2, 0.1)
    lease_invariants.record_holder(late)
    world.now += 0.1 / (1 - DRIFT)
    lease_invariants.ended(2, by_leader=True)
    late.expires += 0.1
    with pytest.raises(InvariantViolationError, match="holders stop in time: n"):
        lease_invariants.record_holder(late)
    lease_invariants.record_holder(held(world, 1, 3, 0.1))
    with pytest.raises(InvariantViolationError, match="holders stop in time: n"):
        lease_invariants.ended(3, by_leader=True)


def test_consecutive_lock_holders_are_accepted(world: World, lease_invariants: LeaseInvariants) -> None:
    """A lock is free once its holder has released it, the holder's deadline has passed, or the holder's process has
    exited.
    """
    first, second, third = (held(world, place, place, 4.0) for place in range(3))
    lease_invariants.acquired("k", first, 10)
    first.released = True
    lease_invariants.acquired("k", second, 11)
    world.now += 4.0 / (1 - DRIFT)
    lease_invariants.acquired("k", third, 15)
    third.expires += 100
    third.process.exited = True
    lease_invariants.acquired("k", held(world, 0, 4, 4.0), 16)
    lease_invariants.acquired("other", held(world, 1, 5, 4.0), 3)


def test_two_holders_at_a_time_are_reported(world: World, lease_invariants: LeaseInvariants) -> None:
    """Two holders overlap even if the first one has little time left."""
    lease_invariants.acquired("k", held(world, 0, 1, 0.01), 10)
    with pytest.raises(InvariantViolationError, match=r"lock exclusivity: .* acquired k with lease 2"):
        lease_invariants.acquired("k", held(world, 1, 2, 4.0), 11)


def test_a_fencing_token_that_does_not_increase_is_reported(world: World, lease_invariants: LeaseInvariants) -> None:
    first = held(world, 0, 1, 4.0)
    lease_invariants.acquired("k", first, 10)
    first.released = True
    with pytest.raises(InvariantViolationError, match="tokens grow"):
        lease_invariants.acquired("k", held(world, 1, 2, 4.0), 10)


def test_a_write_with_an_old_token_is_reported(lease_invariants: LeaseInvariants) -> None:
    """The fence should have rejected it."""
    lease_invariants.wrote("k", 10, 20)
    lease_invariants.wrote("k", 21, 22)
    lease_invariants.check_fenced_writes()
    lease_invariants.wrote("k", 10, 23)
    with pytest.raises(InvariantViolationError, match="fenced writes"):
        lease_invariants.check_fenced_writes()


def test_large_clock_drift_excuses_overlapping_locks_but_not_early_expiry() -> None:
    world = World(Options(seed=1, drift=0.3))
    lease_invariants = LeaseInvariants(world)
    lease_invariants.acquired("k", held(world, 0, 1, 4.0), 10)
    lease_invariants.acquired("k", held(world, 1, 2, 4.0), 11)
    lease_invariants.record_grant(1, 4.0, 0.0)
    world.now = 2.9
    with pytest.raises(InvariantViolationError, match="leases last"):
        lease_invariants.ended(1, by_leader=True)
