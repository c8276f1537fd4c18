"""Finds the trace that a call belongs to. This module never imports OpenTelemetry."""

import sys
from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar

OPENTELEMETRY = "opentelemetry.trace"
"""Hot paths skip tracing unless this module is in `sys.modules`."""

relayed: ContextVar[str | None] = ContextVar("relayed", default=None)
"""The traceparent passed to the enclosing `relaying` block; None outside such a block."""


def traceparent() -> str:
    """The caller's span, in the form of W3C Trace Context; "" if there is none."""
    if (parent := relayed.get()) is not None:
        return parent
    get_span = getattr(sys.modules.get(OPENTELEMETRY), "get_current_span", None)
    if get_span is None:  # OpenTelemetry is not imported, or is still being imported
        return ""
    context = get_span().get_span_context()
    if not context.is_valid:
        return ""
    return f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags:02x}"


@contextmanager
def relaying(parent: str) -> Generator[None]:
    """Make calls for another program: they carry its traceparent, and have no client spans."""
    token = relayed.set(parent)
    try:
        yield
    finally:
        relayed.reset(token)


@contextmanager
def untraced() -> Generator[None]:
    """Make calls outside any trace, so that appended events keep their metadata."""
    with relaying(""):
        yield
