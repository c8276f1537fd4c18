"""Continuous backup in the console: its state, a store's window, restores and erasure."""

from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta
from functools import partial

import httpx
import pytest

import pyesdb
from pyesdb import operations, select
from pyesdb.engine.store.writing import journal
from pyesdb.server.calls.shared import ServiceOptions
from pyesdb.worker import Worker
from tests.support import spelled_times
from tests.support.server.console import Browser, browser
from tests.support.server.tools import Serving
from tests.support.shipping import Site, bucket_content, site, texts_in

pytestmark = pytest.mark.slow

__all__ = ["site"]
TAB = "/stores/acme/backups"


@pytest.fixture
def port(site: Site) -> Iterator[int]:
    site.clock.move(seconds=0.25)
    site.write("acme", "first")
    with closing(Serving(site.db, ServiceOptions({}))) as server:
        yield server.port


@pytest.fixture
def operator(site: Site, port: int) -> Iterator[Browser]:
    with browser(port, operations.add_token(site.db, "ops", stores=["*"], may=["admin"])) as user:
        yield user


def test_without_a_bucket_the_tab_names_the_setting(admin: Browser, store: pyesdb.Store) -> None:
    page = admin.get(admin.get(f"/stores/{store.id}").link("Backups"))
    assert "backup_to" in page.one(".empty").text
    assert "Restore…" not in page.text


def test_restoring_to_the_earliest_listed_time_brings_back_a_deleted_stream(
    site: Site, operator: Browser
) -> None:
    site.write("acme", "second")
    site.db.store("acme").delete_stream("first")
    page = operator.get(TAB)
    shown = page.one("#window").one("td").text
    page = operator.act(page.link("Restore…"), at=shown)
    assert page.link("Open the store") == "/stores/acme-before"
    assert texts_in(site.db.store("acme-before")) == ["first"]
    assert texts_in(site.db.store("acme")) == ["second"]


@pytest.mark.not_on(
    "siblings", reason="its worker runs inside process 0, which feeds only its own stores"
)
def test_a_restored_store_is_frozen_so_that_workers_do_not_repeat_delayed_events(
    site: Site, operator: Browser
) -> None:
    charged: list[str] = []
    worker = Worker(site.db, prefix="acme")
    worker.consumer("charges", select.everything, delay=3600)(lambda s, _: charged.append(s.id))
    worker.run_until_idle()
    site.shipper.ship()
    assert "It is frozen" in operator.act(f"{TAB}/restore").text
    operator.act("/stores/acme/copy", id="acme-copy")
    assert "It is frozen" not in operator.act(f"{TAB}/restore", id="acme-live", frozen="").text
    site.clock.move(hours=2)
    worker.run_until_idle()
    assert sorted(charged) == ["acme", "acme-live"]
    assert {"acme-before", "acme-copy"} < set(site.db.list_stores())


def test_invalid_form_values_restore_nothing(site: Site, operator: Browser) -> None:
    for values, cause in (
        ({"at": "yesterday"}, "Invalid time"),
        ({"at": "1402"}, "Invalid time"),
        ({"at": "1999-01-01 12:00"}, "nearest time"),
        ({"at": "2999-01-01 12:00"}, "future"),
        ({"id": "acme"}, "exists"),
    ):
        assert cause in operator.act(f"{TAB}/restore", **values).errors[0]
    for base in site.objects("*.base.*", "acme"):
        base.unlink()
    page = operator.act(f"{TAB}/restore")
    assert (page.status, "damaged" in page.errors[0]) == (400, True)
    assert "acme-before" not in site.db.list_stores()


def test_a_store_is_set_back_after_its_id_is_typed(site: Site, operator: Browser) -> None:
    early = site.write("other", "text").isoformat()
    site.write("acme", "mistake")
    address = operator.get(TAB).link("Set back…")
    assert operator.act(address, at=early).errors
    assert "consumers repeat" in operator.get(address).one(".sheet").text
    assert "Enter the time" in operator.act(address, typed_name="acme").errors[0]
    operator.confirm(operator.act(address, at=early, typed_name="acme"))
    assert texts_in(site.db.store("acme")) == ["first"]
    assert site.db.get_store_status("acme") == "running"


def test_a_restore_undoes_a_later_redaction_only_on_request(site: Site, operator: Browser) -> None:
    site.db.update_store("acme", allow_redaction=True)
    before = site.write("acme", "second")
    site.clock.move(seconds=10)
    site.db.store("acme").redact(1, whole_data=b"***", reason="ticket 7", elsewhere_ok=True)
    page = operator.act(f"{TAB}/restore", at=before.isoformat())
    assert "1 repeated, 0 undone" in page.one(".sheet").text
    assert texts_in(site.db.store("acme-before")) == ["***"]
    operator.act(f"{TAB}/restore", at=before.isoformat(), id="undone", undo_erasures="on")
    assert texts_in(site.db.store("undone")) == ["first"]


