"""The limits on series drop healthy stores and subscriptions first."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import pyesdb
from pyesdb.model.results import StoreFigures, StoreStatus, SubscriptionFigures
from pyesdb.server.app import app
from pyesdb.server.monitoring import series_limits
from pyesdb.server.monitoring.series_limits import choose_stores, choose_subscriptions
from tests.support.clock import Clock
from tests.support.server.monitoring import get, samples

NOW, DAY = 2e9, 86_400


def ago(seconds: float) -> datetime:
    return datetime.fromtimestamp(NOW - seconds, UTC)


def figures(store_id: str, **fields: Any) -> StoreFigures:
    subscription = replace(SubscriptionFigures("mails", 0, 0, 0, 0), **fields)
    return StoreFigures(store_id, StoreStatus.RUNNING, subscriptions=(subscription,))


def chosen(*stores: StoreFigures) -> set[str]:
    return {store_id for store_id, _ in choose_subscriptions(list(stores), {"b"}, NOW)}


@pytest.fixture(autouse=True)
def two_series(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(series_limits, "STORES_MAX", 2)
    monkeypatch.setattr(series_limits, "SUBSCRIPTIONS_MAX", 2)


@pytest.mark.parametrize(
    ("field", "healthy", "unhealthy"),
    [
        ("parked", 0, 1),
        ("lag", 20, 1001),
        ("waiting_since", ago(5), ago(601)),
        ("next_deferred", ago(-DAY), ago(301)),
    ],
)
def test_only_a_problem_displaces_a_subscription(field: str, healthy: Any, unhealthy: Any) -> None:
    assert chosen(*map(figures, "abc"), figures("z", **{field: healthy})) == {"a", "b"}
    assert chosen(*map(figures, "abc"), figures("z", **{field: unhealthy})) == {"b", "z"}


def test_a_common_problem_does_not_hide_the_worst_case_of_another() -> None:
    parked = [figures(store_id, parked=9) for store_id in "abc"]
    waiting = figures("y", waiting_since=ago(70)), figures("z", waiting_since=ago(700))
    assert chosen(*parked, *waiting) == {"b", "z"}


def test_failed_stores_and_old_backups_come_first() -> None:
    stores = [*map(figures, "abcy"), StoreFigures("z", StoreStatus.FAILED)]
    backups = dict.fromkeys("abcyz", NOW - DAY)
    assert [store.store_id for store in choose_stores(stores, {"b"}, backups, NOW)] == ["z", "b"]
    backups["y"] -= DAY
    assert [store.store_id for store in choose_stores(stores, {"b"}, backups, NOW)] == ["z", "y"]


@pytest.fixture
def tenants(clock: Clock, tmp_path: Path) -> Iterator[pyesdb.Database]:
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        for store_id in "abz":
            db.create_store(store_id).save_subscription("mails", pyesdb.select.everything)
        db.store("z").append("order", pyesdb.NewEvent("Placed"))
        yield db


def scrape(db: pyesdb.Database, name: str) -> dict[str, float]:
    with closing(app(db, open_to_all=True)) as application:
        series = samples(asyncio.run(get(application, "/metrics"))[1])
    return {key[1]: value for key, value in series.items() if key[0] == name}


def test_a_scrape_shows_the_parked_event_of_the_last_tenant(tenants: pyesdb.Database) -> None:
    with tenants.store("z").consume("mails") as consumer:
        consumer.nack(next(consumer), "park")
    assert scrape(tenants, "pyesdb_subscription_parked") == {"a": 0, "z": 1}


def test_a_scrape_shows_how_long_a_single_event_has_been_failing(
    tenants: pyesdb.Database, clock: Clock
) -> None:
    with tenants.store("z").consume("mails") as consumer:
        consumer.nack(next(consumer), "retry")
    clock.move(seconds=700)
    series = scrape(tenants, "pyesdb_subscription_waiting_seconds")
    assert series == {"a": 0, "z": pytest.approx(700, abs=1)}
    with tenants.store("z").consume("mails") as consumer:
        consumer.ack(next(consumer))
    assert scrape(tenants, "pyesdb_subscription_waiting_seconds") == {"a": 0, "b": 0}
