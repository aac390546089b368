"""From the arguments of a Cluster to a running peer."""

from replikv.cluster.cluster import Cluster

__all__ = ["Cluster"]
