"""Taking, sending and receiving snapshots.

Snapshots are written and restored in slices, and a replaced keyspace is freed a little on each tick.

A worker stores no snapshots, so it serializes its replica to send one. It never sends entries, and keeps only its last
few hundred.

A backup is a snapshot taken after a linearizable read. ``offline/restore.py`` turns it into the first snapshot of a new
cluster.
"""
