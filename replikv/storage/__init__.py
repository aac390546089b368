"""A peer's durable state: the write-ahead log, snapshots and file system access.

The code in this package is blocking, and does not depend on trio.
"""
