"""Re-exports the classes in :mod:`replikv.testing.thread_peers` for programs that import them from this module."""

from replikv.testing.thread_peers import AsyncioPeers, ThreadPeers

__all__ = ["AsyncioPeers", "ThreadPeers"]
