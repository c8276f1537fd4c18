"""An operator's work in Chromium: in New York, behind a proxy, and with a clock that tests move."""

import json
import threading
from collections.abc import Iterator
from contextlib import closing
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

import pyesdb
from pyesdb import operations, select
from pyesdb.embedded import erasing_people
from pyesdb.engine.node import staging
from pyesdb.server.calls.shared import ServiceOptions
from pyesdb.server.console import app
from tests.support.server.chromium import PHONE, Tab, chromium, tab
from tests.support.server.reverse_proxy import proxy
from tests.support.server.tools import Serving
from tests.support.shipping import Site, bucket_content, site, texts_in
from tests.support.worker.erased_errors import check_erased_error
from tests.support.worker.harness import Harness

if TYPE_CHECKING:
    from playwright.sync_api import Browser

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

__all__ = ["site"]
NEW_YORK = "America/New_York"
"""Its clocks skip 02:00 to 03:00 on 14 March 2100, and repeat 01:00 to 02:00 on 7 November."""


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as found:
        yield found


@pytest.fixture
def root(site: Site) -> Iterator[str]:
    with closing(Serving(site.db, ServiceOptions({}))) as server, proxy(server.port) as address:
        yield address


@pytest.fixture
def token(site: Site) -> str:
    return operations.add_token(site.db, "ops", stores=["*"], may=["admin"], expires="never")


@pytest.fixture
def user(browser: Browser, root: str, token: str) -> Iterator[Tab]:
    with tab(browser, root, timezone_id=NEW_YORK) as found:
        yield found


def write_at(site: Site, *times: str) -> None:
    """Append an event at each time in UTC. Its text is the time of day."""
    for time in times:
        remaining = datetime.fromisoformat(f"{time}Z") - site.clock.now
        site.clock.move(seconds=remaining.total_seconds() - 10)
        site.write("acme", time[-5:])


# -- time zones


def test_a_form_keeps_its_zone_when_another_tab_chooses_utc(
    site: Site, user: Tab, token: str
) -> None:
    write_at(site, "2100-01-05T14:00", "2100-01-05T19:00", "2100-01-05T19:05")
    user.log_in(token)
    user.open("/stores/acme/backups/restore")
    user.see("#field-at-hint", NEW_YORK)
    other = Tab(user.page.context.new_page(), user.root, by_keyboard=False)
    other.open("/audit")
    other.press("Theme and time zone")
    other.press("UTC")
    other.see("th", "When (UTC)")
    user.fill("Time", "14:02")
    user.press("Restore")
    user.see(".sheet", "Restored acme as acme-before")
    assert texts_in(site.db.store("acme-before")) == ["14:00", "19:00"]


def test_a_first_page_without_a_login_is_shown_in_the_zone_of_the_browser(
    site: Site, user: Tab, token: str
) -> None:
    write_at(site, "2100-01-05T19:00")
    user.page.set_extra_http_headers({"Authorization": f"Bearer {token}"})
    user.open("/stores/acme")
    user.see("#event-1", "14:00:00")


@pytest.mark.parametrize("typed", ["14:02", "3min ago"])
def test_a_colleague_in_another_zone_sees_the_same_events_as_of_a_time(
    site: Site, browser: Browser, user: Tab, token: str, typed: str
) -> None:
    write_at(site, "2100-01-05T04:00", "2100-01-05T19:00", "2100-01-05T19:05")
    user.log_in(token)
    user.open("/stores/acme")
    user.press("As of now")
    user.fill("Show the store as it was at", typed)
    user.press("Show")
    user.see("button", "As of 2100-01-05T14:02:00-05:00")
    site.clock.move(hours=6)
    with tab(browser, user.root, timezone_id="Asia/Tokyo") as colleague:
        colleague.log_in(token)
        colleague.page.goto(user.page.url)
        colleague.see("button", "As of 2100-01-06T04:02:00+09:00")
        for each in user, colleague:
            rows = each.page.locator("tr[data-row]").all()
            assert [row.get_attribute("id") for row in rows] == ["event-2", "event-1"]


# -- an ended session


