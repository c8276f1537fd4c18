"""How a server merges the workers' reports: replacements, losses, and who sees an error's text."""

from datetime import UTC, datetime
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from pyesdb.engine.node.catalog.tokens import TokenRecord
from pyesdb.model.calls import monitoring as m
from pyesdb.model.calls import worker_reports as w
from pyesdb.model.erasures import ErasureTimes
from pyesdb.model.losses import explain_loss
from pyesdb.server.access.rights import Identity
from pyesdb.server.monitoring.workers import WorkerView

NOW = datetime(2030, 1, 1, tzinfo=UTC)
ADMIN = Identity("admin")
FAILURE = w.ProjectionFailure(
    "ValueError: globex at postgresql://app:secret@db", NOW, w.FailedEvent(7, "Paid", "order-1")
)


def worker(state: Any, token: str = "app", name: str = "w", **progress: Any) -> w.WorkerRecord:
    """A worker with the consumer `notes` and the projection `counts`, in the store `t`."""
    identity = w.WorkerIdentity(name, "", "host", 1, "", NOW, ("notes",), (("counts", 0),))
    losses = progress.pop("losses", ())
    store = w.ServedStore("t", 1, (w.ProjectionProgress(1, **progress),), losses=losses)
    return w.WorkerRecord(b"", token, identity, state, NOW, is_partial=False, stores=[store])


def describe(
    *records: w.WorkerRecord, reader: Identity = ADMIN, erased: int | None = 0, **query: Any
) -> m.WorkerOverview:
    """`erased` is the time of the store's last erasure. None: the store does not answer."""

    def summarize(_: object) -> Any:
        return {} if erased is None else {"t": Mock(erasures={b"type": ErasureTimes(0, erased)})}

    def find_token(name: str) -> TokenRecord:
        return TokenRecord(name, 1, b"", ("*",), ("read",), None, 0, removed=name == "removed")

    numbered = [replace(record, id=bytes([index])) for index, record in enumerate(records)]
    view = WorkerView({"": w.NodeWorkers(NOW, numbered)}, {"t": 1}, reader, find_token)
    query.setdefault("knows_incomplete", True)
    return view.answer(m.DescribeWorkers(**query), lambda _: {}, summarize)


@pytest.mark.parametrize("name", ["w", "renamed"])
@pytest.mark.parametrize(
    ("state", "tokens", "targets", "is_replaced"),
    [
        ("gone", ("app", "app"), (b"a", b"a"), True),
        ("gone", ("app", "app"), (b"", b"a"), True),  # the first location is not known
        ("gone", ("app", "app"), (b"a", b""), True),
        ("gone", ("app", "app"), (b"a", b"b"), False),
        ("gone", ("app", "analyst"), (b"a", b"a"), False),
        ("silent", ("app", "analyst"), (b"", b""), False),
        ("stopped", ("app", "analyst"), (b"a", b"b"), False),
        ("gone", ("removed", "new"), (b"a", b"a"), True),
        ("gone", ("removed", "analyst"), (b"a", b"b"), False),
        ("stopped", ("removed", "analyst"), (b"a", b"b"), True),
    ],
)
def test_only_a_worker_with_the_same_token_and_read_model_replaces_an_ended_one(
    name: str, state: str, tokens: tuple[str, str], targets: tuple[bytes, bytes], is_replaced: bool
) -> None:
    ended = worker(state, tokens[0], target=targets[0])
    overview = describe(ended, worker("running", tokens[1], name, target=targets[1]))
    found = overview.projections[0].state, sum(row.unserved for row in overview.workers)
    assert found == (("current", 0) if is_replaced else ("unserved", 1))


def test_a_consumer_with_another_token_replaces_none() -> None:
    def consumer(state: str, token: str) -> w.WorkerRecord:
        record = worker(state, token)
        identity = replace(record.identity, projections=())
        return replace(record, identity=identity, stores=[w.ServedStore("t", 1, ())])

    for token, unserved in ("app", 0), ("other", 1):
        overview = describe(consumer("gone", "app"), consumer("running", token))
        assert sum(row.unserved for row in overview.workers) == unserved


@pytest.mark.parametrize("kind", ["table", "scavenged", "novel"])
@pytest.mark.parametrize("state", ["running", "gone", "stopped"])
def test_a_store_with_a_loss_needs_attention_beside_a_healthy_read_model(
    kind: str, state: str
) -> None:
    records = worker("running", target=b"b"), worker(state, loss=kind, target=b"a")
    overview = describe(*records, show="attention")
    assert [(row.state, row.loss) for row in overview.projections] == [("incomplete", kind)]
    assert overview.summaries["counts"]["current"] == 0
    assert overview.troubled_stores == {"t": "incomplete"}
    assert overview.losses == [m.LossRow("counts", kind, 1, ["t"])]


