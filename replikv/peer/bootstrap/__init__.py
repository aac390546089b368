"""How this peer gets into a cluster: static bootstrap, ``expect=``, discovery, joining, rejoining and recovery."""
