"""One trace from a request to the read model, recorded by OpenTelemetry's SDK."""

from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from opentelemetry import trace
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

import pyesdb
from pyesdb import Append, NewEvent, StreamState, select
from pyesdb.projections import AsyncProjection, Projection
from pyesdb.worker import AsyncWorker, Worker
from tests.support.contract.faces import Driven
from tests.support.tracing import PARENT, Traces, header_of
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def traces(monkeypatch: pytest.MonkeyPatch) -> Traces:
    return Traces(monkeypatch)


@pytest.fixture
def shop(db: Any) -> Any:
    return db.create_store("shop", record_traceparent=True)


@pytest.mark.not_on(
    "processes", reason="it reads the log or the spans of the server, which is in another process"
)
def test_one_trace_leads_from_the_request_to_the_read_model(
    db: Any, shop: Any, face: Any, traces: Traces, tmp_path: Path
) -> None:
    is_async = isinstance(db, Driven)
    worker: Any = AsyncWorker(db._target, prefix="shop") if is_async else Worker(db, prefix="shop")
    projection: Any = AsyncProjection("orders") if is_async else Projection("orders")
    projection.setup(lambda tx: tx.execute("CREATE TABLE IF NOT EXISTS confirmed (n)"))
    projection.owns("confirmed", store=None)

    @worker.consumer("confirmations", select.event_type("Ordered"), timeout=20)
    def confirm(store: Any, event: Any) -> Any:
        return store.append("order", NewEvent("Confirmed"), command_id=event.effect_id("confirm"))

    @projection.on("Confirmed")
    def insert(tx: Any, event: Any) -> None:
        with traces.span("INSERT"):
            tx.execute("INSERT INTO confirmed VALUES (1)")

    worker.projection(projection, into=str(tmp_path / "read.db"))
    worker = Driven(db._runner, worker) if is_async else worker
    worker.run_until_idle()
    with traces.span():
        shop.append("order", NewEvent("Ordered"))
    worker.run_until_idle()

    path = ["request", "append shop", "process confirmations", "append shop", "process orders"]
    assert [traces.path_to(span) for span in traces.named("INSERT")] == [[*path, "INSERT"]]
    if getattr(face, "remote", False):
        until(lambda: all(map(traces.children, traces.named("append shop", "CLIENT"))))
        served = {
            tuple(traces.path_to(span)[:-1]) for span in traces.named("append shop", "SERVER")
        }
        assert served == {tuple(path[:2]), tuple(path[:4])}


def test_calls_create_spans_and_store_no_traceparent_by_default(
    db: Any, face: Any, traces: Traces
) -> None:
    with traces.span() as request:
        store = db.create_store("shop")
        store.append("s", NewEvent("E"))
        with pytest.raises(pyesdb.WrongExpectedVersion):
            store.delete_stream("s", expected=7)
        assert store.read("s").first().metadata == {}
        store.read_all().to_list()
        store.version("s")
        store.verify()
    calls = [span for span in traces.children(request) if span.kind.name == "CLIENT"]
    names = "create_store append delete_stream read_stream read_all last_version verify"
    assert [span.name for span in calls] == [f"{name} shop" for name in names.split()]
    assert [span for span in calls if not span.status.is_ok] == [calls[2]]
    assert calls[2].attributes["error.type"] == "wrong_expected_version"
    assert calls[1].attributes["db.collection.name"] == "s"
    assert {"server.port" in span.attributes for span in calls} == {getattr(face, "remote", False)}

    store.version("s")
    store.append("s", NewEvent("E"))
    assert len(traces.named("last_version shop", "CLIENT")) == 1
    assert len(traces.named("append shop", "CLIENT")) == 2


