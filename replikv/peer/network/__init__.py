"""Peer-to-peer communication on top of the transport: messages, fragments, size limits and connection handling."""
