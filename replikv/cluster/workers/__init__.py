"""Support for ``workers=True``: several worker processes on one host that share the same arguments."""
