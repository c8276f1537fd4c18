"""Health and metrics of a server, as load balancers and Prometheus ask for them."""

import asyncio
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb.server import health
from pyesdb.server.access.rights import Identity
from pyesdb.server.app import App, app
from pyesdb.server.monitoring import series_limits
from tests.support.contract.remote import Serving
from tests.support.server.monitoring import get, samples

EVERYBODY = Identity("operator")


@pytest.fixture
def db(tmp_path: Path) -> Iterator[pyesdb.Database]:
    with pyesdb.open(tmp_path / "data") as found:
        yield found


def read(application: App) -> dict[tuple[str, ...], float]:
    status, text = asyncio.run(get(application, "/metrics"))
    assert status == 200
    return samples(text)


def test_metrics_count_the_calls_of_clients(tmp_path: Path) -> None:
    server = Serving(pyesdb.open(tmp_path / "data"))
    try:
        with pyesdb.open(server.url) as client:
            acme = client.create_store("acme")
            acme.save_subscription("billing", pyesdb.select.everything)
            acme.append("s", [pyesdb.NewEvent("E")] * 3)
            with pytest.raises(pyesdb.WrongExpectedVersion):
                acme.append("s", pyesdb.NewEvent("E"), expected=7)
            assert len(acme.read("s").to_list()) == 3
            found = read(server.application)
        assert found["pyesdb_store_events", "acme"] == 3
        assert found["pyesdb_store_events_stored_total", "acme"] == 3
        assert found["pyesdb_subscription_lag", "acme", "billing"] == 3
        assert found["pyesdb_store_call_seconds_count", "append", "acme"] == 2
        assert found["pyesdb_store_calls_failed_total", "append", "acme"] == 1
        assert found["pyesdb_store_call_seconds_count", "query", "acme"] >= 1
        assert found["pyesdb_call_seconds_bucket", "+Inf", "append"] == 2
        assert found["pyesdb_errors_total", "wrong_expected_version"] == 1
        assert found["pyesdb_connections",] == 1
        assert found["pyesdb_stores", "running"] == 2
        assert found["pyesdb_disk_free_bytes",] > 0
    finally:
        server.close()


def test_metrics_show_when_the_first_deferred_event_is_due(db: pyesdb.Database) -> None:
    store, until = db.store(), datetime(2200, 1, 1, tzinfo=UTC)
    store.append("s", pyesdb.NewEvent("E"))
    for name in "deadlines", "other":
        store.save_subscription(name, pyesdb.select.everything)
    with store.consume("deadlines") as consumer:
        consumer.defer(consumer.get(60), until=until)
    found = read(app(db, open_to_all=True))
    name = "pyesdb_subscription_next_deferred_timestamp_seconds"
    assert {key[2]: found[key] for key in found if key[0] == name} == {
        "deadlines": until.timestamp()
    }


def test_metrics_name_the_stores_of_their_reader_only(db: pyesdb.Database) -> None:
    readers = {"all": EVERYBODY, "one": Identity("acme", ("tenant-acme",), frozenset({"read"}))}

    def known(scope: Any) -> Identity | None:
        return readers.get(dict(scope["headers"])[b"authorization"].decode()[7:])

    db.create_store("tenant-acme")
    db.create_store("tenant-globex").save_subscription("secret", pyesdb.select.everything)
    application = app(db, known)
    assert asyncio.run(get(application, "/metrics"))[0] == 401
    _, everything = asyncio.run(get(application, "/metrics", "all"))
    _, own = asyncio.run(get(application, "/metrics", "one"))
    assert "tenant-globex" in everything
    assert "pyesdb_connections" in everything
    names = {labels[0] for (_, *labels) in samples(own) if labels}
    assert names == {"tenant-acme"}
    assert "pyesdb_connections" not in own


def test_a_pending_rewrite_keeps_its_series_until_it_is_done(
    db: pyesdb.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, application = db.create_store("last"), app(db, lambda _: EVERYBODY)
    store.append("s", pyesdb.NewEvent("E"))
    store.delete_stream("s")
    store.scavenge(rewrite=False)
    with monkeypatch.context() as patch:
        patch.setattr(series_limits, "STORES_MAX", 1)
        assert read(application)["pyesdb_store_needs_rewrite", "last"] == 1
    store.scavenge(rewrite=True)
    assert read(application)["pyesdb_store_needs_rewrite", "last"] == 0


def test_the_number_of_series_is_bounded(
    db: pyesdb.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(series_limits, "STORES_MAX", 2)
    monkeypatch.setattr(series_limits, "SUBSCRIPTIONS_MAX", 1)
    for name in ("a", "b", "c", "used"):
        db.create_store(name).save_subscription("s", pyesdb.select.everything)
    application = app(db, lambda _: EVERYBODY)
    meter = application.service.shared.meter
    application.service.shared.find("used")
    for store_id in ("used", *(f"guess-{n}" for n in range(9))):
        meter.count("query", store_id, 0.1, "")
    assert list(meter.stores) == ["used"]
    found = read(application)
    assert {labels[0] for name, *labels in found if name == "pyesdb_store_events"} == {"a", "used"}
    assert len([key for key in found if key[0] == "pyesdb_subscription_lag"]) == 1
    assert found["pyesdb_stores", "running"] == 5


def test_a_server_is_ready_while_it_can_answer(
    db: pyesdb.Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health, "CACHE_S", -1.0)
    application = app(db, lambda _: None)

    async def ask() -> None:
        assert await get(application, "/health/live") == (200, "ok\n")
        assert await get(application, "/health/ready") == (200, "ok\n")
        catalog = tmp_path / "data" / "stores" / "$system" / "store.db"
        catalog.rename(tmp_path / "moved")
        status, text = await get(application, "/health/ready")
        assert (status, "directory of the database is missing" in text) == (503, True)
        (tmp_path / "moved").rename(catalog)
        assert await get(application, "/health/ready") == (200, "ok\n")
        application.service.shared.health.is_stopping = True
        assert await get(application, "/health/ready") == (503, "stopping\n")
        assert await get(application, "/health/live") == (200, "ok\n")

    asyncio.run(ask())


def test_many_health_requests_cost_one_check(
    db: pyesdb.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health, "CACHE_S", 3600.0)
    checks: list[None] = []
    examine = health.HealthMonitor.check_storage

    def counted(self: health.HealthMonitor) -> str:
        checks.append(None)
        return examine(self)

    monkeypatch.setattr(health.HealthMonitor, "check_storage", counted)
    application = app(db, lambda _: None)

    async def ask() -> None:
        answers = await asyncio.gather(*(get(application, "/health/ready") for _ in range(50)))
        assert set(answers) == {(200, "ok\n")}

    asyncio.run(ask())
    assert len(checks) == 1


def test_a_slow_health_check_is_answered_although_the_next_has_begun(
    db: pyesdb.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health, "CACHE_S", -1.0)
    monkeypatch.setattr(health, "PATIENCE_S", 3600.0)
    state = app(db, lambda _: None).service.shared.health

    async def ask_twice() -> list[str]:
        return [await state.problem(), await state.problem()]

    async def ask() -> None:
        assert await asyncio.gather(ask_twice(), ask_twice()) == [["", ""]] * 2

    asyncio.run(ask())
