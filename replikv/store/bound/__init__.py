"""Settings objects that follow the map: ``cluster.bind``."""
