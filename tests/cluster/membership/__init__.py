"""How peers enter a cluster, stay in it, and leave it."""
