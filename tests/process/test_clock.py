"""The peer loop's clock."""

import trio
from trio.testing import MockClock

from replikv.peer.placement import processor_time_s
from replikv.process.clock import RealClock


def test_leader_placement_measures_cpu_time_under_real_clocks_only():
    async def is_measured():
        return processor_time_s() > 0

    assert [True, True, False] == [trio.run(is_measured, clock=clock) for clock in (RealClock(), None, MockClock())]
