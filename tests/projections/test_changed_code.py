"""A release that changes its handlers, and keeps its version, never mixes old and new rows."""

import importlib
import json
import re
import sqlite3
import sys
import time
import uuid
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.model import fingerprints
from pyesdb.projections import AsyncProjection, HandlersChanged, Projection, ProjectionGap
from pyesdb.projections.checkpoints import code_trial
from pyesdb.projections.checkpoints.losses import Losses
from pyesdb.projections.one_store import check
from tests.support.projections.kits import Kit
from tests.support.projections.owning import ORDERS, create, declare, declare_orders, on, place
from tests.support.waiting import equals
from tests.support.worker.harness import Harness, result_of
from tests.worker.conftest import command, local, rig

__all__ = ["command", "local", "rig"]

TABLE = """CREATE TABLE IF NOT EXISTS sales
    (id INTEGER PRIMARY KEY AUTOINCREMENT, shop TEXT, position INT, amount INT)"""
INSERT = "INSERT INTO sales (shop, position, amount) VALUES (?, ?, ?)"


@pytest.fixture(autouse=True)
def no_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(check, "CLOCK_TICK_S", 0.0)


class Calls:
    """The events that have reached a handler. A digest does not include this object's content."""

    def __init__(self) -> None:
        self.stores: list[str] = []


CALLS = Calls()


def in_euros(tx: Any, event: Any) -> None:
    CALLS.stores.append(event.store)
    tx.execute(INSERT, (event.store, event.position, event.json()["euros"]))


def refactored(tx: Any, event: Any) -> None:
    CALLS.stores.append(event.store)
    euros = event.json()["euros"]
    tx.execute(INSERT, [event.store, event.position, euros])


def in_cents(tx: Any, event: Any) -> None:
    CALLS.stores.append(event.store)
    tx.execute(INSERT, (event.store, event.position, event.json()["euros"] * 100))


def refund(tx: Any, event: Any) -> None:
    tx.execute(INSERT, (event.store, event.position, -event.json()["euros"]))


class Shops:
    """Stores whose sales go into one file."""

    def __init__(self, rig: Harness, count: int = 3) -> None:
        self.rig = rig
        self.path = rig.folder / "sales.db"
        self.ids = [f"t-{number}" for number in range(count)]

    def sell(self, *store_ids: str, euros: int = 1, count: int = 1, type: str = "Sold") -> None:
        for store_id in store_ids or self.ids:
            store = self.rig.db.create_store(store_id, exist_ok=True)
            store.append("sales", [NewEvent(type, {"euros": euros}) for _ in range(count)])

    def release(self, handler: Any, *, refunds: bool = False, **options: Any) -> Any:
        sales = (AsyncProjection if self.rig.is_async else Projection)("sales", **options)
        sales.setup(lambda tx: tx.execute(TABLE))
        sales.owns("sales", store="shop", generated=["id"])
        sales.on("Sold")(handler)
        if refunds:
            sales.on("Refunded")(refund)
        worker = self.rig.worker()
        worker.projection(sales, into=self.path)
        return worker

    def deploy(self, handler: Any, **options: Any) -> int:
        """Run a new release until it is idle. Returns how many sales it has handled."""
        CALLS.stores.clear()
        worker = self.release(handler, **options)
        result_of(worker.run_until_idle())
        assert result_of(worker.behind("sales")) == []
        return len(CALLS.stores)

    def deploy_until_stopped(self, handler: Any, stopped: list[str]) -> Any:
        """Run a new release until exactly these stores have stopped, and the others are done."""
        worker = self.release(handler)
        with self.rig.running(worker):
            self.rig.until(lambda: equals(list_losses(worker), dict.fromkeys(stopped, "code")))
        return worker

    def query(self, statement: str, *values: object) -> list[Any]:
        with closing(sqlite3.connect(self.path, isolation_level=None, timeout=30)) as connection:
            return connection.execute(statement, values).fetchall()

    def rows(self) -> set[Any]:
        """A rebuild changes the ids of a store's rows."""
        return set(self.query("SELECT * FROM sales"))

    def totals(self) -> list[int]:
        query = "SELECT sum(amount) FROM sales GROUP BY shop ORDER BY shop"
        return [total for (total,) in self.query(query)]

    def drop_digests(self) -> None:
        """Leave the checkpoints as a worker of 0.6.0 writes them."""
        assert all(json.loads(text)["codes"] for (text,) in self.query(LOSSES))
        self.query("UPDATE pyesdb_checkpoint SET losses = NULL")


