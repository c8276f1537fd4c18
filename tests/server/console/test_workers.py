"""What the console, the HTTP API and the metrics show of workers and their projections."""

import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations, select
from pyesdb.api.sync.database import backend_of
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.watching import workers as registry
from pyesdb.model.calls.monitoring import ListNodeWorkers
from pyesdb.server.calls import shared
from pyesdb.server.monitoring import workers as views
from pyesdb.wire.processes import find_owner
from pyesdb.worker.reports import reporting
from tests.support.server.console import browser
from tests.support.server.http import http_client, http_server
from tests.support.server.monitoring import samples
from tests.support.server.tools import Serving, serving
from tests.support.waiting import equals, until
from tests.support.worker.erased_errors import check_erased_error
from tests.support.worker.harness import Harness

pytestmark = pytest.mark.slow

HOSTILE = "<blink>\x00\u202e\ud800" + "x" * 1_000_000


class Site(Harness):
    """A server with the stores t-1 and t-2, and an administrator's browser and HTTP client."""

    def __init__(self, stack: ExitStack, db: pyesdb.Database, folder: Path) -> None:
        self.token = operations.add_token(db, "admin", stores=["*"], may=["admin"])
        self.server: Serving = stack.enter_context(serving(db))
        super().__init__(db, self.server.url(self.token), folder, is_async=False)
        self.user = stack.enter_context(browser(self.server.port, self.token))
        self.api = stack.enter_context(http_client(self.server.port, self.token))
        self.error: str | None = "broken"
        self.released = threading.Event()

    def billing(self, version: int = 0, name: str = "billing", **options: Any) -> Any:
        """Its projection raises `error` at the type Bad, and waits at the type Hold."""
        worker, counts = self.worker(name=name, **options), self.projection(version)

        @counts.on("Bad")
        def fail(_tx: Any, _event: Any) -> None:
            if self.error is not None:
                raise ValueError(self.error)

        @counts.on("Hold")
        def hold(_tx: Any, _event: Any) -> None:
            self.released.wait()

        worker.projection(counts, into=self.into)
        worker.consumer("notes", select.event_type("E"))(self.note)
        return worker

    def projections(self, **query: Any) -> list[Any]:
        return self.api.get("/projections", params=query).json()["projections"]

    def count_stores(self) -> list[int]:
        return [worker["stores"] for worker in self.api.get("/workers").json()["workers"]]

    def wait_for(self, *states: str) -> None:
        until(lambda: equals([row["state"] for row in self.projections()], list(states)))

    def problems(self) -> list[str]:
        return [item.text for one in self.user.get("/").all(".attention") for item in one.all("li")]

    def metrics(self, token: str = "") -> dict[tuple[str, ...], float]:
        with http_client(self.server.port, token or self.token, path="") as client:
            series = samples(client.get("/metrics").text)
        names = {"pyesdb_workers", "pyesdb_unserved_stores", "pyesdb_projection_stores"}
        names.add("pyesdb_failing_consumer_stores")
        return {key: value for key, value in series.items() if key[0] in names and value}


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.setattr(reporting, "REPORT_S", 0.05)
    monkeypatch.setattr(reporting, "WAITING_S", 3600)
    with pyesdb.open(tmp_path / "data", durability="os") as db, ExitStack() as stack:
        for store_id in ("t-1", "t-2"):
            db.create_store(store_id).append("s", NewEvent("E"))
        yield Site(stack, db, tmp_path)


@pytest.mark.parametrize("is_async", [False, True])
def test_a_projection_failure_shows_in_pages_and_metrics_until_it_is_resolved(
    site: Site, caplog: pytest.LogCaptureFixture, *, is_async: bool
) -> None:
    caplog.set_level("CRITICAL", "pyesdb")  # a parallel run cannot send a log with a surrogate
    site.is_async, site.error = is_async, HOSTILE
    with site.running(site.billing(version=2, release="1.4")):
        site.wait_for("current", "current")
        assert site.problems() == []
        assert "Up to date" in site.user.get("/stores/t-2/subscriptions").one("#projections").text
        assert "Running 1.4" in site.user.get("/workers").one(".workers").text

        site.db.store("t-2").append("order-7", NewEvent("Bad"))
        site.wait_for("current", "failing")
        (row,) = site.projections(state="failing")
        failure = row["failure"]
        assert (row["store"], row["version"], row["checkpoint"], row["lag"]) == ("t-2", 2, 1, 1)
        assert (failure["position"], failure["type"], failure["stream"]) == (2, "Bad", "order-7")
        assert failure["error"] == "ValueError: <blink>\x00\u202e\\ud800".ljust(499, "x") + "…"
        assert "counts in t-2 fails at event 2 (Bad in order-7)" in site.problems()[0]
        for path in ("/", "/workers", "/stores/t-2", "/stores/t-2/subscriptions"):
            page = site.user.get(path)
            assert r"ValueError: <blink>\u0000\u202e\ud800xxx" in page.text, path
            assert not page.all("blink")
            assert "Workers1 need attention" in page.text
        assert "1 failing" in site.user.get("/workers").one(".workers").text
        (listed,) = site.user.get("/", show="attention").all("[data-row]")
        assert (listed["id"], listed.one(".c-subs").text) == ("store-t-2", "Projection fails")
        assert site.metrics() == {
            ("pyesdb_workers", "running", "billing"): 1,
            ("pyesdb_projection_stores", "counts", "current"): 1,
            ("pyesdb_projection_stores", "counts", "failing"): 1,
        }

        site.error = None
        site.wait_for("current", "current")
        assert site.problems() == []
        site.db.remove_store("t-2")
        assert [row["store"] for row in site.projections()] == ["t-1"]
        site.db.freeze_store("t-1")
        site.wait_for()