def fill_in_event(user: Tab, data: str) -> None:
    user.fill("Stream", "order-1")
    user.fill("Type", "Placed")
    user.fill("Data", data)


@pytest.mark.parametrize("has_scripts", [True, False], ids=["dialog", "without-scripts"])
def test_a_form_returns_with_its_input_after_the_session_has_ended(
    site: Site, browser: Browser, root: str, token: str, has_scripts: bool
) -> None:
    store, data = site.db.create_store("acme"), '{\n\t"note": "\\"><b>é &amp; +"\n}'
    with tab(browser, root, java_script_enabled=has_scripts) as user:
        user.log_in(token)
        user.open("/stores/acme")
        user.press("Append")
        user.see(".sheet")
        fill_in_event(user, data)
        site.clock.move(hours=13)
        user.press("Append")
        user.see(".sheet .error", "Your session has ended, so nothing was stored.")
        user.fill("Access token", "mistyped")
        user.press("Log in")
        user.see(".sheet .error", "token")
        user.fill("Access token", token)
        user.press("Log in")
        user.see(".sheet .error", "Nothing was stored")
        assert (user.see("#field-data").input_value(), store.stats().events) == (data, 0)
        assert token not in user.page.content()
        user.press("Append")
        user.see("#event-1", "Placed")
    assert [event.json() for event in store.read_all()] == [json.loads(data)]


def test_a_long_input_stays_in_its_dialog_after_the_session_has_ended(
    site: Site, user: Tab, token: str
) -> None:
    store, text = site.db.create_store("acme"), "x" * 30_000
    user.log_in(token)
    user.open("/stores/acme")
    user.press("Append")
    user.see(".sheet")
    fill_in_event(user, json.dumps(text))
    token = operations.rotate_token(site.db, "ops")
    user.press("Append")
    user.see(".sheet .error", "nothing was stored")
    with user.page.context.expect_page() as opened:
        user.press("Log in")
    Tab(opened.value, user.root, by_keyboard=False).log_in(token)
    assert store.stats().events == 0
    user.press("Append")
    user.see("#event-1", "Placed")
    assert [event.json() for event in store.read_all()] == [text]


# -- the first page


def test_the_first_page_names_the_error_of_a_failing_consumer(
    site: Site, user: Tab, token: str, tmp_path: Path
) -> None:
    site.write("acme", "first")
    store, is_back = site.db.store("acme"), threading.Event()
    store.save_subscription("idle", select.everything)
    harness = Harness(site.db, site.db, tmp_path, is_async=False)
    worker = harness.worker(prefix="acme")

    @worker.consumer("mail", select.everything)
    def send(_: pyesdb.Store, event: pyesdb.DeliveredEvent) -> None:
        if not is_back.is_set():
            raise ConnectionError("smtp://ann:s3cret@mail refused <b>us</b>")

    site.clock.move(minutes=12)
    user.log_in(token)
    with harness.running(worker):
        item = user.see(".attention li", "mail in acme fails, and is 12 min behind.")
        error = "ConnectionError: smtp://***@mail refused <b>us</b>"
        assert item.locator("code").inner_text() == error
        user.see(".attention li", "idle in acme is 12 min behind.")
        user.page.set_viewport_size(PHONE)
        assert (item.locator("code").is_visible(), user.overflow()) == (True, [])
        is_back.set()
        site.clock.move(minutes=10)
        user.page.get_by_text("ConnectionError").wait_for(state="detached")


def test_a_schedule_shows_its_last_run_and_its_next_time(
    site: Site, user: Tab, token: str, tmp_path: Path
) -> None:
    write_at(site, "2100-01-05T14:00")
    harness = Harness(site.db, site.db, tmp_path, is_async=False)
    worker = harness.worker(prefix="acme")
    worker.schedule("billing", "0 3 1 * *", tz="Europe/Berlin")(lambda *_: None)
    worker.run_until_idle()
    site.clock.move(days=30)
    user.log_in(token)
    with harness.running(worker):
        user.open("/stores/acme/subscriptions")
        user.see(".schedules", "0 3 1 * * Europe/Berlin")
        row = user.see(".schedules tbody tr", "Succeeded").inner_text()
        assert "31 Jan 2100, 21:00:00 EST" in row
        assert "28 Feb 2100, 21:00:00 EST" in row
        user.press("billing", ".schedules")
        user.see("#run-now", "pyesdb work MODULE:NAME --run-now billing --store acme")
        assert user.findings() == []
        user.page.set_viewport_size(PHONE)
        assert user.overflow() == []


