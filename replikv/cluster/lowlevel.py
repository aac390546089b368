"""What other packages in replikv may use of a cluster beyond its public API. Applications must not import it."""

from replikv.cluster.cluster import Cluster
from replikv.cluster.lifecycle import Lifecycle


def lifecycle_of(cluster: Cluster) -> Lifecycle:
    """Return a cluster's lifecycle, which leads to its peer, its runner and what the application has registered."""
    return cluster._lifecycle


def unwrapped(obj: object) -> object:
    """Return the trio object behind one of the asyncio or threads API. Any other object is returned unchanged."""
    return getattr(obj, "_wrapped", obj)
