"""Offline tools for backups and for the data directories of stopped peers: restore, export and quorum recovery."""
