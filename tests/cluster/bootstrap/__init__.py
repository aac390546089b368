"""How peers get into a cluster, tested with whole clusters."""
