"""The console in Chromium, under its real policy."""

import csv
import math
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

import pytest

import pyesdb
from pyesdb import NewEvent, operations, select
from pyesdb.server.console.app import load_pages
from pyesdb.server.console.routes import ACTIONS, PAGES
from tests.support.server.chromium import DESKTOP, PHONE, Tab, chromium, tab
from tests.support.server.http import HttpServer
from tests.support.server.reverse_proxy import proxy, second_server
from tests.support.waiting import until
from tests.support.worker.harness import Harness

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Route

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

Check = Callable[[str, str], None]
"""Waits for an element with a text, and then examines the whole page."""
MARKUP = "\"'></textarea></title><blink>{{7*7}}&amp;<img/src=x>"
DATA = '{"price": 1.10, "serial": 12345678901234567890123}'


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as found:
        yield found


@pytest.fixture(scope="module")
def root(server: HttpServer) -> str:
    return f"http://127.0.0.1:{server.port}"


@pytest.fixture(scope="module")
def logged_in(browser: Browser, server: HttpServer, root: str) -> Iterator[Tab]:
    """Tests share this tab, because a new window costs more than most tests."""
    with tab(browser, root) as found:
        found.log_in(server.token)
        yield found


@pytest.fixture
def user(logged_in: Tab) -> Iterator[Tab]:
    logged_in.page.set_viewport_size(DESKTOP)
    logged_in.page.emulate_media(color_scheme="light")
    yield logged_in
    for other in logged_in.page.context.pages[1:]:
        other.close()
    logged_in.page.goto("about:blank")
    logged_in.check_faults()


def park(store: pyesdb.Store, name: str, reason: str) -> None:
    """Create a subscription that has parked the first event."""
    store.save_subscription(name, select.everything)
    with store.consume(name) as consumer:
        consumer.nack(next(consumer), "park", reason=reason)


# -- a whole visit


def visit(user: Tab, token: str, db: pyesdb.Database, store_id: str, *, axe: bool) -> None:
    """Do what an operator does, from the login to the recovery of a removed store."""

    def check(selector: str, text: str) -> None:
        user.see(selector, text)
        assert user.overflow() == []
        assert not axe or user.findings() == []

    user.open("/")
    user.fill("Access token", "wrong")
    user.press("Log in")
    check(".error", "token")
    user.log_in(token)
    create_and_append(user, store_id, check)
    find_and_replay(user, db.store(store_id), check)
    remove_and_recover(user, db, store_id, check)


def create_and_append(user: Tab, store_id: str, check: Check) -> None:
    user.press("New store")
    user.see(".sheet")
    user.fill("Id", store_id)
    user.press("Create store")
    check(".empty", "This store has no events")

    user.press("Append")
    user.see(".sheet")
    user.fill("Stream", "a/b #1?")
    user.fill("Type", "Placed")
    user.fill("Data", "{")
    user.press("Append")
    check(".sheet .error", "not JSON")
    user.fill("Data", DATA)
    user.press("Append")
    user.see("#event-1", "Placed")


def find_and_replay(user: Tab, store: pyesdb.Store, check: Check) -> None:
    page = user.page
    assert [(e.stream, e.data) for e in store.read_all()] == [("a/b #1?", DATA.encode())]

    park(store, "mail", "The address is missing.")
    store.append("order-2", NewEvent("Paid"))
    if not page.locator(".scripted").count():
        page.reload()
    check("#event-2", "Paid")

    user.fill("Filter events", "type:Placed")
    page.keyboard.press("Enter")
    page.locator("#event-2").wait_for(state="detached")
    page.wait_for_load_state()
    user.press("1", "#event-1")
    check("#panel", "The address is missing.")
    assert DATA[1:-1] in " ".join(user.see("#event-data").inner_text().split())
    user.press("Replay")
    user.see(".flash", "Replayed 1 event.")
    assert list(store.parked("mail")) == []


def remove_and_recover(user: Tab, db: pyesdb.Database, store_id: str, check: Check) -> None:
    user.press("More actions")
    user.press("Remove the store…")
    user.see(".sheet", "2 events")
    user.press("Remove store")
    check(".flash", "Removed")
    assert store_id not in db.list_stores()
    user.press("Recover")
    user.see(".sheet")
    user.press("Recover")
    user.see("#event-2", "Paid")
    assert db.store(store_id).stats().events == 2


