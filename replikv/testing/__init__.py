"""Test tools: for your own implementations, for the processes of your application, and for replikv itself.

To test an application under faults:

- :mod:`~replikv.testing.peers`: the peers of a cluster in one event loop. :mod:`~replikv.testing.pytest_plugin` makes a
  fixture of them
- :mod:`~replikv.testing.thread_peers`: the same for programs on asyncio and on threads

To hold your own implementation to its contract, subclass a suite:

- :mod:`~replikv.testing.machine_suite`: a state machine
- :mod:`~replikv.testing.transport_suite`: a transport
- :mod:`~replikv.testing.storage_suite`: a storage within replikv; a Cluster takes no other

To inject faults into your own tests:

- :mod:`~replikv.testing.proxy`: TCP proxies that delay, block or drop the traffic between processes
- :mod:`~replikv.testing.simulated_disk`: a disk in memory that loses power and returns errors

To run clusters under faults (``python -m replikv.testing simulate`` and ``chaos``):

- :mod:`~replikv.testing.simulator`: whole clusters in one thread, as a function of a seed
- :mod:`~replikv.testing.chaos`: clusters of real processes

To judge what a run has recorded:

- :mod:`~replikv.testing.linearizability`: the operations of clients
- :mod:`~replikv.testing.watch_validation`: the events of watches
- :mod:`~replikv.testing.traces`: the steps of Raft cores, against etcd's TLA+ specification
"""
