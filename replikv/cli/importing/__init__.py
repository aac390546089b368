"""Support for ``replikv import``: readers for third-party file formats, and writing to a running cluster."""