def test_the_console_works_by_keyboard_alone(
    browser: Browser, server: HttpServer, root: str, db: pyesdb.Database
) -> None:
    with tab(browser, root, by_keyboard=True, color_scheme="light") as user:
        visit(user, server.token, db, "keyboard", axe=True)


def test_the_console_works_without_javascript(
    browser: Browser, server: HttpServer, root: str, db: pyesdb.Database
) -> None:
    with tab(browser, root, java_script_enabled=False) as user:
        visit(user, server.token, db, "no-scripts", axe=False)  # axe-core is a script, too


@pytest.mark.long
def test_the_console_works_on_a_phone_in_dark_mode_under_a_path_prefix(
    browser: Browser, server: HttpServer, db: pyesdb.Database
) -> None:
    with (
        proxy(server.port) as root,
        tab(browser, root, viewport=PHONE, color_scheme="dark") as user,
    ):
        visit(user, server.token, db, "phone", axe=True)


# -- scripts


@pytest.mark.long
def test_keyboard_shortcuts_navigate_the_events(user: Tab, store: pyesdb.Store) -> None:
    store.append("order-1", [NewEvent("Placed"), NewEvent("Paid"), NewEvent("Shipped")])
    keys = user.page.keyboard
    user.open("/trash")
    keys.press("Control+k")
    user.see("dialog input:focus")
    keys.insert_text(store.id)
    keys.press("Enter")
    user.see("#event-3")
    for key in ("j", "j", "Enter"):
        keys.press(key)
    user.see("#panel h2", "Paid")
    keys.press("k")
    user.see("#panel h2", "Shipped")
    keys.press("Escape")
    user.page.locator("#panel").wait_for(state="detached")
    user.see("#event-3 a:focus")
    user.page.go_back()
    user.see("#panel h2", "Shipped")
    keys.press("/")
    user.see("input[name=q]:focus")


def test_rows_stay_in_place_while_an_event_is_open(user: Tab, store: pyesdb.Store) -> None:
    store.append("order-1", NewEvent("Placed"))
    user.open(f"/stores/{store.id}?event=1")
    store.append("order-1", [NewEvent("Paid"), NewEvent("Shipped")])
    button = user.see("#new-rows", "2 new")
    assert user.page.locator("tr[data-row]").count() == 1
    button.click()
    user.see("#event-3")


def test_a_lost_connection_is_shown_and_resumed(user: Tab, store: pyesdb.Store) -> None:
    user.open(f"/stores/{store.id}")
    user.page.route("**/stores/*", lambda route: route.abort("connectionreset"))
    store.append("order-1", NewEvent("Placed"))
    user.see(".live .when-offline", "Reconnecting")
    store.append("order-1", NewEvent("Paid"))
    user.page.unroute_all(behavior="wait")
    user.see("#event-2")
    user.see(".live .when-online", "Live")
    user.faults[:] = [fault for fault in user.faults if "ERR_CONNECTION_RESET" not in fault]


_SKIP_LONG_PAUSES = """() => {
  window.longPauses = [];
  const timeout = AbortSignal.timeout.bind(AbortSignal);
  AbortSignal.timeout = (ms) => {
    if (ms > 1e6) window.longPauses.push(ms);
    return timeout(ms > 1e6 ? 0 : ms);
  };
}"""


@pytest.mark.long
def test_a_live_page_is_polled_less_often_only_if_it_stays_slow(
    user: Tab, store: pyesdb.Store
) -> None:
    took_ms = [9_000_000, 1, 8_000_000, 7_000_000, 1]
    user.open(f"/stores/{store.id}")
    user.page.evaluate(_SKIP_LONG_PAUSES)
    body = user.page.content()

    def answer(route: Route) -> None:
        headers = {"content-type": "text/html", "console-took-ms": str(took_ms.pop(0))}
        route.fulfill(body=body, headers=headers)

    user.page.route("**/stores/*", answer, times=len(took_ms))
    until(lambda: user.page.title() and not took_ms)  # a call lets Playwright run the handler
    [pause_ms] = user.page.evaluate("longPauses")
    assert 69_000_000 < pause_ms < 70_000_000  # the poll's own time counts


def test_a_live_update_does_not_close_an_open_form(
    user: Tab, db: pyesdb.Database, store: pyesdb.Store
) -> None:
    user.open(f"/stores/{store.id}")
    user.press("Append")
    user.see("dialog .sheet")
    user.fill("Type", "Typed")
    user.page.evaluate("window.isSameDocument = true")
    db.remove_store(store.id)
    for _ in range(2):  # the second poll proves that the script has handled the first
        user.page.wait_for_event("response", lambda response: response.status == 404)
    assert user.page.evaluate("window.isSameDocument")
    user.press("Cancel")
    user.see(".error[data-code=store_not_found]")


