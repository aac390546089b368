"""The simulator's invariants accept what the manual allows when a process pauses or its clock jumps."""

import pytest
from support.simulated import can_write, machines, start


def test_the_bootstrap_timeout_is_measured_on_the_clock_of_the_peer():
    with machines(start="members") as (simulation, (first, second, _)):
        first.enable()
        second.enable()
        simulation.advance(0.3)
        for host in (first, second):
            host.offset_s += 15.0
            host.processes[0].schedule()

        assert can_write(simulation, first)


@pytest.mark.slow
def test_a_job_run_may_be_recorded_as_timed_out_just_before_it_returns():
    """After a pause, both timers fire at the same instant, and in either order."""

    def stubborn_calls():
        calls = (call for job in simulation.site.jobs.jobs if job.timeout_s for call in job.calls.values())
        return [call for call in calls if call.is_active and call.ignores_abort and not call.validity.is_overdue]

    with machines(peers=1, focus="jobs", jobs=3, lease_ttl_s=20.0) as (simulation, hosts):
        start(simulation, hosts)
        for _ in range(8):
            assert simulation.advance_until(stubborn_calls, 60.0, 0.05)
            hosts[0].processes[0].stalled_until = simulation.now + 4.5
            simulation.advance(5.0)
