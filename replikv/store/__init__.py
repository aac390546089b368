"""The dict-like API of the replicated map: local reads, writes, watches and subscriptions.

This package depends on the peer only through a small protocol (``peer/replicator.py``). Import its public names
from ``replikv``.
"""
