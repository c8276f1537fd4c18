"""OpenTelemetry's SDK for one test."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

PARENT = f"00-{'ab' * 16}-{'cd' * 8}-01"


class Traces:
    """Collects the spans of this process. A provider can be set only once, so this is a patch."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._exporter = InMemorySpanExporter()
        self._provider = TracerProvider(shutdown_on_exit=False)
        self._provider.add_span_processor(SimpleSpanProcessor(self._exporter))
        monkeypatch.setattr(trace, "get_tracer_provider", lambda: self._provider)

    @contextmanager
    def span(self, name: str = "request") -> Iterator[Any]:
        with self._provider.get_tracer("shop").start_as_current_span(name) as span:
            yield span

    def named(self, name: str, kind: str = "") -> list[Any]:
        spans = self._exporter.get_finished_spans()
        return [span for span in spans if span.name == name and kind in ("", span.kind.name)]

    def roots(self) -> list[str]:
        return [span.name for span in self._exporter.get_finished_spans() if not span.parent]

    def children(self, parent: Any) -> list[Any]:
        spans, id_ = self._exporter.get_finished_spans(), parent.context.span_id
        return [span for span in spans if span.parent and span.parent.span_id == id_]

    def path_to(self, span: Any) -> list[str]:
        """The names of a span's ancestors and of the span, from the root."""
        spans: Any = self._exporter.get_finished_spans()
        parents = [other for other in spans if span in self.children(other)]
        return [*(self.path_to(parents[0]) if parents else ()), span.name]


def header_of(context: Any) -> str:
    return f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags:02x}"
