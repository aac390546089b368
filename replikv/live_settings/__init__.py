"""Settings objects that stay in sync with the map (``cluster.bind``)."""
