"""Peer monitoring: status, metrics, health tracking and ``doctor()`` findings."""
