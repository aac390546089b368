"""Taking, sending and receiving snapshots."""
