"""Traces across the HTTP API, webhooks, batches and imports."""

import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select, transfer
from pyesdb.operations.webhook_consumer import Pusher
from pyesdb.operations.webhooks import Endpoint
from pyesdb.projections import Projection
from pyesdb.runtime.telemetry import spans
from pyesdb.server.access.rights import Identity
from pyesdb.worker import Worker
from tests.support.server.tools import serving
from tests.support.tracing import PARENT, Traces, header_of

pytestmark = pytest.mark.slow


@pytest.fixture
def database(tmp_path: Path) -> Iterator[pyesdb.Database]:
    with pyesdb.open(tmp_path / "data", durability="os", config={"record_traceparent": True}) as db:
        yield db


@pytest.mark.not_on(
    "siblings", reason="it reads the log or the spans of the server, which is in another process"
)
@pytest.mark.parametrize("has_sdk", [False, True])
def test_the_header_of_a_request_reaches_a_webhook(
    database: pyesdb.Database, monkeypatch: pytest.MonkeyPatch, *, has_sdk: bool
) -> None:
    traces, store = Traces(monkeypatch) if has_sdk else None, database.store()
    invalid = ["", '"', PARENT.upper(), PARENT.replace("ab", "00"), PARENT + "-1"]
    retry = PARENT.replace("ab", "12")
    with (
        serving(database, authenticate=lambda _: Identity("test")) as server,
        closing(HTTPConnection("127.0.0.1", server.port)) as client,
    ):
        for key, parent in [*enumerate([PARENT, *invalid]), (0, retry)]:
            headers = {"traceparent": parent, "tracestate": "a=1", "idempotency-key": f"key-{key}"}
            headers["content-type"] = "application/json"
            path = f"/api/v1/stores/default/stream/events?stream=s{key}"
            client.request("POST", path, '{"events": [{"type": "E"}]}', headers)
            response = client.getresponse()
            assert response.status == 200, response.read()
            response.read()
    stored = [event.metadata for event in store.read_all()]
    assert stored == [{"traceparent": PARENT, "tracestate": "a=1"}, *[{}] * len(invalid)]

    store.save_subscription("hook", select.stream("s0"))
    received = _push_once(store, "hook")
    if traces is None:
        assert received == [PARENT]
    else:
        (post,) = traces.named("POST")
        assert received == [header_of(post.context)]
        assert traces.path_to(post) == ["process hook", "POST"]
        assert header_of(traces.named("process hook")[0].parent) == PARENT
        assert header_of(traces.named("append default", "SERVER")[0].parent) == PARENT


def _push_once(store: pyesdb.Store, name: str) -> list[str]:
    received: list[str] = []

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["content-length"]))
            received.append(self.headers["traceparent"])
            assert self.headers["tracestate"] == "a=1"
            pusher.stop()
            self.send_response(204)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        thread = threading.Thread(target=server.handle_request, daemon=True)
        thread.start()
        with closing(Endpoint(f"http://127.0.0.1:{server.server_port}", [bytes(24)], 30)) as hook:
            pusher = Pusher(store, name, hook)
            pusher.run()
        thread.join()
    return received


@pytest.mark.parametrize("is_old", [False, True])
def test_the_span_of_a_batch_is_linked_to_the_trace_of_each_event(
    database: pyesdb.Database, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, *, is_old: bool
) -> None:
    traces, store, projection = Traces(monkeypatch), database.store(), Projection("orders")
    projection.on("E")(lambda tx, event: None)
    for _ in range(3):
        store.append("s", [NewEvent("E"), NewEvent("E")])
    if is_old:
        monkeypatch.setattr(spans, "JOIN_S", -60)
    projection.catch_up(store, tmp_path / "read.db")
    *joined, batch = traces.named("process orders")
    appends: Any = {span.context.span_id for span in traces.named("append default")}
    assert (batch.parent, batch.attributes["messaging.batch.message_count"]) == (None, 6)
    assert {link.context.span_id for link in batch.links} == appends
    assert {span.parent.span_id for span in joined} == (set() if is_old else appends)
    assert all(span.links[-1].context == batch.context for span in joined)


def test_a_handler_that_times_out_has_a_failed_span(
    database: pyesdb.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    traces, worker, released = Traces(monkeypatch), Worker(database), threading.Event()

    @worker.consumer("mail", select.stream("s"), timeout=0.01)
    def hang(store: pyesdb.Store, event: pyesdb.DeliveredEvent) -> None:
        released.wait()

    database.store().append("s", NewEvent("E"))
    with pytest.raises(pyesdb.DeadlineExceeded):
        worker.run_until_idle()
    released.set()
    assert traces.named("process mail")[0].attributes["error.type"] == "deadline_exceeded"


def test_copied_events_keep_their_metadata(
    database: pyesdb.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, target = database.store(), database.create_store("target")
    source.append("s", NewEvent("E"))
    with Traces(monkeypatch).span():
        transfer.copy_events(source, target)
    assert [event.metadata for event in target.read("s")] == [{}]


def test_a_program_without_opentelemetry_does_not_import_it() -> None:
    program = """
import sys, pyesdb, pyesdb.worker
with pyesdb.open(":memory:", config={"record_traceparent": True}) as db:
    db.store().save_subscription("all", pyesdb.select.stream("s"))
    db.store().append("s", pyesdb.NewEvent("E"))
    consumer = db.store().consume("all")
    consumer.run(lambda event: consumer.stop())
assert "opentelemetry" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