def test_a_gap_splits_the_backup_window_in_two(site: Site, operator: Browser) -> None:
    site.write("acme", "second", ship=False)
    journal.clear(site.data / "stores" / "acme")
    site.write("acme", "third")
    rows = operator.get(TAB).one("#window").one("tbody").all("tr")
    assert ["gap" in row.text for row in rows] == [True, False]


@pytest.mark.not_on("siblings", reason="its shipper has no thread that answers other processes")
def test_erasure_needs_the_typed_id(site: Site, operator: Browser) -> None:
    site.write("acme", "lovelace")
    site.db.store("acme").delete_stream("lovelace")
    assert "bucket" in operator.act("/stores/acme/scavenge").one("#message").text
    assert operator.act(f"{TAB}/erase", typed_name="other").errors
    assert b"lovelace" in bucket_content(site.bucket)
    page = operator.act(f"{TAB}/erase", typed_name="acme")
    assert "no earlier data" in page.one("#message").text
    assert b"lovelace" not in bucket_content(site.bucket)


def test_pages_warn_while_shipping_fails(site: Site, operator: Browser) -> None:
    assert "Shipping" in operator.get("/server").one("#shipping").text
    assert "Continuous backup" not in operator.get("/").text
    site.bucket.rename(site.bucket.with_name("moved"))
    site.bucket.touch()
    with pytest.raises(pyesdb.PyesdbError):
        site.write("acme", "second")
    for address in "/", "/server", TAB:
        assert "fails. The bucket is up to 10 s" in operator.get(address).one(".attention").text


def test_the_metrics_show_the_lag(site: Site, port: int) -> None:
    token = operations.add_token(site.db, "ops", stores=["*"], may=["admin"])
    site.bucket.rename(site.bucket.with_name("moved"))
    site.bucket.touch()
    with pytest.raises(pyesdb.PyesdbError):
        site.write("acme", "second")
    headers = {"Authorization": f"Bearer {token}"}
    lines = httpx.get(
        f"http://127.0.0.1:{port}/metrics", headers=headers, timeout=60
    ).text.splitlines()
    assert {"pyesdb_backup_lag_seconds 10.0", "pyesdb_backup_failing 1.0"} <= set(lines)


def test_a_tenant_sees_its_backup_window_but_not_the_bucket(site: Site, port: int) -> None:
    with browser(port, operations.add_token(site.db, "a", stores=["acme"], may=["manage"])) as user:
        page = user.get(TAB)
        assert page.all("#window")
        assert site.url not in page.text
        assert user.act(f"{TAB}/restore", id="other").status == 403
    with browser(port, operations.add_token(site.db, "b", stores=["acme"], may=["read"])) as user:
        assert "Backups" not in user.get("/stores/acme").one("#tabs").text
        assert user.get(TAB).status == 403


def test_erasing_from_the_trash_reports_an_unreachable_bucket(
    site: Site, operator: Browser, port: int
) -> None:
    site.db.remove_store("acme")
    site.bucket.rename(site.bucket.with_name("moved"))
    site.bucket.touch()
    page = operator.act("/trash/erase?id=acme", typed_name="acme")
    assert "is not finished" in page.one("#sheet-title").text
    assert "cannot be checked" in page.one(".sheet").text
    token = operations.add_token(site.db, "script", stores=["acme"], may=["manage"])
    answer = httpx.delete(
        f"http://127.0.0.1:{port}/api/v1/trash/acme",
        headers={"Authorization": f"Bearer {token}"},
        trust_env=False,
        timeout=60,
    )
    assert (answer.status_code, answer.json()["code"]) == (504, "erasure_unconfirmed")


@pytest.mark.parametrize("keeps", [False, True])
@pytest.mark.parametrize("interface", ["console", "http"])
def test_erasing_from_the_trash_can_keep_the_backups(
    site: Site, operator: Browser, port: int, interface: str, keeps: bool
) -> None:
    site.db.remove_store("acme")
    if interface == "console":
        checked = {"keep_backups": "on"} if keeps else {}
        operator.act("/trash/erase?id=acme", typed_name="acme", **checked)
    else:
        token = operations.add_token(site.db, "script", stores=["*"], may=["manage"])
        httpx.delete(
            f"http://127.0.0.1:{port}/api/v1/trash/acme",
            params={"keep_backups": keeps},
            headers={"Authorization": f"Bearer {token}"},
            trust_env=False,
        ).raise_for_status()
    site.shipper.ship()
    assert (site.db.trash(), bool(operations.backup_windows(site.url, "acme"))) == ([], keeps)


