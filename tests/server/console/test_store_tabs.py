"""The tabs Settings, Snapshots, SQL and Audit of a store, and the trash."""

import csv
from collections.abc import Iterator
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.config.settings import BY_NAME
from tests.support.server.console import Browser, Element, browser
from tests.support.server.http import HttpServer, http_server

pytestmark = pytest.mark.slow

MARKUP = "\"'><blink>a/b #1?&x"


@pytest.fixture
def base(store: pyesdb.Store) -> str:
    """The address of a store that has three events."""
    store.append("order-1", [NewEvent("Placed", {"total": 1}), NewEvent("Paid", {})])
    store.append(MARKUP, NewEvent("It's", {"note": "=1+1"}))
    return f"/stores/{store.id}"


@pytest.fixture
def reader(server: HttpServer, db: pyesdb.Database, store: pyesdb.Store) -> Iterator[Browser]:
    token = operations.add_token(db, f"{store.id}-reader", stores=[store.id], may=["read"])
    with browser(server.port, token) as found:
        yield found


def cells(page: Element) -> list[list[str]]:
    return [[cell.text for cell in row.all("td")] for row in page.one("tbody").all("tr")]


# -- settings


def test_a_setting_is_changed_and_reset(admin: Browser, store: pyesdb.Store, base: str) -> None:
    page = admin.act(f"{base}/settings/edit?name=max_events", max_events="4")
    assert ("max_events", "4", "Store") in [(row[0], row[1], row[3]) for row in cells(page)]
    assert page.one(".usage").one("p").text == "3of 4"
    assert store.info().config.max_events == 4
    admin.act(f"{base}/settings/edit?name=max_events", max_events="")
    assert store.info().config.origin("max_events") == "default"


def test_saving_an_unchanged_form_changes_nothing(
    admin: Browser, db: pyesdb.Database, store: pyesdb.Store
) -> None:
    before = db.update_store(
        store.id, max_age=1234567.25, trash_keep=0, tags=["a,b", "c"], description=f"{MARKUP}\nb"
    )
    for name in (*BY_NAME, "template"):
        page = admin.act(f"/stores/{store.id}/settings/edit?name={name}")
        assert (page.errors, page.all("blink")) == ([], []), name
    assert store.info().config == before


@pytest.mark.parametrize(("name", "value"), [("max_age", "30"), ("max_bytes", "much")])
def test_a_wrong_setting_is_refused(
    admin: Browser, store: pyesdb.Store, name: str, value: str
) -> None:
    page = admin.act(f"/stores/{store.id}/settings/edit?name={name}", **{name: value})
    assert (page.status, name in page.errors[0]) == (400, True)
    assert store.info().config.origin(name) == "default"


def test_the_settings_of_a_copy_name_its_source(
    admin: Browser, db: pyesdb.Database, store: pyesdb.Store
) -> None:
    store.append("s", pyesdb.NewEvent("E"))
    copy = db.copy_store(store.id, f"{store.id}-copy")
    expected = f"{store.id} (incarnation {store.info().incarnation}) up to position 1"
    assert expected in admin.get(f"/stores/{copy.id}/settings").text


def test_a_store_can_be_frozen_and_thawed(admin: Browser, store: pyesdb.Store, base: str) -> None:
    page = admin.act(admin.get(f"{base}/settings").link("Freeze"))
    assert store.info().status == "frozen"
    assert "Scavenge" not in page.text
    assert "New subscription" not in admin.get(f"{base}/subscriptions").text
    admin.act(page.link("Thaw"))
    assert store.info().status == "running"


def test_a_store_can_be_copied(
    admin: Browser, db: pyesdb.Database, store: pyesdb.Store, base: str
) -> None:
    question, target = admin.get(f"{base}/copy"), f"{store.id}-copy"
    assert admin.submit(question, id=store.id).status == 409
    for _ in range(2):  # a double click
        assert admin.submit(question, id=target, q="stream:order-1", as_of="1").errors == []
    assert [event.type for event in db.store(target).read_all()] == ["Placed"]


def test_a_backup_can_be_restored(admin: Browser, base: str, tmp_path: Path) -> None:
    response = admin.client.get(admin.get(f"{base}/settings").link("Download"))
    assert response.headers["content-disposition"].startswith("attachment")
    (tmp_path / "backup").write_bytes(response.content)
    with pyesdb.open(tmp_path / "data", durability="os") as other:
        assert other.restore_backup(tmp_path / "backup").stats().events == 3