LOSSES = "SELECT losses FROM pyesdb_checkpoint"


def list_losses(worker: Any) -> dict[str, str | None]:
    """The stores that are not up to date."""
    return {entry.store_id: entry.loss for entry in result_of(worker.behind("sales"))}


def open_shops(rig: Harness, count: int = 3) -> Shops:
    """Each shop has one projected sale."""
    shops = Shops(rig, count)
    shops.sell()
    shops.deploy(in_euros)
    return shops


# -- other events


def test_a_new_handler_rebuilds_only_the_stores_with_such_events(rig: Harness) -> None:
    shops = open_shops(rig)
    shops.sell("t-1", euros=5, type="Refunded")
    shops.deploy(in_euros)
    before = shops.rows()
    shops.deploy(in_euros, refunds=True)
    assert shops.totals() == [1, -4, 1]
    assert {shop for _, shop, *_ in before - shops.rows()} == {"t-1"}


def test_a_wider_selector_rebuilds_only_the_stores_with_such_events(local: Harness) -> None:
    shops = Shops(local)
    shops.sell()
    local.db.store("t-2").append("gifts", NewEvent("Sold", {"euros": 7}))
    shops.deploy(in_euros, select=pyesdb.select.stream("sales"))
    before = shops.rows()
    shops.deploy(in_euros)
    assert shops.totals() == [1, 1, 8]
    assert {shop for _, shop, *_ in before - shops.rows()} == {"t-2"}


def test_without_auto_rebuild_a_new_handler_stops_the_store(local: Harness) -> None:
    shops = open_shops(local)
    shops.sell("t-1", type="Refunded")
    shops.deploy(in_euros)
    with pytest.raises(ProjectionGap, match=r"event 2 \(Refunded\) of store 't-1'"):
        shops.deploy(in_euros, refunds=True, auto_rebuild=False)
    assert shops.totals() == [1, 1, 1]


def test_a_removed_handler_starts_no_check_and_its_return_catches_up(local: Harness) -> None:
    shops = open_shops(local)
    shops.sell(euros=5, type="Refunded")
    shops.deploy(in_euros, refunds=True)
    before = shops.rows()
    assert shops.deploy(in_euros) == 0
    assert shops.deploy(refactored) == 0  # the rows still include the refunds
    assert shops.rows() == before
    shops.sell("t-0", type="Refunded")
    shops.deploy(refactored)
    shops.deploy(refactored, refunds=True)
    assert shops.totals() == [-5, -4, -4]


def test_a_new_handler_keeps_the_totals_of_scavenged_events(
    local: Harness, command: Callable[..., Any]
) -> None:
    shops = open_shops(local, 1)
    shops.sell(euros=5, type="Refunded")
    shops.deploy(in_euros)
    store = local.db.store("t-0")
    store.truncate_stream("sales", before_version=1)
    store.scavenge()
    with pytest.raises(pyesdb.ConflictError, match=r"use accept_loss\(\)"):
        shops.deploy(in_euros, refunds=True)
    worker = shops.release(in_euros, refunds=True)
    assert command(worker, "--accept-loss", "sales", "--yes").code == 0
    shops.sell(euros=10, type="Refunded")
    shops.deploy(in_euros, refunds=True)
    assert shops.totals() == [-9]


# -- the same rows


def test_a_refactoring_and_its_rollback_stop_nothing_and_rebuild_nothing(rig: Harness) -> None:
    shops = open_shops(rig)
    calls = []
    for handler in refactored, in_euros, refactored:
        before = shops.rows()
        shops.sell()
        calls.append(shops.deploy(handler))
        assert before < shops.rows()
    assert calls == [6, 3, 3]  # only the first deploy checks each store's sale
    assert shops.totals() == [4, 4, 4]


def test_a_checkpoint_without_a_digest_accepts_any_code(local: Harness) -> None:
    shops = open_shops(local)
    before = shops.rows()
    shops.drop_digests()
    assert shops.deploy(refactored) == 0
    assert shops.deploy(in_euros) == 3
    assert shops.rows() == before
    with pytest.raises(HandlersChanged):
        shops.deploy(in_cents)


