"""Traces of applications that use OpenTelemetry. This package does not depend on it.

A client sends its current span with each call, and the server records a span for the call.
"""

import sys


def traceparent() -> str:
    """The caller's span, in the form of W3C Trace Context; "" if there is none."""
    trace = sys.modules.get("opentelemetry.trace")
    get_span = getattr(trace, "get_current_span", None)
    if get_span is None:  # the application does not use it, or another thread is importing it
        return ""
    context = get_span().get_span_context()
    if not context.is_valid:
        return ""
    return f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags:02x}"
