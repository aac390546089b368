"""Cluster membership: identities, addresses, voters and membership changes."""