def test_a_projection_whose_handler_hangs_is_shown_as_behind(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reporting, "WAITING_S", 0.2)
    monkeypatch.setattr(views, "BEHIND_S", 0.2)
    with site.running(site.billing()):
        site.wait_for("current", "current")
        site.db.store("t-1").append("s", NewEvent("Hold"))
        try:
            site.wait_for("behind", "current")
            assert "The projection counts in t-1 is" in site.problems()[0]
        finally:
            site.released.set()
        site.wait_for("current", "current")


def test_a_worker_counts_as_a_consumer_until_it_ends(site: Site) -> None:
    def consumers() -> list[str]:
        pages = [site.user.get(path) for path in ("/subscriptions", "/stores/t-1/subscriptions")]
        counts = [page.one("[data-row]").all("td")[-1].text for page in pages]
        facts = site.user.get("/stores/t-1/subscription", name="notes").one(".facts")
        return [*counts, facts.all("span")[1].one("b").text]

    site.db.store("t-2").save_subscription("notes", select.event_type("Other"))
    with site.running(site.billing()):
        site.wait_for("current", "current")
        until(
            lambda: site.handled and not site.db.store("t-1").subscription_info("notes").in_flight
        )
        assert consumers() == ["1", "1", "1"]
        refused = "/stores/t-2/subscriptions"  # the subscription has another selector
        until(lambda: equals(site.user.get(refused).one("[data-row]").all("td")[-1].text, "0"))
    assert consumers() == ["0", "0", "0"]


def test_a_consumer_that_cannot_run_is_reported_until_it_runs(site: Site) -> None:
    def failing() -> list[tuple[int, dict[str, int]]]:
        workers = site.api.get("/workers").json()["workers"]
        return [(one["failing"], one["failing_consumers"]) for one in workers]

    site.db.store("t-2").save_subscription("notes", select.event_type("Other"))
    with site.running(site.billing()):
        until(lambda: equals(failing(), [(1, {"notes": 1})]))
        assert "billing cannot run notes in 1 store" in site.problems()[0]
        assert "1 failing" in site.user.get("/workers").text
        assert site.metrics()["pyesdb_failing_consumer_stores", "notes"] == 1
        site.db.store("t-2").remove_subscription("notes")
        until(lambda: equals(failing(), [(0, {})]))
        assert site.problems() == []


