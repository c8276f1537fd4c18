"""Each kind of loss, caused for real, shows everywhere with a remedy that ends it."""

import re
import shlex
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, get_args

import pytest
from prometheus_client.parser import text_string_to_metric_families

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.model.losses import REBUILDABLE, LossKind
from pyesdb.projections import Projection
from pyesdb.worker import probes
from pyesdb.worker.reports import reporting
from tests.support.cli.fixtures import run_here
from tests.support.server.chromium import DESKTOP, PHONE, chromium, tab
from tests.support.server.http import http_client
from tests.support.server.tools import serving
from tests.support.waiting import equals
from tests.support.worker.harness import Harness, probe
from tests.support.worker.renaming import store_losses
from tests.support.worker.reported import release_projections

if TYPE_CHECKING:
    from playwright.sync_api import Browser

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@dataclass
class Payment:
    cents: int = 0


def count_twice() -> Projection:
    """The harness's projection under the same version, with a handler that gives other rows."""
    counts = Projection("counts")
    counts.owns("counts", store="store")

    @counts.on("E")
    def count(tx: Any, event: Any) -> None:
        tx.execute("INSERT INTO counts VALUES (?, 2, ?)", (event.store, event.position))

    return counts


class Shop(Harness):
    """A server with the store t-1, whose projection and consumer have handled one event."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        db = stack.enter_context(pyesdb.open(folder / "data", durability="os"))
        self.token = operations.add_token(db, "admin", stores=["*"], may=["admin"])
        self.server = stack.enter_context(serving(db))
        super().__init__(db, self.server.url(self.token), folder, is_async=False)
        self.http = stack.enter_context(http_client(self.server.port, self.token, path=""))
        db.create_store("t-1").append("s", NewEvent("E"))
        self.release().run_until_idle()

    def release(self, *further_names: str, projection: Any = None, **options: Any) -> Any:
        types = pyesdb.EventTypes()
        for name in (*further_names, "Paid"):
            types.add(Payment, name=name)
        worker = self.worker(name="billing", types=types)
        worker.projection(projection or self.projection(**options), into=self.into)
        worker.consumer("receipts", Payment)(self.note)
        return worker

    def cause(self, kind: LossKind) -> Any:
        """Cause a loss while no worker runs, and return the next worker."""
        store = self.db.store("t-1")
        match kind:
            case "checkpoints" | "table":
                table = "counts" if kind == "table" else "pyesdb_checkpoint"
                with closing(sqlite3.connect(self.into("t-1"))) as connection:
                    connection.execute(f"DROP TABLE {table}")
                store.append("s", NewEvent("E"))
            case "history":
                self.db.backup_store("t-1", self.folder / "backup")
                store.append("s", NewEvent("E"))
                self.release().run_until_idle()
                self.db.remove_store("t-1")
                self.db.restore_backup(self.folder / "backup")
            case "code":
                return self.release(projection=count_twice())
            case "erased":
                store.tombstone_stream("s")
                store.scavenge()
            case "outdated":
                return self.release(version=1, auto_rebuild=False)
            case "scavenged":
                store.append("forgotten", NewEvent("E"))
                store.delete_stream("forgotten")
                store.append("s", NewEvent("E"))
                release_projections(self.db, "counts")
                store.scavenge()
            case "skipped":
                store.append("s", [NewEvent(name, {}) for name in ("Received", "Paid")])
                self.release().run_until_idle()
                return self.release("Received")
        return self.release()

    def get(self, name: str) -> list[Any]:
        return self.http.get(f"/api/v1/{name}").json()[name]

    def list_losses(self) -> list[Any]:
        return [loss for worker in self.get("workers") for loss in worker["losses"]]


def count_losses(metrics: str) -> dict[tuple[str, ...], float]:
    return {
        (sample.labels["name"], sample.labels["loss"]): sample.value
        for family in text_string_to_metric_families(metrics)
        for sample in family.samples
        if sample.name.endswith("_incomplete_stores") and sample.value
    }


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as found:
        yield found


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Shop]:
    monkeypatch.setattr(reporting, "REPORT_S", 0.05)
    with ExitStack() as stack:
        yield Shop(stack, tmp_path)


def check_pages(browser: Browser, shop: Shop, name: str, command: str, pill: str) -> None:
    """Check the pages in both themes. `-o tmp_path_retention_policy=all` keeps the pictures."""
    pages = {
        "overview": "/",
        "workers": "/workers",
        "store": "/stores/t-1",
        "subscriptions": "/stores/t-1/subscriptions",
    }
    if name == "receipts":
        pages["subscription"] = "/stores/t-1/subscription?name=receipts"
    with tab(browser, f"http://127.0.0.1:{shop.server.port}") as user:
        user.log_in(shop.token)
        for title, address in pages.items():
            user.open(address)
            alarm = user.see(".attention .loss", f"{name} is incomplete in t-1")
            assert alarm.locator("code").inner_text() == command
            if pill:
                user.see("main .pill.bad", pill)
                assert user.page.locator("main .pill.bad", has_text="fail").count() == 0
            for theme, size in ("light", DESKTOP), ("dark", DESKTOP), ("dark", PHONE):
                user.page.emulate_media(color_scheme="dark" if theme == "dark" else "light")
                user.page.set_viewport_size(size)
                user.page.screenshot(path=shop.folder / f"{title}-{theme}-{size['width']}.png")
                assert user.overflow() == []


@pytest.mark.parametrize("kind", get_args(LossKind))
def test_a_loss_shows_everywhere_until_its_remedy_has_run(
    browser: Browser, shop: Shop, kind: LossKind, monkeypatch: pytest.MonkeyPatch
) -> None:
    store_losses(monkeypatch)  # or the worker would queue the skipped events
    worker, name = shop.cause(kind), "receipts" if kind == "skipped" else "counts"
    is_rebuilt = kind in REBUILDABLE - {"code", "erased"}
    remedy = f"--rebuild {name} --outdated" if is_rebuilt else f"--accept-loss {name}"
    options = f"{remedy} --store t-1"
    command = f"pyesdb work MODULE:NAME {'--status' if kind in ('outdated', 'erased') else options}"
    monkeypatch.setattr(sys, "path", [*sys.path])  # the command extends it
    monkeypatch.setitem(sys.modules, "shop", SimpleNamespace(worker=worker))
    with probes.serving(worker, "127.0.0.1", 0) as port, shop.running(worker):
        shop.until(shop.list_losses)
        (loss,) = shop.list_losses()
        assert (loss["name"], loss["kind"], loss["store_ids"]) == (name, kind, ["t-1"])
        assert command in loss["remedy"]
        assert [one.remedy for one in worker.status().losses] == [loss["remedy"]]
        if name == "counts":
            (row,) = shop.get("projections")
            assert row["loss"] == {"kind": kind, "remedy": loss["remedy"]}
            state = "outdated" if kind in ("table", "scavenged", "erased") else "failing"
            # The failure may follow the loss in the next report.
            shop.until(lambda: equals(shop.get("projections")[0]["state"], state))
        for metrics in shop.http.get("/metrics").text, probe(port, "/metrics")[1]:
            assert count_losses(metrics) == {(name, kind): 1}
        status = run_here("work", "shop:worker", "--status")
        assert status.code == 1, status.err
        hint = f"--rebuild {name}" if kind == "outdated" else remedy
        assert (kind in status.out, hint in status.out + status.err) == (True, True)
        # a refused rebuild shows as a failure, whose text has the remedies
        check_pages(browser, shop, name, command, "" if kind == "outdated" else "Incomplete")

    assert shop.list_losses() == [loss]  # the worker has ended
    with probes.serving(worker, "127.0.0.1", 0) as port, shop.running(worker):
        shop.until(lambda: worker.status().losses)
        confirmation = [] if is_rebuilt else ["--yes"]
        assert run_here("work", "shop:worker", *shlex.split(options), *confirmation).code == 0
        shop.until(lambda: not worker.status().losses and not shop.list_losses())
        shop.until(lambda: equals(shop.get("projections")[0]["state"], "current"))
        for metrics in shop.http.get("/metrics").text, probe(port, "/metrics")[1]:
            assert count_losses(metrics) == {}
        assert run_here("work", "shop:worker", "--status").code == 0


def test_a_skipped_event_shows_everywhere_until_a_rebuild_handles_it(
    browser: Browser, shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    def list_metrics() -> list[str]:
        lines = (shop.http.get("/metrics").text + worker.metrics()).splitlines()
        return [line for line in lines if re.match(r'\w+_skipped_events{\w+="counts"', line)]

    monkeypatch.setattr(reporting, "WAITING_S", 0.2)
    with closing(sqlite3.connect(shop.into("t-1"), isolation_level=None)) as model:
        model.execute("CREATE UNIQUE INDEX only_one ON counts (store)")
    failing = Projection("counts", version=1)
    failing.owns("counts", store="store")
    failing.on("E")(lambda tx, e: tx.execute("INSERT INTO counts VALUES (?, 1, 1)", (e.store,)))
    shop.db.store("t-1").append("s", NewEvent("E"))
    worker = shop.release(projection=failing)
    with shop.running(worker), tab(browser, f"http://127.0.0.1:{shop.server.port}") as user:
        shop.until(lambda: worker.status().failures)
        worker.skip("counts", store_id="t-1")
        shop.until(lambda: [row["skipped"] for row in shop.get("projections")] == [1])
        # a report may have the record before the turn that passes the event has ended
        shop.until(lambda: equals(shop.get("projections")[0]["state"], "current"))
        assert list_metrics() == [
            'pyesdb_skipped_events{projection="counts"} 1.0',
            'pyesdb_worker_skipped_events{name="counts"} 1.0',
        ]
        user.log_in(shop.token)
        user.open("/workers")
        user.see("#skipped", "1 event in counts").locator("a").click()
        user.page.wait_for_url("**show=skipped*")
        user.see(".projections .note", "An operator has skipped event 2.")
        user.page.screenshot(path=shop.folder / "skipped.png")
        user.open("/stores/t-1/subscriptions")
        user.see(".projections .note", "An operator has skipped event 2.")
        user.page.set_viewport_size(PHONE)
        assert user.overflow() == []
        shop.release(version=1).rebuild("counts")
        shop.until(lambda: [row["skipped"] for row in shop.get("projections")] == [0])
        assert [line[-3:] for line in list_metrics()] == ["0.0", "0.0"]