@pytest.mark.long
def test_slow_work_shows_its_progress(user: Tab, store: pyesdb.Store) -> None:
    user.open(f"/stores/{store.id}/settings")
    held: list[Route] = []
    user.page.route("**/verify", lambda route: held.append(route))  # noqa: PLW0108
    user.page.route("**/progress?*", lambda route: route.fulfill(json={"done": 1, "total": 4}))
    user.press("Verify")
    user.see("progress[value='0.25']")
    held[0].continue_()
    user.see("dialog .sheet")
    user.page.unroute_all(behavior="wait")
    assert user.page.locator("progress").count() == 0


@pytest.mark.long
def test_a_phone_can_sort_and_choose_a_period(user: Tab, db: pyesdb.Database) -> None:
    db.create_store("sorted-a")
    db.create_store("sorted-b").append("order-1", NewEvent("Placed"))
    user.page.set_viewport_size(PHONE)
    user.open("/?q=sorted-&sort=id&order=reversed")
    user.see("#store-sorted-b:first-child")
    user.press("Sort and period")
    user.press("Store ↓")
    user.see("#store-sorted-a:first-child")
    user.press("Sort and period")
    user.press("24 h")
    user.page.wait_for_url("**period=24h*")


# -- every page

MARKED = "marked"
STREAM = {"name": MARKUP}
SUBSCRIPTION = {"name": MARKUP}
SNAPSHOT = {"source": MARKUP, "stream": MARKUP, "version": 0}
SQL = {"sql": 'SELECT *, type AS "<blink>" FROM events'}
PARAMETERS: dict[str, dict[str, Any]] = {
    "/go": {"q": MARKUP, "store": MARKED},
    "/access/rotate": {"name": "marked"},
    "/access/remove": {"name": "marked"},
    "/access/template": {"name": "marked"},
    "/trash/": {"id": "marked-removed"},
    "/stores/{store}/append": {"like": 1},
    "/stores/{store}/code": {"name": MARKUP},
    "/stores/{store}/event": {"position": 1},
    "/stores/{store}/settings/edit": {"name": "description"},
    "/stores/{store}/snapshot": SNAPSHOT,
    "/stores/{store}/sql": SQL,
    "/stores/{store}/stream": STREAM,
    "/stores/{store}/subscription": SUBSCRIPTION,
}
"""What the routes need whose path begins like this."""
DOWNLOADS = ("/data", "/download", "/backup", "/progress")
ONLY_IN_A_CLUSTER = ("/server/add", "/server/drain", "/server/remove", "/server/upgrade")
MORE_VIEWS = (
    f"/stores/{MARKED}?event=1",
    f"/stores/{MARKED}?q=blink",
    f"/stores/{MARKED}/streams?q=blink",
    f"/stores/{MARKED}?event=2&data=raw",
    f"/stores/{MARKED}?{urlencode({'q': MARKUP, 'as_of': MARKUP})}",
    f"/stores/{MARKED}/stream?{urlencode({**STREAM, 'event': 1})}",
    f"/stores/{MARKED}/subscription?{urlencode({**SUBSCRIPTION, 'event': 1})}",
    "/access?show=clients",
    "/access?show=templates",
)


@pytest.fixture(scope="module")
def addresses(db: pyesdb.Database) -> list[str]:
    """Put markup wherever users can write, and return an address for each route that has HTML."""
    db.save_template("marked", description=MARKUP)
    operations.add_token(db, "marked", stores=[MARKED], may=["read"])
    db.create_store("marked-removed", description=MARKUP)
    db.remove_store("marked-removed")
    store = db.create_store(MARKED, description=MARKUP, tags=[MARKUP])
    first = NewEvent(MARKUP, {MARKUP: MARKUP}, tags=[MARKUP], metadata={MARKUP: MARKUP})
    store.append(MARKUP, first)
    second = NewEvent(MARKUP, MARKUP.encode(), content_type="text/html")
    store.append(MARKUP, second.caused_by(next(iter(store.read_all()))))
    store.record_snapshot(MARKUP, MARKUP, 0, {MARKUP: MARKUP}, {MARKUP: MARKUP})
    store.save_subscription("selects", select.event_type(MARKUP) & select.tags(MARKUP))
    park(store, MARKUP, MARKUP)
    load_pages()
    found: list[str] = []
    for path in [*PAGES, *ACTIONS]:
        if not path.endswith(DOWNLOADS + ONLY_IN_A_CLUSTER):
            given = next((v for start, v in PARAMETERS.items() if path.startswith(start)), {})
            found.append(f"{path.format(store=MARKED)}?{urlencode(given)}")
    return [*found, *MORE_VIEWS]