# -- messages


def test_messages_speak_of_the_console_and_not_of_python(site: Site, user: Tab, token: str) -> None:
    site.write("acme", "first")
    site.db.freeze_store("acme")
    user.log_in(token)
    user.press("New store")
    user.see("dialog .sheet")
    user.fill("Id", "acme")
    user.press("Create store")
    assert user.see(".sheet .error bdi").inner_text().endswith(": choose another id.")
    user.open("/stores/acme/append")
    fill_in_event(user, "{}")
    user.press("Append")
    user.see(".sheet .error", "until you thaw it in its settings.")
    user.open("/stores/other")
    assert user.see(".error bdi").inner_text() == "There is no store 'other'."


# -- a set-back


def ask_to_set_back(user: Tab, time: str) -> None:
    user.open("/stores/acme/backups")
    user.press("Set back…")
    user.see("dialog .sheet")
    user.fill("Time", time)
    user.fill("To confirm, type acme", "acme")
    user.press("Set back")


def confirm_set_back(user: Tab) -> None:
    user.see("#confirmed").check()
    user.press("Set back")
    user.see(".sheet", "The earlier store is in the trash.")


def test_a_set_back_takes_the_wall_clock_time_and_shows_what_it_undoes(
    site: Site, user: Tab, token: str
) -> None:
    write_at(site, "2100-01-05T14:00", "2100-01-05T19:00", "2100-01-05T19:05")
    user.log_in(token)
    ask_to_set_back(user, "14:02")
    user.see("#consequence", "5 Jan 2100, 14:02:00 EST. That was 3 min ago. This undoes 1 event.")
    assert user.findings() == []
    assert len(texts_in(site.db.store("acme"))) == 3
    confirm_set_back(user)
    assert texts_in(site.db.store("acme")) == ["14:00", "19:00"]


def test_a_confirmed_time_stays_while_the_clock_and_the_store_move_on(
    site: Site, user: Tab, token: str
) -> None:
    write_at(site, "2100-01-05T19:00", "2100-01-05T19:05")
    user.log_in(token)
    ask_to_set_back(user, "2min ago")
    user.see("#consequence", "14:03:00 EST")
    write_at(site, "2100-01-05T19:30")
    confirm_set_back(user)
    assert texts_in(site.db.store("acme")) == ["19:00"]


def test_an_edited_time_is_confirmed_again(site: Site, user: Tab, token: str) -> None:
    write_at(site, "2100-01-05T18:00", "2100-01-05T19:00", "2100-01-05T19:05")
    user.log_in(token)
    ask_to_set_back(user, "14:02")
    user.see("#confirmed").check()
    user.fill("Time", "13:02")
    user.press("Set back")
    user.see("#consequence", "This undoes 2 events.")
    assert site.db.trash() == []


@pytest.mark.parametrize("problem", ["skipped", "repeated"])
def test_an_hour_that_daylight_saving_time_changes_needs_an_offset(
    site: Site, user: Tab, token: str, problem: str
) -> None:
    day, hours, typed, shown = {
        "skipped": ("03-14", (6, 7, 8), "02:30", "03:30:00 EDT"),
        "repeated": ("11-07", (5, 6, 7), "01:30", "01:30:00 EST"),
    }[problem]
    write_at(site, *[f"2100-{day}T{hour:02}:00" for hour in hours])
    user.log_in(token)
    ask_to_set_back(user, typed)
    assert "-0500" in user.see(".sheet .error", f"{typed} is {problem}").inner_text()
    ask_to_set_back(user, f"{typed} -0500")
    user.see("#consequence", f"{shown}. That was 30 min ago. This undoes 1 event.")
    confirm_set_back(user)
    assert len(texts_in(site.db.store("acme"))) == 2


