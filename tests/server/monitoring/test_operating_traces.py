"""Traces through a server, for applications that use OpenTelemetry."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import pyesdb
from pyesdb.projections import Projection
from pyesdb.projections.checkpoints.checkpoint import Checkpoint
from pyesdb.server.monitoring import metrics
from pyesdb.server.monitoring.spans import tracer
from pyesdb.testing import frozen_clock
from pyesdb.worker import Worker
from tests.support.contract.remote import Serving
from tests.support.tracing import Traces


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


@dataclass
class FailingProvider(trace.TracerProvider):
    """Has no hash, like Logfire's provider. Its tracer and its spans fail in one method."""

    failing: str

    def get_tracer(self, *_: Any, **__: Any) -> Any:
        tracer = Mock()
        span = tracer.start_span.return_value = Mock(trace.Span)
        span.get_span_context.return_value = trace.SpanContext(1, 1, is_remote=False)
        if self.failing == "get_tracer":
            raise RuntimeError
        owner = tracer if self.failing == "start_span" else span
        getattr(owner, self.failing).side_effect = RuntimeError
        return tracer


@pytest.mark.slow
@pytest.mark.parametrize(
    "failing", ["get_tracer", "start_span", "get_span_context", "set_attribute", "end"]
)
def test_no_error_of_a_tracing_library_fails_a_call(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, failing: str
) -> None:
    provider = FailingProvider(failing)
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    with closing(Serving(pyesdb.open(tmp_path / "data"))) as server, pyesdb.open(server.url) as db:
        store, handled = db.create_store("acme", record_traceparent=True), []
        store.append("s", pyesdb.NewEvent("E"))
        with pytest.raises(pyesdb.WrongExpectedVersion):
            store.append("s", pyesdb.NewEvent("E"), expected=7)
        worker = Worker(db, prefix="acme")
        worker.consumer("mail", pyesdb.select.everything, after=0)(lambda _, e: handled.append(e))
        worker.run_until_idle()
        assert len(handled) == 1


@pytest.mark.slow
def test_polls_and_bookkeeping_start_no_trace(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    traces, projection, begin = Traces(monkeypatch), Projection("orders"), Checkpoint.insert
    projection.on("E")(lambda *_: None)

    async def insert_with_a_span(*arguments: Any, **options: Any) -> Any:
        with traces.span("INSERT"):  # as an instrumented driver does
            statements.append(1)
            return await begin(*arguments, **options)

    statements: list[int] = []
    monkeypatch.setattr(Checkpoint, "insert", insert_with_a_span)
    with closing(Serving(pyesdb.open(tmp_path / "data"))) as server, pyesdb.open(server.url) as db:
        store, worker = db.create_store("acme", record_traceparent=True), Worker(db, prefix="acme")
        worker.consumer("mail", pyesdb.select.everything)(lambda *_: None)
        worker.projection(projection, into=str(tmp_path / "worker.db"))
        worker.run_until_idle()
        before = len(traces.roots())
        store.append("s", pyesdb.NewEvent("E"))
        worker.run_until_idle()
        projection.catch_up(store, str(tmp_path / "own.db"))
    assert statements
    assert "INSERT" not in traces.roots()
    assert [name for name in traces.roots()[before:] if "subscription" not in name] == [
        "append acme"
    ]
    assert len(traces.named("process orders")) == 2


@pytest.mark.slow
def test_a_deferred_event_starts_a_new_trace(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    traces = Traces(monkeypatch)
    with frozen_clock(datetime.now(UTC)) as clock, pyesdb.open(tmp_path / "data") as db:
        store, worker = db.create_store("acme", record_traceparent=True), Worker(db, prefix="acme")
        worker.consumer("timer", pyesdb.select.everything, delay=60)(lambda *_: None)
        worker.run_until_idle()
        store.append("s", pyesdb.NewEvent("E"))
        worker.run_until_idle()
        clock.move(seconds=61)
        worker.run_until_idle()
    (span,), (append,) = traces.named("process timer"), traces.named("append acme")
    assert (span.parent, span.links[0].context.span_id) == (None, append.context.span_id)
