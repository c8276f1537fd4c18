"""An operator's work in Chromium: in New York, behind a proxy, and with a clock that tests move."""

import json
import threading
from collections.abc import Iterator
from contextlib import closing
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

import pyesdb
from pyesdb import operations, select
from pyesdb.server.calls.shared import ServiceOptions
from tests.support.server.chromium import PHONE, Tab, chromium, tab
from tests.support.server.reverse_proxy import proxy
from tests.support.server.tools import Serving
from tests.support.shipping import Site, bucket_content, site, texts_in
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