def test_the_audit_names_a_restore_and_its_time(site: Site, user: Tab, token: str) -> None:
    write_at(site, "2100-01-05T19:00", "2100-01-05T19:05")
    at = datetime.fromisoformat("2100-01-05T19:02Z")
    operations.restore_store(site.db, "acme", at=at, as_="ticket")
    operations.restore_store(site.db, "acme", at=at, replace=True)
    user.log_in(token)
    for store_id, title, created in ("acme", "Store set back", 1), ("ticket", "Store restored", 0):
        user.open(f"/stores/{store_id}/audit")
        assert "as of 5 Jan 2100, 14:02:00 EST" in user.see("tr", title).inner_text()
        assert user.page.locator("tr", has_text="Store created").count() == created


def erase_from_trash(site: Site, user: Tab, row: str) -> str:
    """Erase the store of a row, and return the text of the dialog."""
    user.open("/trash")
    user.use(user.see(row).get_by_role("link", name="Erase…"))
    text = user.see("dialog .sheet").inner_text()
    user.fill("To confirm, type acme", "acme")
    user.press("Erase")
    user.see(".flash", "Erased the store acme.")
    site.shipper.ship()
    return text


def test_erasing_the_leftover_of_a_set_back_keeps_the_backups_of_the_tenant(
    site: Site, user: Tab, token: str
) -> None:
    write_at(site, "2100-01-05T18:00", "2100-01-05T19:00", "2100-01-05T19:05")
    early, at = (datetime.fromisoformat(f"2100-01-05T{hour}:02Z") for hour in (18, 19))
    operations.restore_store(site.db, "acme", at=at, replace=True)
    write_at(site, "2100-01-05T20:00")
    user.log_in(token)
    row = "tr:has-text('Replaced by a set-back to position 2')"
    assert "Its backups stay" in erase_from_trash(site, user, row)
    assert (site.db.trash(), site.restored("acme", early)) == ([], ["18:00"])


@pytest.mark.parametrize("is_set_back", [False, True])
def test_an_earlier_tenant_from_the_same_template_is_no_set_back(
    site: Site, user: Tab, token: str, is_set_back: bool
) -> None:
    site.write("starter", "welcome")
    site.db.copy_store("starter", "acme")
    site.write("acme", "lovelace")
    site.db.remove_store("acme")
    site.db.copy_store("starter", "acme")
    site.write("acme", "hopper")
    if is_set_back:
        operations.restore_store(site.db, "acme", replace=True)
        site.shipper.ship()
    assert [store.set_back_to for store in site.db.trash()] == [None, 2][: 1 + is_set_back]
    user.log_in(token)
    text = erase_from_trash(site, user, "tbody tr:last-child:not(:has-text('set-back'))")
    assert "and any continuous backup of the store" in text
    content = bucket_content(site.bucket)
    assert (b"lovelace" in content, b"hopper" in content) == (False, True)


# -- subscriptions


def test_the_form_does_not_offer_the_settings_that_a_worker_declares(
    site: Site, user: Tab, token: str, tmp_path: Path
) -> None:
    site.write("acme", "first")
    harness = Harness(site.db, site.db, tmp_path, is_async=False)

    def run(**settings: Any) -> None:
        worker = harness.worker(prefix="acme")
        worker.consumer("mail", select.everything, **settings)(harness.note)
        site.clock.move(seconds=1)
        with harness.running(worker):
            user.open("/workers")
            user.see(".workers", "Running")

    user.log_in(token)
    run(max_retries=3)
    user.open("/stores/acme/subscription?name=mail")
    user.press("Edit")
    user.see("#field-max_retries-hint", "A worker declares this.")
    user.fill("Window", "many")
    user.press("Save")
    user.see(".sheet .error")
    assert user.see("#field-max_retries:disabled").input_value() == "3"
    assert user.findings() == []
    user.fill("Window", "1,000")
    user.press("Save")
    user.see(".flash", "Saved the settings.")
    settings = site.db.store("acme").subscription_info("mail").settings
    assert (settings.get("max_retries"), settings.get("window")) == (3, 1000)
    run()
    user.open("/stores/acme/subscription/edit?name=mail")
    assert user.page.locator(".sheet :disabled").count() == 0


