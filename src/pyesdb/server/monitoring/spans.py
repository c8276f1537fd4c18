"""Records a span for each client call, if OpenTelemetry is installed and configured."""

from __future__ import annotations

from typing import TYPE_CHECKING

from pyesdb.runtime.telemetry.clock import now_us

if TYPE_CHECKING:
    from opentelemetry.trace import Tracer


def tracer() -> Tracer | None:
    """Return the tracer of this process, or None if none is configured."""
    try:
        from opentelemetry import trace
    except ImportError:
        return None
    if isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider):  # none was configured
        return None
    return trace.get_tracer("pyesdb")


def record(
    to: Tracer, operation: str, store_id: str, traceparent: str, seconds: float, code: str
) -> None:
    """Record a finished call as a span in the client's trace."""
    from opentelemetry.trace import SpanKind, Status, StatusCode
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    end = now_us() * 1000
    span = to.start_span(
        f"{operation} {store_id}".rstrip(),
        context=TraceContextTextMapPropagator().extract({"traceparent": traceparent}),
        kind=SpanKind.SERVER,
        attributes={
            "db.system.name": "pyesdb",
            "db.operation.name": operation,
            "db.namespace": store_id,
        },
        start_time=end - int(seconds * 1e9),
    )
    if code:
        span.set_attribute("error.type", code)
        span.set_status(Status(StatusCode.ERROR))
    span.end(end)
