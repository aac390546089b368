"""Records each run of a job as an OpenTelemetry span, if the application uses OpenTelemetry."""

import contextlib
import sys
from typing import TYPE_CHECKING

from replikv.recipes.runs import Run

if TYPE_CHECKING:
    from opentelemetry.trace import Span

__all__ = ["RunSpan"]


class RunSpan:
    """The span of one run. Start and end it where the function runs, because an exporter may block.

    A scheduled run starts its own trace. Otherwise, it would belong to whatever span started the cluster.
    """

    def __init__(self) -> None:
        self._span: Span | None = None

    def start(self, run: Run, *, is_root: bool) -> None:
        """Start the span."""
        if "opentelemetry.trace" in sys.modules:
            from opentelemetry import context, trace  # noqa: PLC0415 - the dependency is optional

            attributes: dict[str, str | int] = {
                "replikv.job.name": run.name,
                "replikv.job.due": run.due.isoformat(),
                "replikv.job.attempt": run.attempt,
            }
            parent = context.Context() if is_root else None
            self._span = trace.get_tracer("replikv").start_span(f"job {run.name}", parent, attributes=attributes)

    def current(self) -> contextlib.AbstractContextManager[object]:
        """Return a context manager in which new spans are children of this one."""
        if self._span is None:
            return contextlib.nullcontext()
        from opentelemetry import trace  # noqa: PLC0415 - the dependency is optional

        return trace.use_span(self._span, record_exception=False, set_status_on_exception=False)

    def end(self, outcome: str, error: str) -> None:
        """End the span. ``error`` must not contain secrets. Repeated calls do nothing."""
        span, self._span = self._span, None
        if span is not None:
            from opentelemetry import trace  # noqa: PLC0415 - the dependency is optional

            span.set_attribute("replikv.job.outcome", outcome)
            if outcome != "done":
                span.set_status(trace.StatusCode.ERROR, error or outcome)
            span.end()
