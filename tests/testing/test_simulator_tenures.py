"""The invariants of leases and locks accept correct behaviour, and report each violation."""

from __future__ import annotations

import pytest

from replikv.testing.simulator import Options
from replikv.testing.simulator.runs import Run
from replikv.testing.simulator.tenures import Tenure, Tenures
from replikv.testing.simulator.world import BrokenInvariantError, Computer, World

DRIFT = 0.04


@pytest.fixture
def world() -> World:
    """A world with different clocks."""
    return World(Options(seed=1, drift=DRIFT))


@pytest.fixture
def tenures(world: World) -> Tenures:
    return Tenures(world)


def tenure(world: World, place: int, lease: int, seconds: float) -> Tenure:
    """Return a lease whose holder relies on it for ``seconds`` more on its own clock."""
    one = Run(Computer(world, f"n{place}"), f"n{place}")
    return Tenure(one, lease, 4.0, one.current_time() + seconds)


def test_a_lease_may_end_when_its_time_is_up(world: World, tenures: Tenures) -> None:
    """A leader may end a lease when the fastest clock has reached its time; its holder may end it at any time."""
    tenures.promised(1, 4.0, 1.0)
    tenures.promised(2, 4.0, 1.0)
    world.now = 1.0 + 4.0 / (1 + DRIFT)
    tenures.ended(1, by_leader=True)
    tenures.ended(2, by_leader=False)
    tenures.ended(3, by_leader=True)  # without an answer to a holder


def test_a_lease_must_not_end_early(world: World, tenures: Tenures) -> None:
    """The time of a lease counts from the sending of the last answered question."""
    tenures.promised(1, 4.0, 0.0)
    tenures.promised(1, 4.0, 1.0)
    world.now = 4.5
    with pytest.raises(BrokenInvariantError, match=r"leases last: lease 1 of 4\.0 s was ended 3\.5"):
        tenures.ended(1, by_leader=True)


def test_a_renewal_answered_after_the_expiry_is_reported(world: World, tenures: Tenures) -> None:
    """A question from before the end of a lease may be answered after it. Then the lease has ended too early."""
    tenures.promised(1, 4.0, 0.0)
    world.now = 4.5
    tenures.ended(1, by_leader=True)
    with pytest.raises(BrokenInvariantError, match="leases last"):
        tenures.promised(1, 4.0, 4.0)


def test_an_ended_lease_is_not_renewed(world: World, tenures: Tenures) -> None:
    """A question from after the end of a lease must not renew it."""
    tenures.ended(1, by_leader=False)
    with pytest.raises(BrokenInvariantError, match="ended leases are over"):
        tenures.promised(1, 4.0, world.now + 0.1)


def test_a_holder_that_relies_on_an_ended_lease_is_reported(world: World, tenures: Tenures) -> None:
    """This holds whether the lease ends while the holder relies on it, or the holder relies on it afterwards."""
    tenures.believed(tenure(world, 0, 1, 0.1))
    tenures.excuse(1)
    tenures.ended(1, by_leader=False)
    late = tenure(world, 0, 2, 0.1)
    tenures.believed(late)
    world.now += 0.1 / (1 - DRIFT)
    tenures.ended(2, by_leader=True)
    late.expires += 0.1
    with pytest.raises(BrokenInvariantError, match="holders stop in time: n"):
        tenures.believed(late)
    tenures.believed(tenure(world, 1, 3, 0.1))
    with pytest.raises(BrokenInvariantError, match="holders stop in time: n"):
        tenures.ended(3, by_leader=True)


def test_one_holder_follows_the_other(world: World, tenures: Tenures) -> None:
    """A lock is free when its holder has released it, its time is over, or its process has ended."""
    first, second, third = (tenure(world, place, place, 4.0) for place in range(3))
    tenures.acquired("k", first, 10)
    first.over = True
    tenures.acquired("k", second, 11)
    world.now += 4.0 / (1 - DRIFT)
    tenures.acquired("k", third, 15)
    third.expires += 100
    third.process.over = True
    tenures.acquired("k", tenure(world, 0, 4, 4.0), 16)
    tenures.acquired("other", tenure(world, 1, 5, 4.0), 3)


def test_two_holders_at_a_time_are_reported(world: World, tenures: Tenures) -> None:
    """Two holders overlap even if the first one has little time left."""
    tenures.acquired("k", tenure(world, 0, 1, 0.01), 10)
    with pytest.raises(BrokenInvariantError, match=r"lock exclusivity: .* takes k by lease 2"):
        tenures.acquired("k", tenure(world, 1, 2, 4.0), 11)


def test_tokens_that_do_not_grow_are_reported(world: World, tenures: Tenures) -> None:
    """A repeated token is also a violation."""
    first = tenure(world, 0, 1, 4.0)
    tenures.acquired("k", first, 10)
    first.over = True
    with pytest.raises(BrokenInvariantError, match="tokens grow"):
        tenures.acquired("k", tenure(world, 1, 2, 4.0), 10)


def test_a_write_with_an_old_token_is_reported(tenures: Tenures) -> None:
    """The fence should have rejected it."""
    tenures.wrote("k", 10, 20)
    tenures.wrote("k", 21, 22)
    tenures.judge()
    tenures.wrote("k", 10, 23)
    with pytest.raises(BrokenInvariantError, match="fenced writes"):
        tenures.judge()


def test_large_drift_affects_only_the_exclusivity_of_locks() -> None:
    """With a larger drift, locks need not be exclusive, but leases still last."""
    world = World(Options(seed=1, drift=0.3))
    tenures = Tenures(world)
    tenures.acquired("k", tenure(world, 0, 1, 4.0), 10)
    tenures.acquired("k", tenure(world, 1, 2, 4.0), 11)
    tenures.promised(1, 4.0, 0.0)
    world.now = 2.9
    with pytest.raises(BrokenInvariantError, match="leases last"):
        tenures.ended(1, by_leader=True)