def test_a_retry_under_another_span_is_a_duplicate(db: Any, shop: Any, traces: Traces) -> None:
    event, command_id = NewEvent("E", metadata={"user": "ada"}, id=uuid4()), uuid4()
    for attempt in range(3):
        with traces.span():
            results = [
                shop.append("by-command", event, command_id=command_id),
                shop.append("by-version", event, expected=StreamState.NO_STREAM),
                shop.append("by-id", event),
                shop.append_many([Append("a", event), Append("b", event)]),
            ]
        assert [result.duplicate for result in results] == [attempt > 0] * 4
        db.update_store("shop", record_traceparent=attempt == 0)
    first = header_of(traces.named("append shop", "CLIENT")[0].context)
    assert shop.read("by-command").first().metadata == {"user": "ada", "traceparent": first}
    assert not shop.append("by-id", NewEvent("E", metadata={"user": "bo"}, id=event.id)).duplicate
    assert shop.verify().ok


def test_a_retry_does_not_restore_redacted_values(db: Any) -> None:
    shop = db.create_store("shop", record_traceparent=True, allow_redaction=True)
    for stream, metadata in {"a": None, "b": {"traceparent": "***"}}.items():
        event = NewEvent("E", {"name": "Ada"}, id=uuid4())
        shop.append(stream, event)
        shop.redact(select.stream(stream), data={"name": "***"}, metadata=metadata, reason="asked")
        assert shop.append(stream, event).duplicate


def test_a_traceparent_is_not_added_if_one_exists_or_the_event_would_be_too_large(db: Any) -> None:
    shop = db.create_store("shop", record_traceparent=True, max_event_bytes=200)
    shop.append("s", NewEvent("E", metadata={"traceparent": PARENT}))
    shop.append("s", NewEvent("E", bytes(160)))
    shop.append("s", NewEvent("E"))
    own, large, small = [event.metadata for event in shop.read("s")]
    assert (own, large, list(small)) == ({"traceparent": PARENT}, {}, ["traceparent"])


def test_each_attempt_of_a_consumer_is_a_span(shop: Any, traces: Traces) -> None:
    shop.save_subscription("mail", select.stream("s"))
    shop.append("s", NewEvent("E", metadata={"traceparent": PARENT}))

    def send(event: pyesdb.DeliveredEvent) -> None:
        if event.attempt == 1:
            raise ValueError("ada@example.com")
        consumer.stop()

    consumer = shop.consume("mail")
    consumer.run(send)
    failed, handled = traces.named("process mail", "CONSUMER")
    assert header_of(failed.parent) == header_of(handled.links[0].context) == PARENT
    assert failed.attributes["error.type"] == "ValueError"
    assert "ada@" not in failed.to_json()
    assert (handled.status.is_ok, handled.attributes["pyesdb.attempt"]) == (True, 2)


def test_a_tracestate_reaches_the_handler(shop: Any, traces: Traces) -> None:
    shop.save_subscription("mail", select.stream("s"))
    event = NewEvent("E", id=uuid4())
    for state in "a=1,b=2", "a=3":
        headers = {"traceparent": PARENT, "tracestate": state}
        remote = trace.get_current_span(TraceContextTextMapPropagator().extract(headers))
        with trace.use_span(remote):
            assert shop.append("s", event).duplicate == (state == "a=3")
    assert shop.read("s").first().metadata["tracestate"] == "a=1,b=2"
    consumer = shop.consume("mail")
    consumer.run(lambda _: consumer.stop())
    assert traces.named("process mail")[0].context.trace_state.to_header() == "a=1,b=2"


def test_only_a_change_joins_the_trace_of_a_request_that_has_ended(
    shop: Any, traces: Traces
) -> None:
    shop.save_subscription("work", select.everything, after=0)
    with traces.span() as request:
        pass
    with trace.use_span(request), shop.consume("work") as consumer:
        assert list(shop.read_all()) == []
        shop.append("order", NewEvent("Ordered"))
        consumer.ack(consumer.get(timeout=60))
    assert [span.name for span in traces.children(request)] == ["append shop"]
