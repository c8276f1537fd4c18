"""The pages of stores, events and streams, and their forms, without scripts."""

import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, select
from tests.support.programs import program
from tests.support.server.console import Browser, Element, Page, fields_of
from tests.support.server.http import HttpServer

pytestmark = pytest.mark.slow

MARKUP = "\"'></textarea></title><blink z=1>{{7*7}}&amp;\u202e"
SHOWN = MARKUP.replace("\u202e", "\\u202e")


def positions(page: Element) -> list[int]:
    return [int(row["id"].removeprefix("event-")) for row in page.all("[data-row]")]


def flights(store: pyesdb.Store) -> None:
    store.append("plane-1", NewEvent("Departed", {"flight": "UA1", "delay": 5}, tags=["from:EWR"]))
    store.append("plane-1", NewEvent("Arrived", {"flight": "UA1", "delay": "5"}, tags=["from:EWR"]))
    store.append("plane-2", NewEvent("Departed", {"flight": "UA2"}, tags=["from:JFK", "late"]))
    store.append("-a/b #1?*", NewEvent("Odd type", {"a b": {"c": True}}))


def test_a_created_store_is_listed_with_its_statistics(admin: Browser, db: pyesdb.Database) -> None:
    refused = admin.act("/new-store", id="Shop A", description="First")
    assert (refused.status, "shop-a" in refused.errors[0]) == (400, True)
    page = admin.submit(refused, id="shop-a", tags="shop, eu")
    assert page.one(".flash").text == "Created the store shop-a."
    assert "This store has no events" in page.text
    assert not admin.get("/stores/shop-a").all(".flash")
    config = db.get_store_config("shop-a")
    assert (config.description, sorted(config.tags)) == ("First", ["eu", "shop"])

    db.create_store("shop-b", tags=["shop"]).append("s", [NewEvent("T") for _ in range(1234)])
    page = admin.get("/", q="shop", sort="id")
    assert [row.one("a").text for row in page.all("[data-row]")] == ["shop-a", "shop-b"]
    assert [row.one(".c-events").text for row in page.all("[data-row]")] == ["0", "1,234"]
    page = admin.get(page.one("thead").link("Store"))
    assert [row.one("a").text for row in page.all("[data-row]")] == ["shop-b", "shop-a"]


def test_the_append_form_keeps_the_json_text_and_stores_the_event_once(
    admin: Browser, store: pyesdb.Store
) -> None:
    data = '{"price": 1.10,\n "big": 12345678901234567890123}'
    form = admin.get(f"/stores/{store.id}/append")
    values = {"stream": "a/b #1?", "type": "T", "tags": "x y\r\nz", "metadata": '{"m": 2.50}'}
    for _ in range(2):
        page = admin.submit(form, **values, data=data.replace("\n", "\r\n"))
        assert page.one(".flash").text == "Appended T at position 1."
    (event,) = store.read("a/b #1?")
    assert (event.data, event.tags) == (data.encode(), ("x y", "z"))
    panel = admin.get(page.one("#event-1").one("a")["href"]).one("#panel")
    assert panel.one("pre").text == '{ "price": 1.10, "big": 12345678901234567890123 }'
    assert "m2.50" in panel.one("dl").text
    again = admin.act(panel.link("Append one like it"))
    assert positions(again) == [2, 1]
    assert [event.data for event in store.read("a/b #1?")] == [data.encode()] * 2


def test_the_append_form_accepts_a_byte_order_mark_and_null(
    admin: Browser, store: pyesdb.Store
) -> None:
    values = {"stream": "s", "type": "T", "data": '\ufeff"a\u2028b"', "metadata": "\ufeffnull"}
    admin.act(f"/stores/{store.id}/append", **values)
    assert [(event.json(), event.metadata) for event in store.read("s")] == [("a\u2028b", {})]


def test_a_double_click_runs_an_action_once(admin: Browser) -> None:
    form = admin.get("/new-store")
    with ThreadPoolExecutor(2) as pool:
        pages = list(pool.map(lambda _: admin.submit(form, id="clicked"), range(2)))
    assert [page.response.url.path for page in pages] == ["/stores/clicked"] * 2
    assert admin.act("/new-store", id="clicked").status == 409


