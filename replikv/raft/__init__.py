"""A sans-I/O Raft core: the caller feeds it input, and gets back data that describes what to persist, send and apply.

The core closely follows the design of etcd-io/raft (https://github.com/etcd-io/raft), and ``tests/raft`` takes inputs
and expected results from that project's tests. The ``NOTICE`` file credits the etcd Authors and names their licence.

The core has no clock, random source or logging of its own, and depends only on the standard library. "Thesis" refers
to Ongaro's "Consensus: Bridging Theory and Practice" (2014), and "paper" to "In Search of an Understandable Consensus
Algorithm" (2014).

Start reading at ``node.py``, which is the core's interface. The other modules are:

- ``core.py``, ``roles.py``: a node's state, its role and the allowed transitions.
- ``entries.py``, ``messages.py``: log entries and Raft messages.
- ``elections.py``, ``failover.py``, ``transfer.py``: electing a leader after a timeout, without one, or on request.
- ``leader.py``: what a leader does, including committing entries.
- ``replication.py``, ``progress.py``, ``quorum.py``: what the leader sends, what it knows about each member, and what
  a majority has.
- ``log.py``, ``unstable.py``, ``stable.py``: the log, the part that is not yet on disk, and the part that is.
- ``reads.py``: linearizable reads, using ReadIndex or a leader lease.
- ``membership.py``, ``changer.py``, ``reconfiguration.py``: the members, the steps between two configurations, and
  changes in the log.
- ``errors.py``: the reasons for refusing a proposal.
"""