def test_the_trash_names_the_leftover_of_a_set_back_and_keeps_its_backups(
    site: Site, operator: Browser
) -> None:
    first = site.write("acme", "second") + timedelta(seconds=1)
    site.write("acme", "third")
    operations.restore_store(site.db, "acme", at=first, replace=True)
    site.write("acme", "fourth")
    row = operator.get("/trash").one("tbody")
    assert "Replaced by a set-back to position 2" in row.text
    question = operator.get(row.link("Erase"))
    assert "Its backups stay" in question.text
    assert operator.submit(question, typed_name="acme").errors == []
    site.shipper.ship()
    assert (site.db.trash(), site.restored("acme", first)) == ([], ["first", "second"])


@pytest.mark.parametrize("copies", ["erase", "keep"])
def test_a_tenant_is_purged_after_a_preview(site: Site, operator: Browser, copies: str) -> None:
    site.write("acme", "needle")
    operations.restore_store(site.db, "acme", replace=True)
    address = operator.get("/stores/acme/settings").link("Purge")
    outdated = operator.get(address)
    site.db.copy_store("acme", "ticket")
    assert operator.submit(outdated, typed_name="acme").status == 409
    question = operator.get(address)
    assert "the store with its 2 events, 1 store in the trash" in question.text
    assert "have its events: ticket" in question.text
    assert operator.submit(question, typed_name="acme", copies="").errors
    assert "acme" in site.db.list_stores()
    assert "Purged acme" in operator.submit(question, typed_name="acme", copies=copies).text
    site.shipper.ship()
    assert ("acme" in site.db.list_stores(), site.db.trash()) == (False, [])
    assert ("ticket" in site.db.list_stores()) == (copies == "keep")
    assert (b"needle" in bucket_content(site.bucket)) == (copies == "keep")


def test_an_unconfirmed_purge_is_reported_and_can_be_repeated(
    site: Site, operator: Browser, port: int
) -> None:
    site.write("acme", "needle")
    site.shipper.close()
    away = site.bucket.rename(site.bucket.with_name("away"))
    site.bucket.touch()
    page = operator.act("/trash/purge?id=acme", typed_name="acme")
    assert "is not finished" in page.text
    assert any("/trash/purge?id=acme" in link["href"] for link in page.all("a"))
    token = operations.add_token(site.db, "script", stores=["acme"], may=["manage"])
    purge = partial(
        httpx.delete,
        f"http://127.0.0.1:{port}/api/v1/stores/acme?purge=true",
        headers={"Authorization": f"Bearer {token}"},
        trust_env=False,
        timeout=60,
    )
    answer = purge()
    assert (answer.status_code, answer.json()["code"]) == (504, "erasure_unconfirmed")
    site.bucket.unlink()
    away.rename(site.bucket)
    assert "Purged acme" in operator.act("/trash/purge?id=acme", typed_name="acme").text
    assert purge().status_code == 204
    assert b"needle" not in bucket_content(site.bucket)


def test_an_erasure_names_the_previous_bucket(site: Site, operator: Browser) -> None:
    former, site.url = site.url, site.bucket.with_name("new").as_uri()
    site.shipper.close()  # `restart_shipper` would close the server's database, too
    operations.ship(site.db, site.url)
    site.db.remove_store("acme")
    page = operator.act("/trash/erase?id=acme", typed_name="acme")
    assert f"backup erase acme --from {former}" in page.one(".sheet").text


def test_pages_warn_that_the_backup_window_will_shrink(site: Site, operator: Browser) -> None:
    site.shipper.close()
    operations.ship(site.db, site.url, window=3)
    for address in "/", "/server", TAB:
        assert "window shrinks to 3s" in operator.get(address).one(".attention").text


def test_pages_and_metrics_report_a_failure_when_no_shipper_runs(
    site: Site, operator: Browser, port: int
) -> None:
    site.shipper.close()
    site.write("acme", "second", ship=False)
    site.clock.move(hours=25)
    token = operations.rotate_token(site.db, "ops")
    headers = {"Authorization": f"Bearer {token}"}
    lines = httpx.get(
        f"http://127.0.0.1:{port}/metrics", headers=headers, timeout=60
    ).text.splitlines()
    assert "pyesdb_backup_failing 1.0" in lines
    with browser(port, token) as user:
        assert "Failing" in user.get("/server").one("#shipping").text


def test_each_form_parses_time_formats_correctly(site: Site, operator: Browser) -> None:
    """The times are before the window, and have passed, so the refusals show how each was read."""
    table = spelled_times.WITH_ZONE | spelled_times.WITHOUT_ZONE | spelled_times.REFUSED
    for text, right in table.items():
        shown = right if isinstance(right, str) else f"{right:%Y-%m-%dT%H:%M:%S}"
        assert shown in operator.act(f"{TAB}/restore", at=text).errors[0]
        token = operator.act("/access/new-token", name="n", stores="*", expires=text)
        assert shown in token.errors[0]
        assert shown in operator.get("/stores/acme/code", as_of=text).text
        if isinstance(right, str):
            assert right in operator.act("/stores/acme/copy", id="copy", as_of=text).errors[0]