def test_any_order_cannot_hold_a_stream(site: Site, user: Tab, token: str) -> None:
    store = site.db.create_store("acme")
    store.save_subscription("mail", select.everything)
    user.log_in(token)
    user.open("/stores/acme/subscription/edit?name=mail")
    user.see("#field-order").select_option(label="In any order")
    user.press("Save")
    user.see(".sheet .error", 'Choose "Park only the event", or deliver in order')
    assert store.subscription_info("mail").settings.get("order") == "stream"
    user.see("#field-on_poison").select_option(label="Park only the event")
    user.press("Save")
    user.see(".fields", "Holds no other event")


def park_next(store: pyesdb.Store, name: str) -> None:
    with store.consume(name) as consumer:
        consumer.nack(next(iter(consumer)), "park", reason="no such mailbox")


def test_a_replay_that_fails_again_shows_the_event_as_parked(
    site: Site, user: Tab, token: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(app, "REFRESH_S", 3600)  # no new event ends a poll
    site.write("acme", "first")
    store = site.db.store("acme")
    store.save_subscription("mail", select.everything)
    park_next(store, "mail")
    user.log_in(token)
    user.page.clock.set_fixed_time(0)
    user.open("/stores/acme/subscription?name=mail")
    user.press("Replay all")
    user.see("dialog .sheet")
    user.press("Replay")
    user.see(".empty", "No parked events")
    user.page.set_viewport_size({"width": 1000, "height": 300})
    user.page.evaluate("document.querySelector('main').scrollTo(0, 200); scrollTo(0, 200)")
    park_next(store, "mail")
    user.see("#list .reasons", "no such mailbox")
    user.see("#event-1")


def test_the_list_of_all_stores_shows_the_new_time_of_a_changed_schedule(
    site: Site, user: Tab, token: str, tmp_path: Path
) -> None:
    write_at(site, "2100-01-05T14:00")
    site.db.create_store("other")
    harness = Harness(site.db, site.db, tmp_path, is_async=False)

    def declare(prefix: str, cron: str) -> Any:
        worker = harness.worker(prefix=prefix)
        worker.schedule("billing", cron)(print)
        return worker

    for prefix in "acme", "other":
        declare(prefix, "0 15 10 * *").run_until_idle()
    site.clock.move(seconds=1)
    user.log_in(token)
    with (
        harness.running(declare("acme", "0 15 25 * *")),
        harness.running(declare("other", "0 15 10 * *")),
    ):
        user.open("/subscriptions")
        user.see("tr:has-text('acme')", "next in 20 d")
        user.see("tr:has-text('other')", "next in 5 d")


def test_a_frozen_store_raises_no_alarm(site: Site, user: Tab, token: str) -> None:
    def list_series() -> list[str]:
        headers = {"Authorization": f"Bearer {token}"}
        lines = user.page.request.get(f"{user.root}/metrics", headers=headers).text().splitlines()
        return [line for line in lines if line.startswith("pyesdb_subscription_")]

    site.write("acme", "first")
    store = site.db.store("acme")
    store.save_subscription("mail", select.everything)
    store.save_subscription("idle", select.everything)
    park_next(store, "mail")
    site.clock.move(minutes=12)
    site.db.freeze_store("acme")
    user.log_in(token)
    user.see("#store-acme", "2 paused")
    assert "acme" not in user.see("#totals").inner_text()
    assert (user.page.locator(".pill.bad").count(), list_series()) == (0, [])
    site.db.thaw_store("acme")
    user.open("/")
    user.see(".attention", "mail in acme has parked 1 event.")
    user.see(".attention", "idle in acme is 12 min behind.")
    user.see(".tile", "12 minacme")
    assert 'pyesdb_subscription_parked{store="acme",subscription="mail"} 1.0' in list_series()


# -- erasures


def test_an_erasure_removes_the_address_from_the_error_of_a_projection(
    site: Site, user: Tab, token: str, tmp_path: Path
) -> None:
    def read_errors() -> set[str]:
        user.open("/")
        return set(user.page.locator(".attention .projection code").all_inner_texts())

    user.log_in(token)
    harness = Harness(site.db, site.db, tmp_path, is_async=False)
    check_erased_error(harness, site.db.create_store("acme"), read_errors)


def test_the_preview_and_the_refusal_of_an_erasure_name_all_subscriptions(
    site: Site, user: Tab, token: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(erasing_people, "CONSUMERS_WAIT_S", 0)
    store = site.db.create_store("acme")
    store.append("customer-1", [pyesdb.NewEvent("Registered"), pyesdb.NewEvent("Moved")])
    for name, type_ in {"welcome": "Registered", "address": "Moved", "other": "Paid"}.items():
        store.save_subscription(name, select.event_type(type_))
    user.log_in(token)
    user.open("/stores/acme/erase-person")
    user.fill("The person's id", "1")
    user.fill("Reason", "request")
    user.fill("The person's streams", "customer-1")
    user.press("Erase")
    assert user.see("#preview").inner_text().endswith("handle events: address, welcome")
    user.see("#confirmed").check()
    site.shipper.close()  # so the erasure ships by itself
    user.press("Erase")
    user.see(".sheet .error", "still need the person's events: address, welcome.")
    assert all("503" in fault for fault in user.faults)
    user.faults.clear()


def test_the_trash_offers_a_purge_and_its_repetition(site: Site, user: Tab, token: str) -> None:
    def purge() -> None:
        user.see(".sheet", "Purge acme?")
        user.fill("To confirm, type acme", "acme")
        user.press("Purge")

    site.write("acme", "lovelace")
    site.db.remove_store("acme")
    site.shipper.close()
    user.log_in(token)
    user.open("/trash")
    assert (user.findings(), user.overflow()) == ([], [])
    user.press("Purge…", "tbody")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(staging, "wait_for_drafts", lambda *_: False)
        purge()
        user.see(".sheet", "The purge of acme is not finished.")
    user.page.keyboard.press("Escape")
    user.see(".empty", "The trash is empty")
    user.fill("Id to purge", "acme")
    user.press("Purge…")
    purge()
    user.see(".flash", "Purged acme.")
    assert b"lovelace" not in bucket_content(site.bucket)


def test_a_store_that_another_user_purges_leaves_the_recent_stores(
    site: Site, user: Tab, token: str
) -> None:
    user.log_in(token)
    for store_id in "acme", "other":
        site.db.create_store(store_id)
        user.open(f"/stores/{store_id}")
    site.purge("acme")
    user.open("/audit")
    assert user.page.locator(".side a[href*='/stores/']").all_inner_texts() == ["other"]


# -- forms


def test_an_open_form_asks_for_a_login_after_a_restart(
    site: Site, browser: Browser, token: str
) -> None:
    site.db.create_store("acme")
    with (
        closing(Serving(site.db, ServiceOptions({}))) as server,
        tab(browser, f"http://127.0.0.1:{server.port}") as user,
    ):
        user.log_in(token)
        user.open("/stores/acme/append")
        fill_in_event(user, "{}")
        with server.stopped():
            pass
        user.press("Append")
        text = user.see(".sheet .error").inner_text()
        assert text == "Your session has ended, so nothing was stored. Log in again."


def test_an_error_has_local_times_that_the_form_accepts_and_no_code(
    site: Site, user: Tab, token: str
) -> None:
    write_at(site, "2100-01-05T19:00")
    user.log_in(token)
    ask_to_set_back(user, "2100-01-05 15:02")
    text = user.see(".sheet .error").inner_text()
    assert text == "The time 2100-01-05T15:02:00-05:00 is in the future. Check its time zone."
    write_at(site, "2100-01-05T21:00")
    ask_to_set_back(user, text.split()[2])
    user.see("#consequence", "5 Jan 2100, 15:02:00 EST")


def test_a_setting_accepts_a_number_as_the_page_shows_it(site: Site, user: Tab, token: str) -> None:
    site.db.create_store("acme")
    user.log_in(token)
    user.open("/stores/acme/settings/edit?name=max_events")
    user.fill("max_events", "1,5")
    user.press("Save")
    user.see(".sheet .error", "must be a whole number")
    user.fill("max_events", "1,000")
    user.press("Save")
    user.see(".flash", "Saved")
    assert site.db.store("acme").info().config.max_events == 1000