@pytest.mark.parametrize("kind", ["checkpoints", "history"])
def test_a_loss_that_stops_a_projection_is_incomplete_in_the_console_and_failing_in_the_api(
    kind: str,
) -> None:
    def list_words(overview: m.WorkerOverview) -> tuple[object, ...]:
        counted = [state for state, count in overview.summaries["counts"].items() if count]
        failing = sum(row.failing for row in overview.workers)
        return overview.projections[0].state, overview.troubled_stores["t"], counted, failing

    stopped = worker("running", loss=kind, failure=FAILURE)
    assert list_words(describe(stopped)) == ("incomplete", "incomplete", ["incomplete"], 0)
    assert [describe(stopped, show=state).total for state in ("incomplete", "failing")] == [1, 0]
    failing = ("failing", "failing", ["failing"], 1)
    assert list_words(describe(stopped, knows_incomplete=False)) == failing
    other = worker("running", "analyst", failure=FAILURE)
    assert list_words(describe(stopped, other)) == list_words(describe(other, stopped)) == failing
    assert list_words(describe(worker("running", loss="table", failure=FAILURE))) == failing


def test_a_loss_is_counted_once_and_no_failure_hides_it() -> None:
    lossy = worker("running", loss="table", losses=((0, "skipped"), (9, "undeclared")))
    overview = describe(lossy, lossy, worker("running", "analyst", failure=FAILURE))
    found = [(row.name, row.kind, row.stores) for row in overview.losses]
    assert found == [("counts", "table", 1), ("notes", "skipped", 1)]
    assert describe(lossy, reader=Identity("other", ("u",), frozenset({"read"}))).losses == []


def test_the_loss_of_a_replaced_or_superseded_worker_no_longer_counts() -> None:
    ended = worker("gone", name="old", loss="table", losses=((0, "skipped"),))
    superseded = worker("running", loss="table", failure=replace(FAILURE, is_superseded=True))
    assert len(describe(ended).losses) == 2
    overview = describe(ended, superseded, worker("running"))
    assert (overview.losses, overview.troubled_stores) == ([], {})


def test_a_released_client_gets_only_the_states_that_it_can_decode() -> None:
    overview = describe(worker("running", loss="table"), knows_incomplete=False, show="outdated")
    assert b"incomplete" not in msgspec.json.encode(overview)
    assert (overview.projections[0].state, overview.summaries["counts"]["outdated"]) == (
        "outdated",
        1,
    )


def test_a_remedy_quotes_the_name_and_has_advice_for_an_unknown_kind() -> None:
    assert explain_loss("skipped", "a; {b}", ["t", "u"]).command.endswith("-loss 'a; {b}'")
    assert explain_loss("scavenged", "a", ["t"]).command.endswith("--accept-loss a --store t")
    assert explain_loss("novel", "counts", ["t"]).command.endswith("--status")


@pytest.mark.parametrize(
    ("reader", "sees_text"),
    [
        (ADMIN, True),
        (Identity("app", ("t",), frozenset({"read"})), True),
        (Identity("tenant", ("t",), frozenset({"read", "write", "manage"})), False),
        (Identity("prometheus", ("*",), frozenset({"read"})), False),
    ],
)
def test_only_administrators_and_the_workers_token_see_an_errors_text(
    reader: Identity, sees_text: bool
) -> None:
    record = worker("running", failure=FAILURE)
    failure: Any = describe(record, reader=reader).projections[0].failure
    text = "ValueError: globex at postgresql://***@db" if sees_text else "ValueError"
    assert (failure.error, failure.event.position) == (text, 7)
    assert describe(record, reader=reader, search="globex").projections == []


@pytest.mark.parametrize(
    ("state", "erased", "sees_text"),
    [
        ("running", 5, True),
        ("running", 6, False),
        ("running", None, False),
        ("silent", 5, False),
        ("gone", 5, False),
    ],
)
def test_an_errors_text_needs_a_running_worker_and_no_later_erasure(
    state: str, erased: int | None, sees_text: bool
) -> None:
    record = worker(state, failure=replace(FAILURE, last_erasure=5))
    failure: Any = describe(record, erased=erased).projections[0].failure
    assert ("globex" in failure.error, bool(failure.event.stream)) == (sees_text, sees_text)
