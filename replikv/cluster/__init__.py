"""The Cluster class, and the code that turns its arguments into a running peer."""

from replikv.cluster.cluster import Cluster

__all__ = ["Cluster"]