def test_a_store_can_be_scavenged_and_verified(
    admin: Browser, store: pyesdb.Store, base: str
) -> None:
    store.delete_stream("order-1")
    page = admin.act(f"{base}/scavenge", rewrite="on")
    assert page.one("#message").text.startswith("Removed 2 events")
    result = admin.get(page.link("Verify")).one(".sheet").text
    assert f"{store.id} is intact The check read 1 event " in result


def test_a_store_shows_its_pending_rewrite_until_it_is_done(
    admin: Browser, store: pyesdb.Store, base: str
) -> None:
    store.delete_stream("order-1")
    store.scavenge(rewrite=False)
    assert f"scavenge {store.id} --rewrite" in admin.get(base).one("#pending-rewrite").text
    assert "Rewrite" in admin.get(f"/?q={store.id}").one(f"#store-{store.id}").text
    assert "stops the store's writes for about" in admin.get(f"{base}/scavenge").one("main").text
    admin.act(f"{base}/scavenge", rewrite="on")
    assert admin.get(base).one("#pending-rewrite").text == ""


def test_a_reader_has_no_controls_and_is_refused(
    reader: Browser, db: pyesdb.Database, store: pyesdb.Store, base: str
) -> None:
    store.record_snapshot("Order", "order-1", 1, {})
    before = store.info(), store.stats()
    page = reader.get(f"{base}/settings")
    assert [link.text for link in page.one(".split").all("a")] == ["Verify"]
    assert "Delete" not in reader.get(f"{base}/snapshots").text
    form = {"idempotency_key": "1", "id": f"{store.id}-copy", "max_events": "9"}
    for path in (
        *("settings/edit?name=max_events", "freeze", "thaw", "copy", "scavenge", "remove"),
        "snapshot/delete?source=Order&stream=order-1",
    ):
        address = f"{base}/{path}"
        assert (reader.get(address).status, reader.post(address, form).status) == (403, 403), path
    for path in ("backup", "sql/download?sql=select 1"):
        assert reader.get(f"{base}/{path}").status == 403
    assert reader.get(f"{base}/sql", sql="select 1").codes == ["access_denied"]
    assert (store.info(), store.stats()) == before

    db.remove_store(store.id)
    (row,) = reader.get("/trash").one("tbody").all("tr")
    assert (row.one("b").text, row.all("a")) == (store.id, [])
    for action in ("recover", "erase"):
        form |= {"as": store.id, "typed_name": store.id}
        assert reader.post(f"/trash/{action}?id={store.id}", form).status == 403


# -- the trash


def test_the_message_after_a_removal_links_to_the_recovery(
    admin: Browser, db: pyesdb.Database, store: pyesdb.Store, base: str
) -> None:
    question = admin.get(f"{base}/remove")
    assert question.one("h1").text == f"Remove {store.id} with its 3 events?"
    page = admin.submit(question)
    assert store.id not in db.list_stores()
    admin.act(page.one("#message").link("Recover"))
    assert db.store_stats(store.id).events == 3


def test_a_removal_without_a_trash_requires_typing_the_store_id(
    admin: Browser, db: pyesdb.Database, store: pyesdb.Store, base: str
) -> None:
    db.update_store(store.id, trash_keep=0)
    assert admin.act(f"{base}/remove").status == 400
    assert admin.act(f"{base}/remove", typed_name=store.id).one("#message").all("a") == []
    assert store.id not in db.list_stores()


def test_erasing_a_store_requires_typing_its_id(
    admin: Browser, db: pyesdb.Database, store: pyesdb.Store
) -> None:
    db.remove_store(store.id)
    erase = admin.get("/trash", q=store.id).link("Erase")
    assert admin.act(erase, typed_name="other").status == 400
    assert store.id in [each.store_id for each in db.trash()]
    admin.act(erase, typed_name=store.id)
    assert store.id not in [each.store_id for each in db.trash()]
    assert admin.get(erase).status == 404


def test_erase_spares_a_new_store_with_the_same_id(
    admin: Browser, db: pyesdb.Database, store: pyesdb.Store, base: str
) -> None:
    del base
    db.remove_store(store.id)
    question = admin.get(f"/trash/erase?id={store.id}")
    db.create_store(store.id, durability="os").append("s", NewEvent("Live"))
    assert admin.submit(question, typed_name=store.id).errors == []
    assert store.id not in [each.store_id for each in db.trash()]
    assert db.store_stats(store.id).events == 1


