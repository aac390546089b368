"""A peer's durable state: the write-ahead log, snapshots and file system access. Blocking code that needs no trio."""