@pytest.mark.parametrize(
    ("wrong", "status", "words"),
    [
        ({"data": "{1}"}, 400, "The data is not JSON"),
        ({"data": "[" * 100_000}, 400, "The data is not JSON"),
        ({"metadata": "[]"}, 400, "not a JSON object"),
        ({"expected": "soon"}, 400, "must be a number"),
        ({"expected": "3"}, 409, "not at 3"),
        ({"stream": "$x"}, 400, "reserved"),
        ({"type": ""}, 400, "missing"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_a_refused_append_keeps_the_input(
    admin: Browser, store: pyesdb.Store, wrong: dict[str, str], status: int, words: str
) -> None:
    values = {"stream": "s", "type": "T", "data": '\n{"a": 1}'} | wrong
    page = admin.act(f"/stores/{store.id}/append", **values)
    assert (page.status, words in page.errors[0]) == (status, True)
    assert fields_of(page.one(".sheet")).items() >= values.items()
    assert store.stats().events == 0


def test_markup_in_names_and_data_stays_text(
    admin: Browser, db: pyesdb.Database, store: pyesdb.Store
) -> None:
    db.update_store(store.id, description=MARKUP)
    event = NewEvent(MARKUP, {MARKUP: MARKUP}, metadata={MARKUP: MARKUP}, tags=[MARKUP])
    store.append(MARKUP, event)
    (cause,) = store.read(MARKUP)
    store.append(MARKUP, NewEvent("T", MARKUP.encode(), content_type="<blink>").caused_by(cause))
    store.save_subscription(MARKUP, select.everything)
    with store.consume(MARKUP) as consumer:
        consumer.nack(next(consumer), action="park", reason=MARKUP)
    base = f"/stores/{store.id}"
    pages = [
        admin.get("/", q=store.id),
        admin.get(base, event=1),
        admin.get(base, event=2, q=f"x{MARKUP}"),
        admin.get(f"{base}/streams"),
        admin.get(f"{base}/stream", name=MARKUP, event=1, data="raw"),
        admin.get(f"{base}/stream", name=f"no {MARKUP}"),
        admin.get(f"{base}/event", position=2),
        admin.get(f"{base}/code", name=MARKUP),
        admin.get(f"{base}/stream/tombstone", name=MARKUP),
        admin.get("/go", store=store.id, q=MARKUP),
        admin.act(f"{base}/append?like=1"),
    ]
    for page in pages:
        assert not page.all("blink")
        assert not page.all("[z]")
        assert "<blink z=1>{{7*7}}&amp;\\u202e" in page.text, page.response.url
        assert "\u202e" not in page.text
    assert pages[1].one("#event-1").one(".c-stream").one("bdi").text == SHOWN
    assert positions(admin.get(pages[1].one(".tag")["href"])) == [3, 1]
    assert [e.type for e in store.read(MARKUP)] == [MARKUP, "T", MARKUP]


@pytest.mark.parametrize("more", [{}, {"as": "text"}])
def test_data_is_never_sent_as_html(admin: Browser, store: pyesdb.Store, more: dict) -> None:
    store.append("s", NewEvent("T", b"<script>1</script>", content_type="text/html"))
    answer = admin.client.get(f"/stores/{store.id}/event/data", params={"position": 1, **more})
    assert answer.content == b"<script>1</script>"
    assert "html" not in answer.headers["content-type"]
    assert answer.headers["content-security-policy"].startswith("sandbox")
    assert answer.headers["x-content-type-options"] == "nosniff"


def test_pages_stay_small_for_large_events(admin: Browser, store: pyesdb.Store) -> None:
    store.append("s", NewEvent("Big", {"id": 7, "text": "x" * 1_000_000}))
    store.append("s", NewEvent("Bytes", bytes(range(256)) * 1000))
    page = admin.get(f"/stores/{store.id}", event=1)
    assert len(page.response.content) < 80_000
    assert page.one("#event-1").one(".preview").text == "id 7977 KiB"
    assert len(admin.client.get(page.link("Show all as plain text")).content) > 1_000_000
    binary = admin.get(f"/stores/{store.id}/event", position=2)
    assert binary.one("pre").text.startswith("0000 00 01 02")


def test_the_filter_line_selects_events(admin: Browser, store: pyesdb.Store) -> None:
    flights(store)
    for line, expected in {
        "": [4, 3, 2, 1],
        "type:Departed": [3, 1],
        "type:Departed type:Arrived tag:from:EWR": [2, 1],
        "tag:from:JFK tag:late": [3],
        "tag:from:EWR tag:late": [],
        "stream:plane-*  data.flight:UA2": [3],
        "data.delay:5": [1],
        'data.delay:"5"': [2],
        'stream:"-a/b #1?*" type:"Odd type" data."a b.c":true': [4],
        'stream:"plane-*"': [],
        "rriv": [2],
    }.items():
        page = admin.get(f"/stores/{store.id}", q=line)
        assert (positions(page), page.errors) == (expected, []), line


def test_an_error_replaces_only_its_part_of_the_page(admin: Browser, store: pyesdb.Store) -> None:
    flights(store)
    for wrong in ({"q": "type:"}, {"q": 'type:"open'}, {"as_of": "noon"}, {"before": "-1"}):
        page = admin.get(f"/stores/{store.id}", **wrong)
        assert (page.status, len(page.errors)) == (200, 1)
        assert [each.text for each in page.one(".types").all(".n")] == ["2", "1", "1"]


def test_extreme_parameter_values_cause_no_internal_error(
    admin: Browser, store: pyesdb.Store
) -> None:
    ends = [datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC)]
    store.append("s", [NewEvent("T", time=time) for time in ends])
    admin.submit(admin.get("/").one("#preferences"), zone="America/New_York")
    base = f"/stores/{store.id}"
    assert positions(admin.get(f"{base}/stream", name="s")) == [2, 1]
    names = {
        "/": ("after", "q"),
        base: ("as_of", "before", "top", "event", "q"),
        f"{base}/stream": ("to", "before", "q"),
        f"{base}/streams": ("q", "after"),
        f"{base}/event": ("position", "low", "known"),
        f"{base}/code": ("as_of", "q"),
        "/go": ("q", "store"),
    }
    for path, parameters in names.items():
        for name in parameters:
            for value in ("0", "4611686018427387902", "\0", "0001-01-01", "9999-12-31 23:59"):
                page = admin.get(path, **{"name": "s", "position": 1, "q": "1", name: value})
                assert page.status in (200, 400, 404), (path, name, value, page.errors)
                assert "internal" not in page.codes


def test_a_column_of_the_chart_names_its_time_and_leads_to_its_events(
    admin: Browser, store: pyesdb.Store
) -> None:
    store.append("s", [NewEvent("T") for _ in range(3)])
    at = store.read("s").to_list()[0].created.astimezone(UTC)
    chart = admin.get(f"/stores/{store.id}", period="1h", event=1, as_of=1).one("figure")
    link = chart.one("svg").one("a")
    assert link.one("title").text == f"{at.day} {at:%b %H:%M}:00: 3 events"
    store.append("s", NewEvent("T"))
    assert positions(admin.get(link["href"])) == [3, 2, 1]


def test_the_chart_does_not_count_the_gaps_of_set_backs(
    admin: Browser, db: pyesdb.Database, store: pyesdb.Store, tmp_path: Path
) -> None:
    store.append("s", NewEvent("Kept"))
    for number in range(2):
        db.backup_store(store.id, backup := tmp_path / f"{number}.backup")
        store.append("s", [NewEvent("Undone") for _ in range(5)])
        store = db.restore_backup(backup, replace=True)
        caption = admin.get(f"/stores/{store.id}").one("figcaption").text
        assert re.search(r"\b1 in the last", caption), caption
    store.append("s", [NewEvent("New") for _ in range(2)])
    caption = admin.get(f"/stores/{store.id}").one("figcaption").text
    assert re.search(r"\b3 in the last", caption), caption


def test_lists_are_paginated_by_key_and_as_of_shows_an_earlier_state(
    admin: Browser, store: pyesdb.Store
) -> None:
    store.append("long", [NewEvent("T") for _ in range(60)])
    between = store.read("long").to_list()[-1].created
    store.append_many([pyesdb.Append(f"s-{n:02}", NewEvent("U")) for n in range(55)])
    base = f"/stores/{store.id}"
    first = admin.get(base)
    assert "115 in the last" in first.one("figcaption").text
    store.append("late", NewEvent("V"))
    assert positions(first) + positions(admin.get(first.link("Older"))) == [*range(115, 15, -1)]
    assert positions(admin.get(base, as_of=3)) == [3, 2, 1]
    assert positions(admin.get(base, as_of=between.isoformat()))[0] == 60
    pinned = admin.get(first.one("#event-100").one("a")["href"])
    assert positions(pinned) == positions(first)

    stream = admin.get(f"{base}/stream", name="long")
    assert positions(stream) + positions(admin.get(stream.link("Older"))) == [*range(60, 0, -1)]
    assert positions(admin.get(f"{base}/stream", name="long", q="v2")) == [3, 2, 1]
    names = admin.get(f"{base}/streams", q="s-")
    rows = names.all("[data-row]") + admin.get(names.link("Next page")).all("[data-row]")
    assert [row.one("a").text for row in rows] == [f"s-{n:02}" for n in range(55)]


def test_a_stream_shows_days_gaps_causes_and_parked_events(
    admin: Browser, store: pyesdb.Store
) -> None:
    start = datetime(2013, 1, 3, 22, tzinfo=UTC)
    store.append("s", NewEvent("Planned", time=start))
    (cause,) = store.read("s")
    store.append("s", NewEvent("Flown", time=start + timedelta(minutes=174)).caused_by(cause))
    store.save_subscription("report", select.everything)
    with store.consume("report") as consumer:
        consumer.nack(next(consumer), action="park", reason="KeyError")
    page = admin.get(f"/stores/{store.id}/stream", name="s", event=1)
    assert "3 to 4 Jan 2013" in page.one(".facts").text
    assert [day.text[:9] for day in page.all(".day")] == ["Fri 4 Jan", "Thu 3 Jan"]
    assert [gap.text for gap in page.all(".gap")] == ["+2 h 54 min", "first"]
    assert [len(row.all(".mark")) for row in page.all("[data-row]")] == [0, 1]
    assert "Parked by report after 1 attempt KeyError" in page.one(".notice").text
    chain = admin.get(page.link("Search for causes")).one(".chain")
    assert [link.text for link in chain.all("li")] == ["Planned this event", "Flown version 1"]
    start_page = admin.get("/", show="attention")
    assert f"report in {store.id} has parked 1 event." in start_page.one(".attention").text


def test_the_actions_on_a_stream_ask_before_they_change_it(
    admin: Browser, store: pyesdb.Store
) -> None:
    store.append("a/b", [NewEvent("T") for _ in range(5)])
    page = admin.get(f"/stores/{store.id}/stream", name="a/b")
    assert "has no unit" in admin.act(page.link("Retention"), max_age="30").errors[0]
    admin.confirm(admin.act(page.link("Retention"), max_age="30d", max_count="4"))
    admin.act(page.link("Retention"))
    info = store.stream_info("a/b")
    assert (info.max_age, info.max_count) == (timedelta(days=30), 4)
    assert positions(admin.act(page.link("Truncate"), version="3")) == [5, 4]

    question = admin.get(page.link("Delete"))
    assert question.one("h1").text == "Delete a/b with its 2 events?"
    store.append("a/b", NewEvent("T"))
    changed = admin.submit(question)
    assert (changed.status, store.exists("a/b")) == (409, True)
    assert changed.one("h1").text == "Delete a/b with its 3 events?"
    assert "This stream was deleted" in admin.submit(changed).text


def test_a_tombstone_needs_the_typed_name(admin: Browser, store: pyesdb.Store) -> None:
    store.append("a/b", NewEvent("T"))
    question = admin.get(f"/stores/{store.id}/stream/tombstone", name="a/b")
    assert admin.submit(question, typed_name="a").status == 400
    assert store.stream_info("a/b").state == "active"
    admin.submit(question, typed_name="a/b")
    assert store.stream_info("a/b").state == "tombstoned"


def test_a_stream_with_only_metadata_is_shown_and_can_be_tombstoned(
    admin: Browser, store: pyesdb.Store
) -> None:
    store.set_stream_metadata("s", max_count=1, missing_ok=True)
    assert "No events yet" in admin.get(f"/stores/{store.id}/streams", show="all").text
    page = admin.get(f"/stores/{store.id}/stream", name="s")
    assert "This stream has no events yet" in page.text
    admin.act(page.link("Tombstone"), typed_name="s")
    assert store.stream_info("s").state == "tombstoned"


def test_a_hidden_event_is_marked_and_yields_no_suggestion(
    admin: Browser, store: pyesdb.Store
) -> None:
    store.append("kept", NewEvent("Kept"))
    store.append("gone", NewEvent("Gone", tags=["secret"]))
    store.delete_stream("gone")
    path = f"/stores/{store.id}"
    assert "Deleted" not in admin.get(f"{path}/event", position=1).one(".facts").text
    assert "Deleted" in admin.get(f"{path}/event", position=2).one(".facts").text
    assert "The newest Kept events" in admin.get(f"{path}/sql").text
    assert "tag:secret" not in admin.get(path, q="secret").text
    assert "tag:secret" in admin.get(path, q="secret", show="all").text


def test_a_poll_waits_for_the_next_event(admin: Browser, store: pyesdb.Store) -> None:
    def poll(page: Page) -> Page:
        main = page.one("main")
        headers = {"console-seen": main["data-seen"]}
        return Page(admin.client.get(main["data-live-url"], headers=headers))

    page = admin.get(f"/stores/{store.id}", q="type:T")
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(poll, page)
        store.append("s", [NewEvent("T"), NewEvent("U")])
        page = waiting.result()
    while not positions(page):  # the first poll ends without news if this process was paused
        page = poll(page)
    assert (positions(page), page.one("main")["data-seen"]) == ([1], "2")
    assert "data-live-url" not in admin.get(page.link("Live")).one("main").attributes


def test_the_go_to_search_finds_stores_streams_and_positions(
    admin: Browser, store: pyesdb.Store
) -> None:
    flights(store)

    def places(text: str, inside: str = "") -> Element:
        return admin.get("/go", q=text, store=inside).one("#places")

    assert places(store.id).link(store.id) == f"/stores/{store.id}"
    assert [name.text for name in places("pla", store.id).all("b")] == ["plane-1", "plane-2"]
    assert positions(admin.get(places(f"{store.id}/plane-2").link("plane-2"))) == [3]
    assert (
        admin.get(places("2", store.id).link("Position 2")).one("#panel")["aria-label"] == "Event 2"
    )
    assert "Position" not in places("5", store.id).text


def test_a_store_that_was_created_again_shows_its_new_events(
    admin: Browser, db: pyesdb.Database, store: pyesdb.Store
) -> None:
    flights(store)
    assert positions(admin.get(f"/stores/{store.id}")) == [4, 3, 2, 1]
    db.remove_store(store.id, purge=True)
    db.create_store(store.id).append("s", NewEvent("T"))
    assert positions(admin.get(f"/stores/{store.id}")) == [1]
    db.remove_store(store.id, purge=True)
    gone = admin.get(f"/stores/{store.id}")
    assert (gone.status, "Recent" in gone.text) == (404, False)


def run(label: str, code: str, token: str) -> str:
    command = [sys.executable, "-c", code] if label == "Python" else ["sh", "-c", code]
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = os.environ | {"PYESDB_TOKEN": token, "PATH": path, "no_proxy": "127.0.0.1"}
    return subprocess.run(
        command, env=environment, capture_output=True, text=True, check=True
    ).stdout


def snippets(page: Page) -> dict[str, str]:
    return {each.one("b").text: each.one("pre").raw_text for each in page.all(".snippet")}


def test_the_code_samples_for_an_empty_store_append_an_event(
    admin: Browser, server: HttpServer, store: pyesdb.Store
) -> None:
    program("curl")
    for label, code in snippets(admin.get(f"/stores/{store.id}")).items():
        run(label, code, server.token)
    assert [event.json() for event in store.read("order-1")] == [{"total": 42}] * 3


@pytest.mark.parametrize(
    ("path", "parameters", "types", "ways"),
    [
        ("", {"q": 'stream:plane* tag:from:EWR data.delay:"5"'}, {"Arrived"}, 3),
        ("", {"q": "type:Arrived type:Odd*", "before": 4, "as_of": "2999-01-01"}, {"Arrived"}, 2),
        ("", {"as_of": 1}, {"Departed"}, 3),
        ("/stream", {"name": "-a/b #1?*"}, {"Odd type"}, 3),
        ("/stream", {"name": "plane-1", "q": "0"}, {"Departed"}, 3),
        ("/stream", {"name": "plane-1", "q": "type:Arrived"}, {"Arrived"}, 3),
    ],
)
def test_copy_as_code_produces_programs_that_read_the_same_events(
    admin: Browser,
    server: HttpServer,
    store: pyesdb.Store,
    path: str,
    parameters: dict,
    types: set[str],
    ways: int,
) -> None:
    program("curl")
    flights(store)
    page = admin.get(f"/stores/{store.id}{path}", **parameters)
    found = snippets(admin.get(page.link("Copy as code")))
    assert len(found) == ways
    for label, code in found.items():
        output = run(label, code, server.token)
        shown = {name for name in ("Departed", "Arrived", "Odd type") if name in output}
        assert shown == types, (code, output)