def test_one_of_two_removed_stores_is_erased_and_the_other_recovered(
    admin: Browser, db: pyesdb.Database, store: pyesdb.Store
) -> None:
    db.remove_store(store.id)
    db.create_store(store.id, durability="os").append("s", NewEvent("Second"))
    db.remove_store(store.id)
    db.create_store(store.id, durability="os")
    newer, older = admin.get("/trash", q=store.id).one("tbody").all("tr")
    admin.act(older.link("Erase"), typed_name=store.id)
    admin.act(newer.link("Recover"), **{"as": f"{store.id}-old"})
    assert [db.store_stats(each).events for each in (store.id, f"{store.id}-old")] == [0, 1]
    assert store.id not in [each.store_id for each in db.trash()]


# -- snapshots


def test_snapshots_are_paged_shown_and_deleted(
    admin: Browser, store: pyesdb.Store, base: str
) -> None:
    for number in range(51):
        store.record_snapshot(f"source-{number:02}", MARKUP, 0, {"id": 10**23, "note": MARKUP})
    first = admin.get(f"{base}/snapshots")
    last = admin.get(first.link("Next page"))
    assert (len(cells(first)), [row[:2] for row in cells(last)]) == (50, [[MARKUP, "source-50"]])
    assert "no snapshots" in admin.get(f"{base}/snapshots", q="order-1").text
    shown = admin.get(last.link("Show"))
    assert (str(10**23) in shown.one("pre").text, shown.all("blink")) == (True, [])
    assert admin.client.get(shown.link("Download")).json()["note"] == MARKUP
    admin.act(last.link("Delete"))
    assert store.list_snapshots("source-50") == []
    assert (store.stats().snapshots, admin.get(last.link("Delete")).status) == (50, 404)


# -- SQL


def test_results_have_links_and_downloads(admin: Browser, base: str) -> None:
    sql = "SELECT position, stream, data ->> 'note' AS note FROM events WHERE position > 1"
    page = admin.get(f"{base}/sql", sql=sql)
    assert cells(page) == [["2", "order-1", "NULL"], ["3", MARKUP, "=1+1"]]
    assert admin.get(page.one("tbody").link("3")).one("h1").text == "It's"
    assert admin.get(page.one("tbody").link(MARKUP)).one("h1").text == MARKUP
    lines = admin.client.get(page.link("CSV")).text.splitlines()
    assert list(csv.reader(lines))[2] == ["3", MARKUP, "'=1+1"]
    assert admin.client.get(page.link("JSON")).json()["rows"][1] == [3, MARKUP, "=1+1"]


def test_the_sql_examples_run_and_a_modifying_statement_is_refused(
    admin: Browser, base: str
) -> None:
    page = admin.get(f"{base}/sql", sql="DELETE FROM events")
    assert page.codes == ["invalid_sql"]
    assert page.one("textarea").text == "DELETE FROM events"
    results = [cells(admin.get(link["href"])) for link in page.one(".rail").all("a")]
    assert results[2:] == [[["3", MARKUP, "=1+1"]], [["=1+1", "1"]]]


# -- the audit


def test_the_audit_shows_only_the_stores_of_the_token(
    admin: Browser, reader: Browser, store: pyesdb.Store, base: str
) -> None:
    admin.act(f"{base}/settings/edit?name=description", description=MARKUP)
    newest = cells(reader.get(f"{base}/audit"))[0]
    assert newest[1:] == ["Store updated", "admin 127.0.0.1", f"description {MARKUP}"]
    assert {row[2] for row in cells(reader.get("/audit"))} == {store.id}


def test_a_long_audit_is_paged_without_a_gap(tmp_path: Path) -> None:
    with pyesdb.open(tmp_path, durability="os") as db:
        db.create_store("old")
        tenant = operations.add_token(db, "tenant", stores=["old"], may=["read"])
        for number in range(1_100):  # more than one answer of the server holds
            db.save_template("plan", max_events=number + 1)
    with http_server(tmp_path) as server, pyesdb.open(server.url) as db:
        for token, store_id in ((server.token, None), (tenant, "old")):
            with browser(server.port, token) as user:
                pages = [user.get("/audit")]
                while pages[-1].all("[rel]")[-1]["rel"] == "next":
                    pages.append(user.get(pages[-1].link("Older")))
            shown = [row["id"] for page in pages for row in page.all("tr") if row.all("td")]
            assert shown[::-1] == [f"entry-{e.position}" for e in db.audit(store_id=store_id)]
