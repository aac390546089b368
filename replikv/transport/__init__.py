"""Transports carry frames between peers. Includes the interface, a TCP transport and an in-memory one for tests."""