PARSE = """async (address) => {
  const response = await fetch(address);
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  const injected = page.querySelectorAll("blink, img[src=x]").length;
  return [response.status, injected, page.querySelector("main").textContent];
}"""


def test_every_page_shows_markup_as_text(user: Tab, addresses: list[str]) -> None:
    """Chromium only parses the pages here, which is much cheaper. The next test shows them."""
    user.open("/trash")
    showing = 0
    for address in addresses:
        status, injected, text = user.page.evaluate(PARSE, user.root + address)
        assert (status, injected) == (200, 0), address
        showing += MARKUP in text
    assert showing > len(addresses) / 2


@pytest.mark.long  # the visits above apply the same checks to the main pages
@pytest.mark.timeout(900)
@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize("viewport", [DESKTOP, PHONE], ids=["desktop", "phone"])
def test_every_page_is_accessible_and_fits_the_window(
    user: Tab, addresses: list[str], scheme: Any, viewport: Any
) -> None:
    user.page.set_viewport_size(viewport)
    user.page.emulate_media(color_scheme=scheme)
    found: list[str] = []
    for address in addresses:
        assert user.open(address) == 200, address
        found += [f"{address}: {finding}" for finding in user.findings() + user.overflow()]
    assert not found, "\n".join(found)


def test_the_test_browser_detects_script_errors_and_policy_violations(user: Tab) -> None:
    """The other tests rely on this."""
    user.open("/trash")
    user.page.evaluate("""() => {
      const markup = `<p style="color: red"></p><button></button><svg width="9999"></svg>`;
      document.querySelector("main").insertAdjacentHTML("beforeend", markup);
      setTimeout(() => { throw new Error("thrown"); });
    }""")
    assert [finding for finding in user.findings() if finding.startswith("button-name")]
    assert user.overflow() == ["MAIN"]
    until(lambda: user.page.title() and len(user.faults) >= 2)
    assert "Content Security Policy" in str(user.faults)
    assert "script error: thrown" in user.faults
    user.faults.clear()


def test_a_downloaded_csv_has_no_formula(user: Tab, store: pyesdb.Store) -> None:
    formulas = ["=1+1", "+1+1", "-1+1", "@SUM(1)", "\t=1+1", "\r=1+1"]
    store.append("order-1", [NewEvent("Placed", {"note": text}) for text in formulas])
    user.open(f"/stores/{store.id}/sql")
    user.fill("Statement", """SELECT data ->> 'note' AS "=2+2", -position AS n FROM events""")
    user.page.keyboard.press("Control+Enter")
    with user.page.expect_download() as download:
        user.press("CSV")
    with download.value.path().open(newline="", encoding="utf-8") as file:
        header, *rows = csv.reader(file)
    assert header == ["'=2+2", "n"]
    assert rows == [[f"'{text}", str(-number)] for number, text in enumerate(formulas, 1)]


@pytest.mark.long
def test_a_downloaded_backup_is_restored(user: Tab, store: pyesdb.Store) -> None:
    store.append("order-1", NewEvent("Placed"))
    user.open(f"/stores/{store.id}/settings")
    with user.page.expect_download() as download:
        user.press("Download")
    user.press("Restore…")
    user.see("dialog #field-file").set_input_files(download.value.path())
    user.press("Restore")
    user.see(".flash", f"{store.id}-restored")
    user.see("#event-1", "Placed")
    user.see("main", "Frozen")


@pytest.mark.long
def test_a_deleted_stream_is_recovered_from_its_page(user: Tab, store: pyesdb.Store) -> None:
    store.append("order-1", [NewEvent("Placed"), NewEvent("Paid")])
    store.delete_stream("order-1")
    user.open(f"/stores/{store.id}/stream?name=order-1")
    user.press("Recover…")
    user.see(".sheet", "Undo the deletion of order-1?")
    user.press("Recover stream")
    user.see(".flash", "Recovered 2 events.")
    user.see("#event-2", "Paid")
    assert [event.position for event in store.read("order-1")] == [1, 2]


