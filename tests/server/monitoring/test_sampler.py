"""The lists and totals that a server makes from its samples. The tests take the samples."""

import os
import re
import time
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import pytest
from msgspec.structs import replace

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.engine.node import statistics
from pyesdb.model.calls import monitoring as m
from pyesdb.server.access.rights import Identity
from pyesdb.server.calls import visible
from pyesdb.server.calls.shared import ServiceOptions, SharedState
from pyesdb.server.monitoring import sampler as module
from pyesdb.server.monitoring.sampler import Sampler, sample_interval_s
from pyesdb.wire import codec
from tests.support.own_thread import patch_own_thread

ADMIN, TENANT = Identity("admin"), Identity("tenant", ("a*",), frozenset(["read"]))


class Server:
    def __init__(self, database: Any) -> None:
        self.shared = SharedState(database._backend, ServiceOptions({}))
        self.sample = self.shared.sampler.sample

    def ask(self, request: Any, identity: Identity = ADMIN) -> Any:
        sent = codec.decode_request(codec.encode_request(request))
        answer = visible.administer(self.shared, identity, sent, None)
        return codec.decode_answer(request, codec.encode_answer(answer), None)  # type: ignore[arg-type]

    def ids(self, **more: Any) -> list[str]:
        request, found = m.ListStoreRows(limit=2, **more), []
        while True:
            page = self.ask(request)
            found += [row.store_id for row in page.stores]
            if page.next is None:
                assert page.total == len(found)
                return found
            request = replace(request, after=page.next)


