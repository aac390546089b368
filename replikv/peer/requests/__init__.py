"""Calls that are waiting for an answer from the cluster: proposals, outcomes and ReadIndex."""
