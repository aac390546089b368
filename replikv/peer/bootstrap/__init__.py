"""Cluster entry: static bootstrap, ``expect=``, discovery, joining, rejoining and quorum recovery."""