def test_a_stopped_worker_is_reported_until_another_takes_over(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    with site.running(site.billing()):
        site.wait_for("current", "current")
    assert [row["state"] for row in site.projections()] == ["unserved", "unserved"]
    assert "billing has stopped.No other worker has served its 2 stores" in site.problems()[0]
    assert "No worker" in site.user.get("/stores/t-1").one("#projections").text
    assert site.metrics()["pyesdb_unserved_stores", "billing"] == 2
    with site.running(site.billing(name="renamed")):
        site.wait_for("current", "current")
        assert site.problems() == []
        workers = site.api.get("/workers").json()["workers"]
        assert [(one["name"], one["state"]) for one in workers] == [
            ("billing", "stopped"),
            ("renamed", "running"),
        ]
    monkeypatch.setattr(registry, "ENDED_S", 0)
    page = site.user.get("/workers")
    assert "No worker has connected" in page.text
    assert "knows only the workers that have connected since" in page.text


def test_the_failure_of_a_stopped_worker_is_shown_without_error_text_or_stream_name(
    site: Site,
) -> None:
    site.error = "ada@example.org"
    site.db.store("t-2").append("customer-ada", NewEvent("Bad"))
    with site.running(site.billing()):
        site.wait_for("current", "failing")
    failure = site.projections(state="failing")[0]["failure"]
    assert (failure["error"], failure["position"], failure["stream"]) == ("ValueError", 2, None)
    assert "counts in t-2 fails at event 2 (Bad).ValueError" in site.problems()[0]
    assert "ada" not in repr(backend_of(site.db).administer(ListNodeWorkers()))  # for other nodes


def test_a_frozen_store_without_a_worker_is_not_reported(site: Site) -> None:
    with site.running(site.billing()):
        site.wait_for("current", "current")
    with site.running(site.billing()):  # the next deploy
        site.wait_for("current", "current")
        site.db.freeze_store("t-2")
        site.wait_for("current")
        assert site.problems() == []


def test_the_first_page_warns_if_reports_are_missing(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    def with_silent_node(reports: views.Reports, *rest: Any) -> views.WorkerView:
        return views.WorkerView({**reports, "b": None}, *rest)

    monkeypatch.setattr(registry, "BYTES_MAX", 1000)
    with site.running(site.billing()):
        until(site.problems)
        assert "Some stores are missing" in site.problems()[0]
        monkeypatch.setattr(shared, "WorkerView", with_silent_node)
        assert "connected to node b are missing" in site.problems()[0]


def test_a_worker_resends_all_its_reports_to_a_restarted_node(site: Site) -> None:
    site.db.store("t-2").append("s", NewEvent("Bad"))
    with site.running(site.billing()):
        site.wait_for("current", "failing")
        hub = node_of(site.db).feeds
        with hub.mutex:  # as after a restart
            hub.workers = registry.WorkerRegistry()
            hub.feeds[0].notify_worker(time.monotonic())  # a restart would end its connection
            hub.end(hub.feeds[0], 0)
        site.wait_for("current", "failing")


def test_a_failure_is_still_shown_after_the_worker_reconnects(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    def report_nothing(*_: object, **__: object) -> None:
        return None

    site.db.store("t-2").append("s", NewEvent("Bad"))
    with site.running(site.billing()):
        site.wait_for("current", "failing")
        monkeypatch.setattr(reporting.Reporter, "take", report_nothing)  # all but the first report
        hub = node_of(site.db).feeds
        with hub.mutex:
            hub.feeds[0].mark_changed("t-2", 0)  # the worker notices the end at its next `Pull`
            hub.end(hub.feeds[0], 0)
        site.wait_for("failing")


def test_a_superseded_worker_is_a_problem_only_while_no_newer_worker_runs(site: Site) -> None:
    old = site.billing(version=1, name="old")
    with site.running(old):
        site.wait_for("current", "current")
        with site.running(site.billing(version=2, name="new")):
            for store_id in ("t-1", "t-2"):
                until(lambda: site.db.store(store_id).append("s", NewEvent("E")) and any(  # noqa: B023
                    failure.store_id == store_id for failure in old.status().failures  # noqa: B023
                ))  # fmt: skip
            until(lambda: equals([row["version"] for row in site.projections()], [2, 2]))
            assert site.problems() == []
        site.wait_for("failing", "failing")
        assert "ProjectionSuperseded" in site.problems()[0]


def test_rows_of_an_earlier_version_are_outdated_until_their_rebuild(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reporting, "WAITING_S", 0.2)
    site.billing(version=1).run_until_idle()
    manual = site.worker()
    manual.projection(site.projection(2, auto_rebuild=False), into=site.into)
    with site.running(manual):
        site.wait_for("failing", "failing")
        assert {row["loss"]["kind"] for row in site.projections()} == {"outdated"}
        assert "use --rebuild counts" in site.user.get("/workers").text
        site.billing(version=2).rebuild("counts", store_id="t-2")
        site.wait_for("failing", "current")


def test_a_token_sees_only_its_own_stores(site: Site) -> None:
    site.db.store("t-2").append("s", NewEvent("Bad"))
    tenant = operations.add_token(site.db, "tenant", stores=["t-1"], may=["read"])
    stranger = operations.add_token(site.db, "stranger", stores=["other"], may=["read"])
    with site.running(site.billing()), http_client(site.server.port, tenant) as api:
        site.wait_for("current", "failing")
        assert [row["store"] for row in api.get("/projections").json()["projections"]] == ["t-1"]
        assert api.get("/projections", params={"store": "t-2"}).json()["projections"] == []
        (worker,) = api.get("/workers").json()["workers"]
        assert (worker["stores"], worker["failing"]) == (1, 0)
        assert [worker[name] for name in ("host", "process", "token")] == [None] * 3
        assert site.api.get("/workers").json()["workers"][0]["token"] == "admin"
        with browser(site.server.port, tenant) as user:
            for path in ("/", "/workers", "/workers?show=attention"):
                page = user.get(path)
                assert (page.status, "t-2" in page.text, "broken" in page.text) == (
                    200,
                    False,
                    False,
                )
        assert ("pyesdb_projection_stores", "counts", "failing") not in site.metrics(tenant)
        assert site.metrics(stranger) == {}


def test_a_tenant_sees_an_errors_type_and_position_but_not_its_text(site: Site) -> None:
    site.error = f"globex owes 900, see {site.server.url(site.token)}"
    site.db.store("t-1").append("s", NewEvent("Bad"))
    tenant = operations.add_token(site.db, "tenant", stores=["t-1"], may=["manage"])
    with site.running(site.billing()), http_client(site.server.port, tenant) as api:
        site.wait_for("failing", "current")
        assert "globex owes 900, see pyesdb://***@" in site.projections()[0]["failure"]["error"]
        failure = api.get("/projections").json()["projections"][0]["failure"]
        assert (failure["error"], failure["position"]) == ("ValueError", 2)
        with browser(site.server.port, tenant) as user:
            for path in ("/", "/workers", "/stores/t-1", "/stores/t-1/subscriptions"):
                text = user.get(path).text
                assert ("ValueError" in text, "globex" in text) == (True, False), path


def test_a_worker_with_another_read_model_replaces_none(site: Site) -> None:
    with site.running(site.billing()):
        site.wait_for("current", "current")
    analyst = site.worker(name="billing")
    analyst.projection(site.projection(), into=site.folder / "analyst.db")
    with site.running(analyst):
        until(lambda: equals(site.count_stores(), [2, 2]))
        site.wait_for("unserved", "unserved")
        assert site.metrics()["pyesdb_unserved_stores", "billing"] == 2


def test_removing_the_previous_token_ends_the_alarm_of_its_worker(site: Site) -> None:
    site.target = site.server.url(
        operations.add_token(site.db, "old", stores=["*"], may=["manage"])
    )
    with site.running(site.billing()):
        site.wait_for("current", "current")
    site.target = site.server.url(site.token)
    with site.running(site.billing()):
        until(lambda: equals(site.count_stores(), [2, 2]))
        assert "A replacement needs the same token and read model." in site.problems()[0]
        operations.remove_token(site.db, "old")
        site.wait_for("current", "current")
        assert site.problems() == []


def test_the_list_of_projections_has_pages_and_filters(site: Site) -> None:
    with site.running(site.billing()):
        site.wait_for("current", "current")
        first = site.api.get("/projections", params={"limit": 1}).json()
        rows = first["projections"] + site.projections(limit=1, page=first["next"])
        assert [row["store"] for row in rows] == ["t-1", "t-2"]
        assert site.projections(name="other") == []
        assert site.api.get("/projections", params={"state": "red"}).status_code == 400
        assert site.api.get("/workers", params={"store": "default"}).json()["workers"] == []
        listed = site.user.get("/workers", q="COUNTS t-2").one("#list")
        assert [link.text for link in listed.all("a")] == ["t-2"]


def test_a_changed_schedule_shows_its_new_next_time(site: Site) -> None:
    def declare(cron: str, tz: str) -> Any:
        worker = site.worker()
        worker.schedule("billing", cron, tz=tz, after=datetime(2200, 1, 1, tzinfo=UTC))(print)
        return worker

    declare("0 3 2 * *", "UTC").run_until_idle()
    with site.running(declare("0 9 25 * *", "America/Lima")):
        for page in "/stores/t-1/subscriptions", "/stores/t-1/subscription?name=billing":
            site.until(lambda page=page: "America/Lima" in site.user.get(page).text)
            assert "25 Jan 2200, 14:00:00 UTC" in site.user.get(page).one(".schedules").text


def test_an_erasure_in_another_process_hides_an_errors_text(tmp_path: Path) -> None:
    store_id = next(f"t-{n}" for n in range(100) if find_owner(f"t-{n}", 2))
    with (
        http_server(tmp_path / "data", "--processes", "2") as server,
        pyesdb.open(server.url) as db,
        http_client(server.port, server.token) as api,
    ):

        def read_errors() -> set[str]:
            rows = api.get("/projections", params={"state": "failing"}).json()["projections"]
            return {row["failure"]["error"] for row in rows}

        harness = Harness(db, server.url, tmp_path, is_async=False)
        check_erased_error(harness, db.create_store(store_id), read_errors)
