"""The spans of calls, handlers and webhooks, named by OpenTelemetry's semantic conventions.

Invariants: OpenTelemetry is used only if the application has imported it and set a provider. No
span has an event's data or an error's message, which may quote data.
"""

from __future__ import annotations

import re
import sys
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import cache, lru_cache
from typing import TYPE_CHECKING, Any

from pyesdb.model import commands as c
from pyesdb.model.errors import PyesdbError
from pyesdb.model.events import RecordedEvent, raw_metadata
from pyesdb.model.traceparents import traceparent_in
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.runtime.telemetry.tracing import OPENTELEMETRY, relayed

if TYPE_CHECKING:
    from collections.abc import Generator, Sequence

    from opentelemetry.trace import Span, SpanContext, Tracer, TracerProvider

SpanBlock = AbstractContextManager[None, Any]
NO_SPAN: SpanBlock = nullcontext()
JOIN_S = 3600
"""Older events link to their trace instead of joining it, so a replay reopens no old traces."""
_LINKS_MAX = 127
"""The SDK keeps 128 links by default, and one may be needed for the enclosing span."""


def _tracer() -> Tracer | None:
    trace: Any = sys.modules.get(OPENTELEMETRY)
    if not hasattr(trace, "get_tracer_provider"):  # another thread may be importing the module
        return None
    return _tracer_of(trace.get_tracer_provider())


@lru_cache(maxsize=1)
def _tracer_of(provider: TracerProvider) -> Tracer | None:
    from opentelemetry.trace import NoOpTracerProvider, ProxyTracerProvider

    is_off = isinstance(provider, (ProxyTracerProvider, NoOpTracerProvider))
    return None if is_off else provider.get_tracer("pyesdb")


@contextmanager
def _use_span(span: Span, *, is_current: bool = True) -> Generator[None]:
    """End a span after the block. If the block raises, record the error's type."""
    from opentelemetry import context, trace

    token = context.attach(trace.set_span_in_context(span)) if is_current else None
    try:
        yield
    except BaseException as error:
        _record_error(span, error)
        raise
    finally:
        if token is not None:
            context.detach(token)
        span.end()


def _record_error(span: Span, error: BaseException) -> None:
    from opentelemetry import trace

    kind = error.code if isinstance(error, PyesdbError) else type(error).__qualname__
    span.set_attribute("error.type", kind)
    span.set_status(trace.StatusCode.ERROR)


def fail_current_span(error: BaseException) -> None:
    """Record an error that is not raised through the span's block."""
    if has_provider():
        from opentelemetry import trace

        _record_error(trace.get_current_span(), error)


def has_provider() -> bool:
    """True if the application records spans. This check takes over a microsecond."""
    return _tracer() is not None


def is_in_span() -> bool:
    """True if the caller has a current span."""
    trace: Any = sys.modules.get(OPENTELEMETRY)
    try:
        return trace.get_current_span() is not trace.INVALID_SPAN
    except AttributeError:  # OpenTelemetry is not imported, or is still being imported
        return False


def call_span(request: object, store_id: str = "") -> SpanBlock:
    """Return the span of a command, query, job or administrative request.

    Only a change starts a trace. Otherwise each poll of an idle worker would start a trace.
    """
    if OPENTELEMETRY not in sys.modules or relayed.get() is not None:
        return NO_SPAN
    is_change = getattr(request, "CHANGES", False) or isinstance(request, c.Base)
    if not (is_change or is_in_span()) or (tracer := _tracer()) is None:
        return NO_SPAN
    from opentelemetry import trace

    operation = _operation_name(type(request).__name__)
    store_id = store_id or getattr(request, "store_id", "")
    parts = request.appends if isinstance(request, c.AppendEvents) else ()
    target = parts[0] if len(parts) == 1 else request
    values: dict[str, object] = {
        "db.system.name": "pyesdb",
        "db.operation.name": operation,
        "db.namespace": store_id,
        "db.collection.name": getattr(target, "stream", ""),
    }
    attributes = {key: value for key, value in values.items() if isinstance(value, str) and value}
    name = f"{operation} {attributes.get('db.namespace', '')}".rstrip()
    return _use_span(tracer.start_span(name, kind=trace.SpanKind.CLIENT, attributes=attributes))


@cache
def _operation_name(class_name: str) -> str:
    if class_name == c.AppendEvents.__name__:
        return "append"
    return re.sub("(?<=.)(?=[A-Z])", "_", class_name).lower()


def webhook_span(host: str, port: int) -> SpanBlock:
    """Return the span of a webhook's request. Omits the URL's path, which may be secret."""
    if (tracer := _tracer()) is None:
        return NO_SPAN
    from opentelemetry.trace import SpanKind

    attributes = {"http.request.method": "POST", "server.address": host, "server.port": port}
    return _use_span(tracer.start_span("POST", kind=SpanKind.CLIENT, attributes=attributes))


def process_span(name: str, events: Sequence[RecordedEvent]) -> SpanBlock:
    """Return the span in which a subscription or a projection handles events of one store."""
    tracer = _tracer() if OPENTELEMETRY in sys.modules and events else None
    return NO_SPAN if tracer is None else _use_all_spans(tracer, name, events)


@contextmanager
def _use_all_spans(tracer: Tracer, name: str, events: Sequence[RecordedEvent]) -> Generator[None]:
    """Open a span in each recent append's trace, because a span can have only one parent."""
    appends: dict[str, list[RecordedEvent]] = {}
    for event in events:
        appends.setdefault(traceparent_in(raw_metadata(event)), []).append(event)
    oldest_s = now_us() / 1e6 - JOIN_S
    origins = [origin for origin in appends if origin]
    recent = [origin for origin in origins if appends[origin][-1].created.timestamp() >= oldest_s]
    parent = recent.pop() if recent and len(appends) == 1 else ""
    with ExitStack() as stack:
        stack.enter_context(_use_span(_start_process_span(tracer, name, events, parent, origins)))
        for origin in recent:
            span = _start_process_span(tracer, name, appends[origin], origin, [origin])
            stack.enter_context(_use_span(span, is_current=False))
        yield


def _start_process_span(
    tracer: Tracer, name: str, events: Sequence[RecordedEvent], parent: str, origins: list[str]
) -> Span:
    from opentelemetry import trace

    links, context = [trace.Link(_parse(origin)) for origin in origins[:_LINKS_MAX]], None
    if parent:
        context = trace.set_span_in_context(trace.NonRecordingSpan(_parse(parent)))
        if (enclosing := trace.get_current_span().get_span_context()).is_valid:
            links.append(trace.Link(enclosing))
    attributes = _process_attributes(name, events)
    return tracer.start_span(f"process {name}", context, trace.SpanKind.CONSUMER, attributes, links)


def _parse(traceparent: str) -> SpanContext:
    from opentelemetry.trace import SpanContext, TraceFlags

    _, trace_id, span_id, flags = (int(field, 16) for field in traceparent.split("-"))
    return SpanContext(trace_id, span_id, is_remote=True, trace_flags=TraceFlags(flags))


def _process_attributes(name: str, events: Sequence[RecordedEvent]) -> dict[str, str | int]:
    last = events[-1]
    attributes: dict[str, str | int] = {
        "messaging.system": "pyesdb",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.name": last.store,
        "messaging.consumer.group.name": name,
        "pyesdb.position": last.position,
    }
    if len(events) > 1:
        return attributes | {"messaging.batch.message_count": len(events)}
    if attempt := getattr(last, "attempt", 0):
        attributes["pyesdb.attempt"] = attempt
    return attributes | {"messaging.message.id": str(last.id), "pyesdb.event_type": last.type}
