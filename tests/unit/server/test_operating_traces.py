"""Traces through a server, for applications that use OpenTelemetry."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import pyesdb
from pyesdb.server.monitoring import metrics
from pyesdb.server.monitoring.spans import tracer
from tests.support.contract.remote import Serving


@pytest.fixture
def spans(monkeypatch: pytest.MonkeyPatch) -> Iterator[InMemorySpanExporter]:
    """What the server records. A process has one provider for ever, so this one is not set."""
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(metrics, "tracer", lambda: provider.get_tracer("pyesdb"))
    yield exporter
    provider.shutdown()


def test_a_call_belongs_to_the_trace_of_its_caller(
    spans: InMemorySpanExporter, tmp_path: Path
) -> None:
    server = Serving(pyesdb.open(tmp_path / "data"))
    try:
        with pyesdb.open(server.url) as db:
            store = db.create_store("acme")
            with TracerProvider().get_tracer("shop").start_as_current_span("order") as order:
                store.append("s", pyesdb.NewEvent("E"))
                with pytest.raises(pyesdb.WrongExpectedVersion):
                    store.append("s", pyesdb.NewEvent("E"), expected=7)

        async def append() -> None:
            async with pyesdb.open_async(server.url) as db:
                await db.store("acme").append("s", pyesdb.NewEvent("E"))

        asyncio.run(append())
    finally:
        server.close()
    first, refused, alone = [s for s in spans.get_finished_spans() if s.name == "append acme"]
    for found in (first, refused):
        assert found.parent is not None
        assert found.parent.span_id == order.get_span_context().span_id
        assert found.context.trace_id == order.get_span_context().trace_id
    assert first.status.is_ok or first.status.is_unset
    assert (refused.attributes or {})["error.type"] == "wrong_expected_version"
    assert alone.parent is None


def test_without_a_collector_there_are_no_spans() -> None:
    assert isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider)
    assert tracer() is None
