"""Several worker processes of one machine with the same arguments: ``workers=True``."""
