"""In Chromium: which events the list and the page for SQL show."""

from collections.abc import Iterator
from datetime import UTC, datetime

import pytest

import pyesdb
from pyesdb import NewEvent
from tests.support.server.chromium import Tab, chromium, tab
from tests.support.server.http import HttpServer

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def user(server: HttpServer) -> Iterator[Tab]:
    root = f"http://127.0.0.1:{server.port}"
    with chromium() as browser, tab(browser, root, timezone_id="America/New_York") as found:
        found.log_in(server.token)
        yield found


def test_sql_compares_created_with_a_time_that_has_a_space(user: Tab, store: pyesdb.Store) -> None:
    for stream, hour in ("morning", 9), ("evening", 22), ("night", 23):
        created = datetime(2021, 1, 5, hour, 30, tzinfo=UTC)
        store.append_many([pyesdb.Append(stream, NewEvent("Happened"), created=created)])
    user.open(f"/stores/{store.id}/sql")
    user.fill("Statement", "SELECT stream FROM events WHERE created > '2021-01-05 23:00'")
    user.press("Run")
    assert user.see(".part[role=status] h2").inner_text() == "1 row"
    user.see("td", "night")


def test_the_list_shows_deleted_events_only_on_request(user: Tab, store: pyesdb.Store) -> None:
    store.append("deleted", NewEvent("Registered"))
    store.delete_stream("deleted")
    user.open(f"/stores/{store.id}")
    user.see(".empty", "No visible events")
    user.press("Show them")
    user.see("#event-1", "deleted")
    store.append("kept", NewEvent("Registered"))
    user.open(f"/stores/{store.id}")
    user.see("#event-2", "kept")
    assert user.page.locator("#event-1").count() == 0
    user.open(f"/stores/{store.id}/code?show=all")
    code = user.page.locator("body").text_content() or ""
    assert all(text in code for text in ("hidden=True", "--hidden", "hidden=true"))
