"""OpenTelemetry tracing for writes to the map. Install it with ``pip install replikv[opentelemetry]``.

Job spans need only a global tracer provider. Their attributes are ``replikv.job.name``, ``replikv.job.due`` (in ISO
8601 format), ``replikv.job.attempt`` (starting at 1) and ``replikv.job.outcome``. Any outcome other than ``done`` sets
the span's status to error, with the exception's type and message but no traceback. Secrets are redacted. Spans that the
job creates are nested inside its span. The span ends when the job's function does, so if a thread ignores its timeout,
nothing is exported until the function returns.
"""

import contextlib
import functools
import inspect
import traceback
from collections.abc import Callable, Iterator
from typing import Any, Final, cast

try:
    from opentelemetry.trace import Span, SpanKind, StatusCode, Tracer, get_tracer
except ImportError as exc:
    raise ImportError(
        "replikv.opentelemetry needs the package opentelemetry-api: pip install opentelemetry-api"
    ) from exc

__all__ = ["traced"]


SINGLE_KEY_OPERATIONS: Final = ("put", "delete", "pop", "setdefault", "increment", "compare_and_set", "replace")
TRACED_OPERATIONS: Final = (*SINGLE_KEY_OPERATIONS, "delete_prefix", "update", "txn", "transact")
"""The operations that are traced."""


def traced[S](store: S, tracer: Tracer | None = None) -> S:
    """Return a view of the store that records an OpenTelemetry span for each write.

    The span ends when the local replica has applied the write.

    ``store`` can come from a ``replikv``, ``replikv.aio`` or ``replikv.blocking`` cluster, and may be scoped or typed.
    Neither the original store nor stores derived from the result are traced. Each span is named after its operation, as
    in ``replikv put``, and is a child of the caller's span. It records the key but never the value. An exception, a
    timeout or a cancellation marks the span as failed, although the write may still take effect. The error is recorded
    without secrets. ``tracer`` defaults to a tracer from the global provider.
    """
    # Imported here, so that importing this module loads neither trio nor the rest of replikv.
    from replikv.cluster.lowlevel import unwrapped  # noqa: PLC0415
    from replikv.store.lowlevel import runs, watches  # noqa: PLC0415

    redact = functools.partial(runs.masked_error, watches.underlying_store(cast("Any", unwrapped(store))))
    used = tracer or get_tracer("replikv")
    methods = {
        name: _traced(getattr(type(store), name), name, used, redact)
        for name in TRACED_OPERATIONS
        if hasattr(store, name)
    }
    kind = type(type(store).__name__, (type(store),), {"__slots__": (), **methods})
    clone: S = object.__new__(kind)
    for slot in {slot for base in kind.__mro__ for slot in getattr(base, "__slots__", ())} - {"__weakref__"}:
        setattr(clone, slot, getattr(store, slot))
    return clone


def _traced(method: Callable[..., Any], name: str, tracer: Tracer, redact: Callable[[str], str]) -> Callable[..., Any]:
    @contextlib.contextmanager
    def span(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Iterator[None]:
        attributes = {"db.system.name": "replikv", "db.operation.name": name}
        if name in SINGLE_KEY_OPERATIONS:
            attributes["replikv.key"] = str(args[0] if args else kwargs.get("key"))
        with tracer.start_as_current_span(
            f"replikv {name}",
            kind=SpanKind.CLIENT,
            attributes=attributes,
            record_exception=False,
            set_status_on_exception=False,
        ) as current:
            try:
                yield
            except BaseException as exc:  # a cancellation, or any error from the function passed to ``transact``
                if current.is_recording():
                    _record_failure(current, exc, redact)
                raise

    @functools.wraps(method)
    def call(self: Any, *args: Any, **kwargs: Any) -> Any:
        with span(args, kwargs):
            return method(self, *args, **kwargs)

    @functools.wraps(method)
    async def call_async(self: Any, *args: Any, **kwargs: Any) -> Any:
        with span(args, kwargs):
            return await method(self, *args, **kwargs)

    return call_async if inspect.iscoroutinefunction(method) else call


def _record_failure(span: Span, error: BaseException, redact: Callable[[str], str]) -> None:
    """Record an exception as OpenTelemetry does by default, but without the secrets of the store's cluster."""
    message, stacktrace = redact(str(error)), redact("".join(traceback.format_exception(error)))
    span.record_exception(error, {"exception.message": message, "exception.stacktrace": stacktrace})
    span.set_status(StatusCode.ERROR, f"{type(error).__name__}: {message}")
