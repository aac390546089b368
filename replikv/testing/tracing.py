"""Re-exports ``Tracer`` and ``tracing`` from :mod:`replikv.testing.traces` for backward compatibility."""

from replikv.testing.traces import Tracer, tracing

__all__ = ["Tracer", "tracing"]
