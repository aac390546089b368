"""Tools for testing your application, your implementations of replikv's interfaces, and replikv itself.

To test an application's own code:

- :class:`isolated`: gives the application's Cluster a fresh in-memory cluster. :mod:`~replikv.testing.pytest_plugin`
  provides it as a fixture
- :class:`override`: changes the fields of a settings object

To test an application under faults:

- :mod:`~replikv.testing.peers`: runs all peers of a cluster in one event loop. :mod:`~replikv.testing.pytest_plugin`
  provides them as a fixture
- :mod:`~replikv.testing.thread_peers`: the equivalent for asyncio and threaded programs

To check that your implementation of an interface meets its contract, subclass a test suite:

- :mod:`~replikv.testing.machine_suite`: for state machines
- :mod:`~replikv.testing.transport_suite`: for transports

To inject faults into your own tests:

- :mod:`~replikv.testing.proxy`: TCP proxies that delay, block or drop the traffic between processes
- :mod:`~replikv.testing.simulated_disk`: an in-memory disk that simulates power loss and I/O errors

To run clusters under faults (``python -m replikv.testing simulate`` and ``chaos``):

- :mod:`~replikv.testing.simulator`: simulates whole clusters deterministically from a seed, in a single thread
- :mod:`~replikv.testing.chaos`: clusters of real processes

To check the data recorded during a run:

- :mod:`~replikv.testing.linearizability`: checks client operations
- :mod:`~replikv.testing.watch_validation`: checks watch events
- :mod:`~replikv.testing.traces`: checks the steps of Raft cores against etcd's TLA+ specification

If you freeze time with freezegun, as described in docs/testing.md, ``ignore=["replikv", "trio"]`` also exempts the
functions that those packages call. In a job, ``time.time()`` may therefore return the real time, although
``datetime.now()`` stays frozen.
"""

import importlib
import typing

__all__ = ["isolated", "override"]

if typing.TYPE_CHECKING:
    from replikv.testing.isolation import isolated
    from replikv.testing.overrides import override
else:
    # pytest imports this package on every run, to load the plugin, so nothing is imported until it is needed.

    def __getattr__(name: str) -> typing.Any:
        if (module := {"isolated": "isolation", "override": "overrides"}.get(name)) is None:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(importlib.import_module(f"{__name__}.{module}"), name)