@pytest.mark.long
def test_a_long_statement_is_sent_whole(user: Tab, store: pyesdb.Store) -> None:
    user.open(f"/stores/{store.id}/sql")
    user.fill("Statement", f"SELECT length('{'é ' * 20_000}') AS n")
    user.press("Run")
    user.see(".result td", "40000")


# -- other sites

OTHER_PAGE = """<!doctype html><title>Another page</title>
<a href="{store}/streams">Link</a> <a href="{store}/backup">Backup</a>
<form method="post" action="{store}/remove">
<input name="idempotency_key" value="1"><button>Send</button></form>
<iframe src="{store}/remove"></iframe><img src="{store}/backup"><img src="{store}/verify">"""
FETCHES = """async ([store, api]) => {
  const body = new URLSearchParams({ idempotency_key: "2", type: "Sent" });
  const post = { method: "POST", credentials: "include", mode: "no-cors" };
  const results = await Promise.allSettled([
    fetch(`${store}/append`, { ...post, body }),
    fetch(`${store}/append`, { ...post, body, referrerPolicy: "no-referrer" }),
    fetch(`${api}/events`, { ...post, body: `{"events": [{"type": "Sent"}]}` }),
    fetch(api, { method: "DELETE", credentials: "include" }),
    fetch(store, { credentials: "include" }),
  ]);
  return results.filter((result) => result.value?.ok).length;
}"""


@pytest.fixture
def other_port(root: str, store: pyesdb.Store, tmp_path: Path) -> Iterator[int]:
    (tmp_path / "index.html").write_text(OTHER_PAGE.format(store=f"{root}/stores/{store.id}"))
    with second_server(partial(SimpleHTTPRequestHandler, directory=tmp_path)) as port:
        yield port


@pytest.mark.smoke
def test_a_page_of_another_origin_cannot_change_data(
    user: Tab, db: pyesdb.Database, store: pyesdb.Store, other_port: int
) -> None:
    """Another port is the same site, so the browser sends the session's cookie."""

    def audited() -> list[str]:
        return [event.type for event in db.audit(store_id=store.id)]

    before, other = audited(), user.page.context.new_page()
    other.goto(f"http://127.0.0.1:{other_port}/")
    assert other.frames[1].locator("form").count() == 0
    targets = [f"{user.root}{path}/stores/{store.id}" for path in ("", "/api/v1")]
    assert other.evaluate(FETCHES, targets) == 0
    for control in ("Send", "Backup"):
        other.goto(f"http://127.0.0.1:{other_port}/")
        other.get_by_text(control).click()
        other.locator(".error[data-code=access_denied]").wait_for()
    assert (store.stats().events, audited()) == (0, before)


def test_a_link_from_another_site_needs_no_second_login(
    user: Tab, store: pyesdb.Store, other_port: int
) -> None:
    """The browser withholds the cookie until the user follows a link of the console itself."""
    other = user.page.context.new_page()
    other.goto(f"http://localhost:{other_port}/")
    other.get_by_text("Link").click()
    other.get_by_role("link", name="Continue").click()
    other.get_by_role("heading", name=store.id).wait_for()


@pytest.mark.parametrize(
    "limit_s",
    [
        pytest.param(math.inf, marks=pytest.mark.slow),
        pytest.param(10, marks=[pytest.mark.long, pytest.mark.timed]),
    ],
)
def test_an_open_page_names_the_error_of_a_consumer_in_an_outage(
    user: Tab, db: pyesdb.Database, store: pyesdb.Store, tmp_path: Path, limit_s: float
) -> None:
    harness, is_back = Harness(db, db, tmp_path, is_async=False), threading.Event()
    worker = harness.worker(prefix=store.id)

    @worker.consumer("mail", select.everything)
    def send(_: pyesdb.Store, event: pyesdb.DeliveredEvent) -> None:
        if not is_back.is_set():
            raise ConnectionError(f"smtp://ann:s3cret@mail refused {MARKUP}")

    store.save_subscription("mail", select.everything)
    user.open(f"/stores/{store.id}/subscription?name=mail")
    with harness.running(worker):
        start = time.monotonic()
        store.append("order-1", NewEvent("Placed"))
        error = user.see("#retry-1 code").inner_text()
        assert time.monotonic() - start < limit_s
        assert error == f"ConnectionError: smtp://***@mail refused {MARKUP}"
        assert user.findings() == []
        user.page.set_viewport_size(PHONE)
        assert user.overflow() == []
        is_back.set()
        user.page.locator("#retry-1").wait_for(state="detached")
