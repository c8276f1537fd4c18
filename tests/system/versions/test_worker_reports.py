"""Version 0.3.0, which knows no losses, exchanges worker reports with the current code."""

from __future__ import annotations

from datetime import UTC, datetime

import msgspec
import pytest

from pyesdb.model.calls import monitoring as m
from pyesdb.model.calls import worker_reports as w
from pyesdb.model.calls.administration import Pull
from pyesdb.server.access.rights import Identity
from pyesdb.server.monitoring.workers import WorkerView
from pyesdb.wire import codec
from tests.support.versions.fixtures import Process, Start

pytestmark = pytest.mark.slow

NOW = datetime(2030, 1, 1, tzinfo=UTC)
IDENTITY = w.WorkerIdentity("w", "", "host", 1, "", NOW, ("notes",), (("counts", 0),))
STORE = w.ServedStore(
    "t", 1, (w.ProjectionProgress(7, loss="table", target=b"digest"),), losses=((0, "skipped"),)
)
RELEASED_STORE = w.ServedStore("t", 1, (w.ProjectionProgress(7),))


@pytest.fixture
def released(start: Start) -> Process:
    process = start("efccb35e")
    process("import msgspec; from pyesdb.wire import codec")
    process("from pyesdb.model.calls import monitoring as m")
    return process


def to_node(store: w.ServedStore) -> w.NodeWorkers:
    record = w.WorkerRecord(b"1", "app", IDENTITY, "running", NOW, is_partial=False, stores=[store])
    return w.NodeWorkers(NOW, [record])


def pass_through(released: Process, answer: object) -> bytes:
    """Let the release decode an answer, and encode it again."""
    data, name = codec.encode_answer(answer), type(answer).__name__
    return released(f"codec.encode_answer(msgspec.msgpack.decode({data!r}, type=m.{name}))")


def test_workers_and_servers_decode_each_others_reports(released: Process) -> None:
    data = codec.encode_request(Pull(bytes(16), [], report=w.WorkerReport(IDENTITY, [STORE])))
    pull = codec.decode_request(released(f"codec.encode_request(codec.decode_request({data!r}))"))
    assert pull == Pull(bytes(16), [], report=w.WorkerReport(IDENTITY, [RELEASED_STORE]))


def test_nodes_decode_each_others_workers(released: Process) -> None:
    data = pass_through(released, to_node(STORE))
    assert msgspec.msgpack.decode(data, type=w.NodeWorkers) == to_node(RELEASED_STORE)


def test_clients_and_servers_decode_each_others_overview(released: Process) -> None:
    data = codec.encode_request(m.DescribeWorkers(knows_incomplete=True))
    request = codec.decode_request(
        released(f"codec.encode_request(codec.decode_request({data!r}))")
    )
    assert isinstance(request, m.DescribeWorkers)
    view = WorkerView({"": to_node(STORE)}, {"t": 1}, Identity("admin"))
    data = pass_through(released, view.answer(request, lambda _: {}))
    overview = msgspec.msgpack.decode(data, type=m.WorkerOverview)
    assert (overview.projections[0].state, overview.losses) == ("outdated", [])