def test_two_releases_share_the_stores_after_one_check_each(rig: Harness) -> None:
    shops = open_shops(rig)
    before = shops.rows()
    old = shops.release(in_euros)
    new = shops.release(refactored)
    CALLS.stores.clear()
    with rig.running(old), rig.running(new):
        rig.until(lambda: all(len(json.loads(t)["codes"]) == 2 for (t,) in shops.query(LOSSES)))
        assert sorted(CALLS.stores) == shops.ids
        for total in range(2, 12):
            shops.sell()
            rig.until(lambda total=total: equals(shops.totals(), [total] * 3))
        assert old.status().failures == new.status().failures == ()
    assert len(CALLS.stores) == 33
    assert before < shops.rows()


def test_the_checks_end_with_their_budget(local: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(code_trial, "EVENTS_MAX", 2 * code_trial.STORE_COST)
    shops = open_shops(local, 6)
    assert shops.deploy(refactored) == 2
    assert shops.deploy(refactored) == 0


def test_a_check_that_cannot_run_stops_nothing(local: Harness) -> None:
    def needs_currency(tx: Any, event: Any) -> None:
        tx.execute(INSERT, (event.store, event.position, len(event.json()["currency"])))

    shops = open_shops(local)
    local.db.store("t-0").append("sales", NewEvent("Sold", {"currency": "EUR"}))
    shops.deploy(needs_currency)
    assert shops.totals() == [4, 1, 1]


def test_scavenged_stores_do_not_count(local: Harness) -> None:
    shops = open_shops(local, 2)
    shops.sell()
    shops.deploy(in_euros)
    for store in map(local.db.store, shops.ids):
        store.truncate_stream("sales", before_version=1)
        store.scavenge()
    shops.deploy(refactored)
    assert shops.totals() == [2, 2]


@pytest.mark.parametrize("is_rebuilt", [False, True])
def test_a_redacted_store_counts_once_it_is_rebuilt(local: Harness, is_rebuilt: bool) -> None:
    store = local.db.create_store("t-0", allow_redaction=True)
    shops = open_shops(local, 1)
    store.redact(pyesdb.select.stream("sales"), data={"euros": 2}, reason="request 1")
    if is_rebuilt:
        shops.deploy(in_euros)
        shops.deploy_until_stopped(in_cents, ["t-0"])
    else:
        assert shops.release(in_euros).check("sales", store_id="t-0")[0].lacks_events


# -- other rows


def test_changed_handlers_stop_until_the_version_is_raised(
    rig: Harness, command: Callable[..., Any]
) -> None:
    shops = open_shops(rig, 5)
    shops.sell()
    worker = shops.deploy_until_stopped(in_cents, shops.ids)
    status = command(worker, "--status")
    assert status.code == 1
    assert 'sales has the loss "code" in 5 stores' in status.err
    CALLS.stores.clear()
    with pytest.raises(HandlersChanged, match=r"table sales.*`version`.*use check\(\)"):
        shops.deploy(in_cents)
    assert CALLS.stores == []  # a restart repeats no check
    assert shops.totals() == [1] * 5
    assert shops.deploy(in_euros) == 5
    shops.deploy(in_cents, version=1)
    assert shops.totals() == [200] * 5


def test_an_edited_row_stops_only_its_store_until_a_rebuild(local: Harness) -> None:
    shops = open_shops(local)
    shops.query("UPDATE sales SET amount = 9 WHERE shop = 't-1'")
    shops.sell()
    worker = shops.deploy_until_stopped(refactored, ["t-1"])
    assert shops.totals() == [2, 9, 2]
    worker.rebuild("sales", store_id="t-1")
    shops.deploy(refactored)
    assert shops.totals() == [2, 2, 2]


def test_two_differing_stores_stop_the_stores_that_cannot_be_checked(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(code_trial, "EVENTS_MAX", 3)
    monkeypatch.setattr(code_trial, "STORE_COST", 1)
    shops = Shops(local, 4)
    shops.sell("t-0", "t-3", count=4)
    shops.sell("t-1", "t-2")
    shops.deploy(in_euros)
    shops.sell()
    CALLS.stores.clear()
    large = "t-0", "t-3"
    for store_id in large:  # one of them would be checked if the small stores came late
        local.db.freeze_store(store_id)
    worker = shops.release(in_cents)
    with local.running(worker):
        local.until(lambda: equals(list_losses(worker), {"t-1": "code", "t-2": "code"}))
        for store_id in large:
            local.db.thaw_store(store_id)
        local.until(lambda: equals(list_losses(worker), dict.fromkeys(shops.ids, "code")))
    assert sorted(CALLS.stores) == ["t-1", "t-1", "t-2", "t-2"]  # a difference needs two replays
    assert shops.totals() == [4, 1, 1, 4]


def test_the_error_shows_a_row_only_to_its_own_store(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(code_trial, "EVENTS_MAX", 2 * code_trial.STORE_COST)
    shops = open_shops(local)
    shops.query("UPDATE sales SET amount = 77")
    worker = shops.deploy_until_stopped(refactored, shops.ids)
    errors = [entry.error for entry in worker.behind("sales")]
    assert sorted("amount=" in error for error in errors) == [False, True, True]
    assert all("edited or pruned" in error for error in errors)


@pytest.mark.parametrize(
    ("handler", "large_max", "checked"),
    [(refactored, 9, 1), (in_cents, 9, 2), (refactored, 2, 0)],
)
def test_large_stores_are_checked_if_none_fits_the_budget(
    local: Harness,
    monkeypatch: pytest.MonkeyPatch,
    handler: Any,
    large_max: int,
    checked: int,
) -> None:
    monkeypatch.setattr(code_trial, "EVENTS_MAX", 2)
    monkeypatch.setattr(code_trial, "STORE_COST", 1)
    monkeypatch.setattr(code_trial, "LARGE_STORE_MAX", large_max)
    shops = Shops(local)
    for store_id, count in zip(shops.ids, (5, 3, 4), strict=True):
        shops.sell(store_id, count=count)
    shops.deploy(in_euros)
    CALLS.stores.clear()
    if handler is in_cents:
        shops.deploy_until_stopped(handler, shops.ids)
    else:
        shops.deploy(handler)
    assert len(set(CALLS.stores)) == checked


def test_the_status_names_a_change_that_no_store_was_small_enough_to_check(
    local: Harness,
    command: Callable[..., Any],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    def is_reported(handler: Any) -> bool:
        shops.deploy(handler)
        caplog.clear()
        assert command(shops.release(handler), "--status").code == 0
        return "are unchecked in 3 stores, such as t-0" in caplog.text

    shops = open_shops(local)
    with monkeypatch.context() as patch:
        patch.setattr(code_trial, "EVENTS_MAX", 0)
        patch.setattr(code_trial, "LARGE_STORE_MAX", 0)
        assert not is_reported(in_euros)
        assert is_reported(refactored)
    assert is_reported(refactored)
    assert not is_reported(partial(refactored))


def test_the_smallest_large_store_is_chosen() -> None:
    trial = code_trial.CodeTrial(lambda: "new")
    losses = Losses().with_code(f"{code_trial.CODE_PREFIX}old")
    sizes = {"huge": 300_000, "large": 90_000, "small": 30_000}
    for store_id, position in [*sizes.items()] * 2:
        row: Any = Mock(position=position, losses=losses, release=Mock(store=store_id))
        assert trial.judge(row, is_comparable=True) == losses
    assert list(filter(trial.is_chosen, sizes)) == ["small"]


def use_digests_of_the_previous_release(shops: Shops) -> None:
    """That release has recorded only the digest of the functions."""
    for (text,) in shops.query(LOSSES):
        earlier = re.sub(rf"{code_trial.CODE_PREFIX}(\w+)-\w+", r"\1", text)
        shops.query("UPDATE pyesdb_checkpoint SET losses = ? WHERE losses = ?", earlier, text)


def test_a_digest_of_the_previous_release_starts_no_check(local: Harness) -> None:
    shops = open_shops(local)
    use_digests_of_the_previous_release(shops)
    assert shops.deploy(in_euros) == 0
    assert shops.deploy(refactored) == 3


@pytest.mark.parametrize("can_check", [True, False])
def test_a_stop_of_the_previous_release_lasts_until_a_check_confirms_the_rows(
    local: Harness, monkeypatch: pytest.MonkeyPatch, can_check: bool
) -> None:
    shops = open_shops(local, 1)
    shops.deploy_until_stopped(in_cents, shops.ids)
    use_digests_of_the_previous_release(shops)
    shops.sell()
    with monkeypatch.context() as patch:
        for limit in () if can_check else ("EVENTS_MAX", "LARGE_STORE_MAX"):
            patch.setattr(code_trial, limit, 0)
        with pytest.raises(HandlersChanged):
            shops.deploy(in_cents)
    shops.deploy(in_euros)
    assert shops.totals() == [2]


@pytest.mark.parametrize("can_check", [True, False])
def test_a_stop_that_a_rollback_has_ended_in_the_previous_release_does_not_return(
    local: Harness, can_check: bool
) -> None:
    shops = open_shops(local, 1)
    shops.query("UPDATE sales SET amount = 9")
    shops.deploy_until_stopped(refactored, shops.ids)
    shops.deploy(in_euros)
    use_digests_of_the_previous_release(shops)
    if not can_check:
        local.db.store("t-0").truncate_stream("sales", before_version=1)
        local.db.store("t-0").scavenge()
    assert list_losses(shops.release(in_euros)) == {}
    shops.sell()
    assert shops.deploy(in_euros) == 1
    assert shops.totals() == [10]


@on("sqlite", "alchemy-sqlite", "psycopg")
@pytest.mark.parametrize("source", ["rates", "own_view"])
def test_a_changing_table_of_the_application_stops_only_edited_functions(
    kit: Kit, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    def release(library: str, factor: int = 1) -> Any:
        monkeypatch.setattr(fingerprints, "describe_modules", lambda _: library)
        rate = f"(SELECT max(n) FROM {source})"
        return declare_orders(kit, f"UPDATE orders SET n = {factor} * {rate} WHERE id = :id")

    create(kit, ORDERS, "CREATE TABLE rates (n INTEGER)", "INSERT INTO rates VALUES (2)")
    kit.change("CREATE VIEW own_view AS SELECT n FROM orders")
    place(kit, release("1.0"), store_ids="s")
    kit.change("UPDATE rates SET n = 3" if source == "rates" else "UPDATE orders SET n = 0")
    if source == "rates":
        place(kit, release("1.1"), store_ids="s")
        assert kit.rows("SELECT n FROM orders ORDER BY n") == [(2,), (2,), (3,), (3,)]
        assert kit.status(release("1.1")).is_unchecked
    with pytest.raises(HandlersChanged):
        kit.catch_up(release("1.1", 100 if source == "rates" else 1))


@on("sqlite")
def test_a_discarded_difference_is_unchecked_although_another_store_is_confirmed(
    kit: Kit, monkeypatch: pytest.MonkeyPatch
) -> None:
    def release(library: str) -> Any:
        monkeypatch.setattr(fingerprints, "describe_modules", lambda _: library)
        rate = "(SELECT n FROM rates WHERE shop = :shop)"
        return declare_orders(kit, f"UPDATE orders SET n = {rate} WHERE id = :id")

    create(kit, ORDERS, "CREATE TABLE rates (shop TEXT, n INTEGER)")
    kit.change("INSERT INTO rates VALUES ('s', 2), ('t', 2)")
    place(kit, release("1.0"), store_ids="s t")
    kit.change("UPDATE rates SET n = 3 WHERE shop = 't'")
    place(kit, upgraded := release("1.1"), store_ids="s t")
    statuses = [upgraded.status(kit.db.store(store_id), kit.target) for store_id in "st"]
    assert [(one.error, one.is_unchecked) for one in statuses] == [(None, False), (None, True)]


RATES = """
RATE = 1
class Rates:
    rate = 1
    def convert(self, euros): return euros * self.rate
rates = Rates()
def convert(euros): return euros * RATE
"""


@pytest.mark.parametrize(
    ("imports", "amount"),
    [
        ("import till.rates", "till.rates.convert(1)"),
        ("from till.rates import rates", "rates.convert(1)"),
        ("from till.rates import Rates", "Rates().convert(1)"),
        ("", "convert_later(1)"),
    ],
)
def test_a_changed_helper_in_another_module_stops_the_stores(
    local: Harness, monkeypatch: pytest.MonkeyPatch, imports: str, amount: str
) -> None:
    def load(rates: str) -> Any:
        (package / "rates.py").write_text(rates)
        for name in "till", "till.rates", "till.handlers":
            sys.modules.pop(name, None)
        importlib.invalidate_caches()
        importlib.import_module("till.rates")
        return importlib.import_module("till.handlers").sold

    (package := local.folder / "till").mkdir()
    (package / "__init__.py").touch()
    (package / "handlers.py").write_text(
        f"{imports}\ndef convert_later(euros):\n    from till.rates import convert\n"
        "    return convert(euros)\n"
        f"def sold(tx, event): tx.execute({INSERT!r}, (event.store, event.position, {amount}))"
    )
    monkeypatch.syspath_prepend(local.folder)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    shops = Shops(local, 1)
    shops.sell()
    shops.deploy(load(RATES))
    shops.deploy(load(f"{RATES}# a harmless edit"))
    with pytest.raises(HandlersChanged):
        shops.deploy(load(RATES.replace("= 1", "= 100")))


@dataclass
class Sold:
    amount: int


@pytest.mark.parametrize("way", ["worker", "catch_up"])
def test_a_changed_upcaster_stops_the_store(local: Harness, way: str) -> None:
    def deploy(factor: int) -> None:
        types = pyesdb.EventTypes()
        types.add(Sold, version=2)
        types.upcast("Sold", from_version=1)(lambda data: {"amount": data["euros"] * factor})
        sales = Projection("sales")
        sales.setup(lambda tx: tx.execute(TABLE))
        sales.owns("sales", store="shop", generated=["id"])
        sales.on(Sold)(lambda tx, one: tx.execute(INSERT, (one.store, 0, one.body.amount)))
        if way == "catch_up":
            sales.catch_up(local.db.store("t-0", types=types), shops.path)
        else:
            worker = local.worker(types=types)
            worker.projection(sales, into=shops.path)
            worker.run_until_idle()

    shops = Shops(local, 1)
    shops.sell()
    deploy(1)
    with pytest.raises(HandlersChanged):
        deploy(100)


def test_a_new_store_needs_no_check_until_the_rollback(local: Harness) -> None:
    shops = open_shops(local, 2)
    shops.sell("t-2")
    shops.deploy_until_stopped(in_cents, ["t-0", "t-1"])
    shops.sell("t-0", "t-1", "t-2")
    shops.deploy_until_stopped(in_euros, ["t-2"])
    assert shops.totals() == [2, 2, 100]


def test_accepting_keeps_the_rows_also_of_stores_that_no_worker_has_seen(
    rig: Harness, command: Callable[..., Any]
) -> None:
    shops = open_shops(rig)
    rig.db.freeze_store("t-2")
    worker = shops.deploy_until_stopped(in_cents, ["t-0", "t-1"])
    assert command(worker, "--accept-loss", "sales", "--yes").code == 0
    rig.db.thaw_store("t-2")
    shops.sell()
    assert shops.deploy(in_cents) == 3
    assert shops.totals() == [101] * 3


def test_a_running_worker_reports_the_stop_and_continues_once_it_is_accepted(
    local: Harness,
) -> None:
    shops = open_shops(local)
    shops.sell()
    worker = shops.release(in_cents)
    with local.running(worker):
        local.until(lambda: equals([loss.kind for loss in worker.status().losses], ["code"] * 3))
        assert shops.release(in_cents).accept_loss("sales") == shops.ids
        local.until(lambda: equals(shops.totals(), [101] * 3))
        local.until(lambda: equals(worker.status().losses, ()))


def test_a_process_with_another_digest_reports_and_accepts_the_stop(local: Harness) -> None:
    def on_host(host: str) -> Any:
        return partial(lambda _, tx, event: in_cents(tx, event), host)

    shops = open_shops(local)
    shops.sell()
    shops.deploy_until_stopped(on_host("worker"), shops.ids)
    operator = shops.release(on_host("laptop"))
    local.until(lambda: equals(list_losses(operator), dict.fromkeys(shops.ids, "code")))
    assert operator.accept_loss("sales") == shops.ids
    shops.deploy(on_host("worker"))
    assert shops.totals() == [101] * 3


def test_corrected_handlers_end_the_stop_for_later_releases(local: Harness) -> None:
    shops = open_shops(local)
    shops.deploy_until_stopped(in_cents, shops.ids)
    shops.deploy(refactored)
    assert list_losses(shops.release(partial(refactored))) == {}


# -- values that the events do not give, in columns that `generated` lacks

UNSTABLE: dict[str, tuple[str, Callable[[], object]]] = {
    "time": ("INT", time.time_ns),
    "random key": ("TEXT PRIMARY KEY", lambda: uuid.uuid4().hex),
    "rowid": ("INTEGER PRIMARY KEY", lambda: None),
}


def deploy_stamped(shops: Shops, kind: str, factor: float) -> None:
    """The factors 1 and 1.0 give other digests, but the same amounts."""
    column, new_value = UNSTABLE[kind]
    sales = Projection("sales")
    table = f"CREATE TABLE IF NOT EXISTS sales (stamp {column}, shop TEXT, amount INT)"
    sales.setup(lambda tx: tx.execute(table))
    sales.owns("sales", store="shop")

    @sales.on("Sold")
    def sold(tx: Any, event: Any) -> None:
        values = new_value(), event.store, event.json()["euros"] * factor
        tx.execute("INSERT INTO sales VALUES (?, ?, ?)", values)

    worker = shops.rig.worker()
    worker.projection(sales, into=shops.path)
    worker.run_until_idle()


@pytest.mark.parametrize("kind", UNSTABLE)
def test_unstable_values_stop_no_refactoring_and_hide_no_change(local: Harness, kind: str) -> None:
    shops = Shops(local)
    shops.sell(count=6)
    deploy_stamped(shops, kind, 1)
    before = shops.rows()
    shops.sell()
    deploy_stamped(shops, kind, 1.0)
    assert before < shops.rows()
    assert shops.totals() == [7, 7, 7]
    with pytest.raises(HandlersChanged):
        deploy_stamped(shops, kind, 100)


@pytest.mark.slow
@on("sqlite", "psycopg", "async-psycopg-pool")
def test_a_default_of_the_current_time_stops_no_refactoring(
    kit: Kit, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(check, "CLOCK_TICK_S", 1.0)
    kit.change("CREATE TABLE orders (shop TEXT, at TIMESTAMP DEFAULT CURRENT_TIMESTAMP)")
    for text in "VALUES (:shop)", "SELECT :shop":
        projection = declare(kit, f"INSERT INTO orders (shop) {text}")
        projection.owns("orders", store="shop")
        place(kit, projection)
        kit.change("UPDATE orders SET at = '2020-01-01'")
    assert kit.rows("SELECT count(*) FROM orders") == [(8,)]


# -- without a worker

KINDS = on("sqlite", "async-sqlite", "psycopg", "async-psycopg-pool")


def open_orders(kit: Kit) -> None:
    kit.change("CREATE TABLE orders (id TEXT PRIMARY KEY, shop TEXT, n INTEGER)")
    kit.append("order", 1, type="Placed")
    kit.append("order", 1, type="Cancelled")
    kit.catch_up(declare_orders(kit))
    kit.append("order", 1, type="Placed")


@KINDS
def test_catch_up_rebuilds_for_a_new_handler(kit: Kit) -> None:
    open_orders(kit)
    projection = declare_orders(kit)
    projection.on("Cancelled")(kit.handler("DELETE FROM orders WHERE shop = 's'", lambda _: {}))
    assert kit.status(projection).missed == 2
    assert kit.catch_up(projection).lag == 0
    assert kit.rows("SELECT n FROM orders") == [(3,)]


@KINDS
def test_run_continues_after_a_refactoring(kit: Kit) -> None:
    open_orders(kit)
    projection = declare_orders(kit, "UPDATE orders SET n = n WHERE id = :id")
    with kit.running(projection.projector(kit.store, kit.target)) as run:
        kit.until(lambda: kit.rows("SELECT n FROM orders ORDER BY n") == [(1,), (3,)], run)
    assert kit.status(projection).error is None


@KINDS
def test_catch_up_stops_at_changed_handlers_until_they_are_accepted(kit: Kit) -> None:
    def release() -> Any:
        return declare_orders(kit, "UPDATE orders SET n = -n WHERE id = :id")

    open_orders(kit)
    with pytest.raises(HandlersChanged, match="table orders of store 's'"):
        kit.catch_up(release())
    assert kit.status(release()).loss == "code"
    assert kit.status(declare_orders(kit)).error is None
    with pytest.raises(pyesdb.DeadlineExceeded, match="raise its `version`"):
        kit.call(release().wait_for, kit.store, kit.target, 3, timeout=0)
    assert kit.call(release().accept_loss, "s", kit.target)
    kit.catch_up(release())
    assert kit.rows("SELECT n FROM orders ORDER BY n") == [(-3,), (1,)]