@pytest.fixture
def served(clock: Any, database: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    monkeypatch.setattr(Sampler, "_run", lambda _: None)
    monkeypatch.setattr(module, "REFRESH_S", 3600)
    monkeypatch.setattr(module, "REFRESH_CPU_S", 3600)
    found = Server(database)
    yield found
    found.shared.close()


def add(database: Any, store_id: str, count: int, **settings: Any) -> Any:
    store = database.create_store(store_id, exist_ok=True, **settings)
    store.append("s", [NewEvent("E")] * count)
    return store


def test_stores_are_filtered_sorted_and_paged(served: Server, database: Any, clock: Any) -> None:
    add(database, "a", 1, description="Große Airline", tags=["eu"])
    clock.move(hours=2)
    database.save_template("small", max_events=10, tags=["eu", "small"])
    add(database, "b", 9, template="small")
    add(database, "c", 1)
    assert served.ids() == ["a", "b", "c", "default"]
    assert served.ids(descending=True) == ["default", "c", "b", "a"]
    assert served.ids(sort="events", descending=True) == ["b", "a", "c", "default"]
    assert served.ids(search="EU grosse") == served.ids(prefix="a") == ["a"]
    assert served.ids(tags=("eu",)) == ["a", "b"]
    assert (served.ids(show="active"), served.ids(show="idle")) == (["b", "c"], ["a", "default"])
    (full,) = served.ask(m.ListStoreRows(show="attention")).stores
    assert full.attention == [m.Attention("limit", "b", "", 9, 10, "max_events")]
    other_order = served.ask(m.ListStoreRows(limit=1, sort="size")).next
    for after in ("nonsense", "ü", other_order):
        with pytest.raises(pyesdb.RequestError, match="first page"):
            served.ask(m.ListStoreRows(after=after))


def test_the_store_list_reflects_catalog_changes_before_the_next_sample(
    served: Server, database: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def rows() -> list[tuple[str, str, bool]]:
        found = served.ask(m.ListStoreRows()).stores
        return [(row.store_id, row.status, row.sampled) for row in found]

    monkeypatch.setattr(module, "REFRESH_MAX", 0)
    add(database, "a", 1)
    served.sample(60)
    database.create_store("b")
    database.remove_store("a")
    database.freeze_store("default")
    assert rows() == [("b", "running", False), ("default", "frozen", True)]
    totals = served.ask(m.SumUpStores())
    assert (totals.stores, totals.unsampled, totals.trashed, totals.events) == (2, 1, 1, 0)


def test_a_tenant_sees_only_its_stores_also_in_totals(
    served: Server, database: Any, clock: Any
) -> None:
    served.sample(60)
    clock.move(seconds=30)
    for name, count in (("a", 3), ("secret", 100)):
        add(database, name, 0).save_subscription(f"of-{name}", select.everything)
        add(database, name, count)
    database.create_store("secret-trash")
    database.remove_store("secret-trash")
    clock.move(seconds=30)
    served.sample(60)
    clock.move(minutes=2)
    served.sample(60)
    requests = m.SumUpStores("1h"), m.ListStoreRows(period="1h"), m.ListSubscriptionRows()
    totals, stores, subscriptions = answers = [served.ask(one, TENANT) for one in requests]
    assert "secret" not in repr(answers)
    assert (totals.stores, totals.events, totals.trashed, totals.disk_free) == (1, 3, 0, None)
    assert (totals.curves.appended, totals.curves.events.values[-1]) == (3, 3)
    assert (stores.total, subscriptions.total, totals.subscriptions_in_trouble) == (1, 1, 1)
    assert served.ask(m.ListStoreRows(store_id="secret"), TENANT).stores == []
    assert served.ask(m.ListSubscriptionRows(store_id="secret"), TENANT).total == 0
    assert served.ask(m.SumUpStores("1h")).curves.appended == 103


def test_rates_count_appends_but_not_first_reads_or_removals(
    served: Server, database: Any, clock: Any
) -> None:
    add(database, "a", 50)
    add(database, "b", 7)
    assert served.ask(m.SumUpStores("1h")).curves.events.values == [None] * 60
    served.sample(0)
    clock.move(seconds=30)
    served.sample(60)
    add(database, "a", 10)
    database.remove_store("b")
    clock.move(seconds=30)
    served.sample(60)
    totals = served.ask(m.SumUpStores("15m"))
    assert (totals.events, totals.curves.appended) == (60, 10)
    assert [value for value in totals.curves.events.values if value][:2] == [57, 57]
    assert totals.curves.rate.values[-1] == pytest.approx(20)
    (row,) = served.ask(m.ListStoreRows(store_id="a", period="15m")).stores
    assert (row.rates.values[0], row.rates.values[-1]) == (None, pytest.approx(20))
    assert row.rate == totals.rate > 0
    clock.move(minutes=5)
    served.sample(60)
    assert served.ask(m.SumUpStores()).rate == 0
    clock.move(hours=-1)
    served.sample(60)
    assert served.ask(m.SumUpStores("1h")).curves.appended == 0


def test_subscriptions_with_problems_come_first(served: Server, database: Any, clock: Any) -> None:
    store = add(database, "a", 2)
    store.save_subscription("a-fine", select.everything, after="end")
    for name in ("behind", "parked"):
        store.save_subscription(name, select.everything)
    with store.consume("parked") as consumer:
        consumer.nack(next(consumer), action="park", reason="KeyError")
    served.sample(60)
    since = clock.now
    clock.move(minutes=14)
    served.sample(60)
    parked, behind, fine = served.ask(m.ListSubscriptionRows(period="15m")).subscriptions
    assert parked.attention == [m.Attention("parked", "a", "parked", 1, 0, "KeyError")]
    (problem,) = behind.attention
    assert (problem.kind, round(problem.value / 60), problem.since) == ("behind", 14, since)
    assert (fine.attention, behind.lag, behind.lag_curve.values[-1]) == ([], 2, 2)
    totals = served.ask(m.SumUpStores("15m"), TENANT)
    assert (totals.lag_store, totals.attention) == ("a", [*parked.attention, problem])
    assert totals.curves.lag_s.values[-1] == behind.lag_s_curve.values[-1] == totals.lag_s
    store.discard_parked("parked")
    assert served.ask(m.ListSubscriptionRows(name="parked")).subscriptions[0].parked == 0


def test_a_deferred_event_counts_as_lag_only_once_it_is_due(
    served: Server, database: Any, clock: Any
) -> None:
    def state() -> tuple[int, list[str]]:
        served.sample(60)
        (row,) = served.ask(m.ListSubscriptionRows()).subscriptions
        return round(row.lag_s / 60), [problem.kind for problem in row.attention]

    store = add(database, "a", 1)
    store.save_subscription("deadlines", select.everything, ack_timeout=3600)
    with store.consume("deadlines") as consumer:
        consumer.defer(next(consumer), until=timedelta(hours=1))
    assert state() == (0, [])
    clock.move(minutes=59)
    assert state() == (0, [])
    clock.move(minutes=15)  # no consumer runs, and the store does not change
    assert state() == (14, ["behind"])
    with store.consume("deadlines") as consumer:
        next(consumer)
        assert state() == (0, [])
        clock.move(minutes=10)
        assert state() == (10, ["behind"])


def test_a_failed_store_needs_attention_and_shows_no_path(served: Server, database: Any) -> None:
    database.create_store("a")
    node = database._backend.node
    node.open_stores.close_idle(float("inf"))
    node.layout.file("a").unlink()
    answers = [served.ask(one, TENANT) for one in (m.SumUpStores(), m.ListStoreRows())]
    assert [(one.kind, one.store_id) for one in answers[0].attention] == [("failed", "a")]
    assert (answers[0].unsampled, answers[1].stores[0].status) == (0, "failed")
    assert str(node.base) not in repr(answers)
    assert str(node.base) in repr(served.ask(m.ListStoreRows()))


def test_a_sample_opens_only_changed_stores_and_closes_them(
    served: Server, database: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    add(database, "a", 1)
    node = database._backend.node
    node.open_stores.close_idle(float("inf"))
    node.open_stores.expire()
    for store_id in "a", "default":  # their summaries become stale
        os.utime(node.layout.file(store_id), (1, 1))
    before = set(node.open_stores.all())
    served.sample(0)
    monkeypatch.setattr(module, "REFRESH_MAX", 0)
    assert served.ask(m.SumUpStores()).unsampled == 2
    served.sample(60)
    assert served.ask(m.SumUpStores()).events == 1
    assert set(node.open_stores.all()) <= before
    assert (
        node.open_stores._recently_closed <= before
    )  # else the next expiry run would open them all
    monkeypatch.setattr(statistics, "status_of", None)  # an idle store costs not even that
    assert served.sample(60) == "idle"


def test_a_store_that_is_slow_to_sample_is_not_sampled_on_every_request(
    served: Server, database: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "REFRESH_CPU_S", 1500)
    patch_own_thread(monkeypatch, time, "thread_time", iter([0, 0, 2000, 2000, 2000]).__next__)
    assert served.ask(m.SumUpStores()).unsampled == 0
    add(database, "default", 1)
    assert served.ask(m.SumUpStores()).events == 0


def test_sampling_takes_two_percent_of_a_core() -> None:
    assert sample_interval_s(0.001, "idle", is_watched=False) == 15
    assert sample_interval_s(0.001, "changed", is_watched=True) == 3
    assert (
        sample_interval_s(1.0, "changed", is_watched=True)
        == sample_interval_s(1.0, "backlog", is_watched=False)
        == 50
    )
    assert sample_interval_s(1.0, "idle", is_watched=False) == 500


def test_the_server_measures_its_calls(served: Server, clock: Any) -> None:
    served.sample(60)
    for seconds, code in [(0.002, "")] * 9 + [(0.082, "store_not_found")]:
        served.shared.meter.count("append", "a", seconds, code)
    clock.move(minutes=1)
    served.sample(60)
    found = served.ask(m.MeasureServer())
    assert found.operations == [m.OperationStatistics("append", 10, 1, pytest.approx(0.01), 0.1)]  # type: ignore[arg-type]
    last = [curve.values[-1] for curve in (found.calls, found.failed, found.latency_s)]
    assert last == pytest.approx([10, 1, 0.01])
    assert (found.errors, found.latency_s.values[0]) == ({"store_not_found": 1}, None)


def test_an_embedded_database_refuses_requests_for_samples(database: Any) -> None:
    with pytest.raises(pyesdb.RequestError, match=re.escape("pyesdb serve")):
        database._backend.administer(m.SumUpStores())


def test_the_totals_of_many_stores_show_no_erased_reason(
    served: Server, database: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "REFRESH_MAX", 1)
    store = database.create_store("a", allow_redaction=True)
    store.append("s", NewEvent("E", {"email": "ada@example.org"}))
    store.save_subscription("mail", select.everything)
    with store.consume("mail") as consumer:
        consumer.nack(next(iter(consumer)), "park", reason="ada@example.org")
    served.sample(60)
    store.redact(select.everything, data={"email": ""}, reason="request")
    assert [problem.detail for problem in served.ask(m.SumUpStores()).attention] == ["redacted"]
