"""Forwards to :mod:`replikv.testing.thread_peers`, for programs that import these classes from here."""

from replikv.testing.thread_peers import AsyncioPeers, ThreadPeers

__all__ = ["AsyncioPeers", "ThreadPeers"]
