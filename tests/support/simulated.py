"""Simulated machines for tests that script the order of events. The simulator's invariants are checked throughout."""

import contextlib

from replikv import OutcomeUnknownError, UnavailableError
from replikv.testing.simulator import Options, Simulation


@contextlib.contextmanager
def machines(**options):
    """Yield a simulation without faults or load, and its machines, which do not run yet."""
    simulation = Simulation(
        Options(**{"seed": 1, "start": "both", "spares": 0, "clients": 0, "holders": 0, "watchers": 0} | options)
    )
    with simulation.running():
        yield simulation, simulation.site.hosts


def start(simulation, hosts):
    """Start the machines. Returns them once they are ready, the leader first."""
    for host in hosts:
        host.enable()
    assert simulation.advance_until(lambda: all(host.ready for host in hosts), 20.0)
    simulation.advance(1.0)
    return sorted(hosts, key=lambda host: host.node is not simulation.site.leader())


def can_write_with_new_pod(simulation, host, within_s=15.0):
    """Whether the only working pod becomes ready in time, and then accepts a put with the help of a new pod."""
    assert simulation.advance_until(lambda: host.ready, within_s)
    simulation.site.add_host().enable()
    return can_write(simulation, host, within_s)


def can_write(simulation, host, within_s=15.0):
    """Whether a put of its name on this machine is acknowledged in time."""
    revisions = []

    async def put(process):
        while not revisions:
            with contextlib.suppress(OutcomeUnknownError, UnavailableError):
                revisions.append(await process.cluster.store.put(host.name, "written"))

    assert simulation.advance_until(lambda: host.processes and host.processes[0].is_open, within_s)
    host.processes[0].spawn(put)
    return simulation.advance_until(lambda: revisions, within_s, 0.05)
