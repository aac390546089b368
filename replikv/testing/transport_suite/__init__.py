"""Contract tests for transports. Subclass ``TransportSuite`` to run them against your own transport."""

from replikv.testing.transport_suite.suite import TransportSuite

__all__ = ["TransportSuite"]
