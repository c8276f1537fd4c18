"""Reads over HTTP: pages and their cursors, filters, NDJSON, and values that come back as sent."""

import json
from typing import Any
from uuid import uuid4

import msgspec
import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from pyesdb import NewEvent, StoreFailed, select
from pyesdb.engine.store.reading import read
from pyesdb.model.events import replace_metadata
from pyesdb.server.http import paging
from pyesdb.server.http.routes import reading
from pyesdb.server.http.selectors import Select, selector_to_json, to_selector
from tests.support import spelled_times
from tests.support.server.api import Api, Shop, api, messages, ok, positions, problem, shop

__all__ = ["api", "shop"]
NDJSON = {"accept": "application/json;q=0.5, application/x-ndjson"}
one_store = settings(max_examples=40, deadline=None, suppress_health_check=list(HealthCheck))


def fill(shop: Shop, count: int) -> None:
    """Odd positions go to the stream a, and even ones to b."""
    for number in range(1, count + 1):
        event = NewEvent(f"T{number % 3}", {"n": number % 4}, tags=[f"t{number % 5}", "all"])
        shop.store.append("ba"[number % 2], event)


def lines(shop: Shop, path: str, **query: Any) -> list[Any]:
    response = shop.send("GET", path, None, NDJSON, **query)
    assert response.headers["content-type"] == "application/x-ndjson"
    return [json.loads(line) for line in response.content.splitlines()]


@pytest.mark.slow
def test_pages_contain_the_same_events_as_reads_through_the_library(shop: Shop) -> None:
    fill(shop, 20)
    moment = shop.store.read_all(after=12).first().created
    bounds = st.none() | st.integers(0, 22)

    @one_store
    @given(bounds, bounds, bounds | st.just(moment), st.booleans(), st.integers(2, 21))
    def check(low: Any, high: Any, as_of: Any, backwards: bool, limit: int) -> None:
        def pages(path: str, **query: Any) -> list[Any]:
            query["as_of"] = moment.isoformat() if as_of is moment else as_of
            sent = {name: value for name, value in query.items() if value is not None}
            found = shop.pages(path, backwards=backwards, limit=limit, **sent)
            assert max(len(page["events"]) for page in found) <= limit
            return found

        same = {"as_of": as_of, "backwards": backwards}
        events = shop.store.read("a", from_version=low, to_version=high, **same)
        found = pages("/stream/events", stream="a", to=high, **{"from": low})
        assert positions(*found) == [event.position for event in events]
        assert {page["version"] for page in found} == {9}
        events = shop.store.read_all(after=low or 0, before=high, **same)
        found = pages("/events", after=low, before=high)
        assert positions(*found) == [event.position for event in events]
        assert found[-1]["head"] == events.head

    check()


def test_later_pages_keep_the_end_and_the_version_of_the_first_page(shop: Shop) -> None:
    shop.append("s", "E", "E", "E")
    of_stream, of_store = (
        shop.get("/stream/events", stream="s", limit=2),
        shop.get("/events", limit=2),
    )
    assert of_store["head"] == 2
    shop.append("s", "Late")
    rest = shop.get("/stream/events", stream="s", page=of_stream["next"])
    assert (positions(rest), rest["version"], rest["next"]) == ([3], 2, None)
    rest = shop.get("/events", page=of_store["next"])
    assert (positions(rest), rest["head"], rest["next"]) == ([3], 3, None)
    with shop.follow(after=rest["cursor"]) as response:
        assert next(messages(response))["data"]["type"] == "Late"


def test_a_page_cursor_is_valid_only_for_the_same_query_and_store(api: Api, shop: Shop) -> None:
    fill(shop, 4)
    cursor = shop.get("/events", limit=1)["next"]
    for other in ({"backwards": True}, {"type": "T1"}, {"after": 1}):
        problem(shop.send("GET", "/events", page=cursor, **other), 400)
    problem(shop.send("GET", "/stream/events", page=cursor, stream="a"), 400)
    for damaged in (cursor[:-2], cursor[1:], f"{cursor}AAAA", "é"):
        problem(shop.send("GET", "/events", page=damaged), 400)
    api.db.remove_store(shop.id)
    api.db.create_store(shop.id).append("s", [NewEvent("E") for _ in range(9)])
    problem(shop.send("GET", "/events", page=cursor), 410, "history_changed")


def test_a_later_read_continues_after_the_cursor_of_a_page(api: Api, shop: Shop) -> None:
    fill(shop, 2)
    cursor = shop.get("/events")["cursor"]
    shop.store.append("s", [NewEvent("E"), NewEvent("E")])
    assert positions(*shop.pages("/events", after=cursor, limit=1)) == [3, 4]
    api.db.remove_store(shop.id)
    api.db.create_store(shop.id).append("s", [NewEvent("E") for _ in range(9)])
    problem(shop.send("GET", "/events", after=cursor), 410, "history_changed")


def test_a_copy_names_the_cursor_that_continues_a_shared_history(api: Api, shop: Shop) -> None:
    fill(shop, 2)
    source, (shared, lost) = shop.store.info(), (str(e.cursor) for e in shop.store.read_all())
    copy = api.db.copy_store(shop.id, f"{shop.id}-copy", as_of=1).info()
    path = f"/stores/{copy.store_id}"
    (entry,) = api.client.get(path).json()["continues"]
    assert (entry["store"], entry["position"]) == (shop.id, 1)
    assert entry["incarnation"] == source.incarnation
    for route in "events", "follow":
        for after, cursor in (shared, f"c1.{copy.incarnation}.1"), (lost, None):
            response = api.client.get(f"{path}/{route}?after={after}")
            assert problem(response, 410, "history_changed").get("cursor") == cursor


def test_a_page_has_a_limited_size(shop: Shop) -> None:
    for _ in range(5):
        shop.store.append("s", NewEvent("E", bytes(1_000_000)))
    for path in ("/events", "/stream/events"):
        response = shop.send("GET", path, stream="s")
        assert len(response.content) <= paging.PAGE_BYTES_MAX
        rest = shop.get(path, stream="s", page=response.json()["next"])
        assert positions(response.json(), rest) == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("backwards", [False, True])
def test_a_long_scan_may_return_empty_pages(shop: Shop, monkeypatch: Any, backwards: bool) -> None:
    monkeypatch.setattr(reading, "SCAN_S", 0)
    monkeypatch.setattr(read, "SPAN", 10)
    shop.store.append("s", [NewEvent("E", {"n": number % 70}) for number in range(1, 200)])
    pages = shop.pages("/events", payload="n=1", backwards=backwards)
    assert positions(*pages) == sorted([1, 71, 141], reverse=backwards)
    assert [] in [page["events"] for page in pages]
    assert pages[-1]["head"] == 199


def test_filters_and_selectors_select_the_matching_events(shop: Shop) -> None:
    fill(shop, 12)

    def selected(*alternatives: Any) -> list[int]:
        return positions(ok(shop.send("POST", "/read", {"select": alternatives})))

    assert positions(shop.get("/events", stream="a", type=["T0", "T1"])) == [1, 3, 7, 9]
    assert positions(shop.get("/events", prefix=["b", "x"], tag=["all", "t2"])) == [2, 12]
    assert positions(shop.get("/events", payload="n=1")) == [1, 5, 9]
    assert positions(shop.get("/events", payload=["n=1", "n=2"])) == []
    problem(shop.send("GET", "/events", prefix="a*"), 400, "invalid_selector")
    assert selected({"streams": ["a"], "types": ["T0"]}, {"tags": ["t0"]}) == [3, 5, 9, 10]
    assert selected({"type_patterns": ["*2"], "stream_patterns": ["b*"], "payload": {"n": 0}}) == [
        8
    ]
    assert selected() == selected({}) == selected({"types": []}) == [*range(1, 13)]
    assert selected({"streams": []}) == []


@pytest.mark.parametrize(
    "selector",
    [
        select.everything,
        select.stream("a") & select.stream("b"),
        select.stream("a") & select.tags("x", "y") | select.event_type("A", "B"),
        select.pattern(stream="a*", type="*b") & select.pattern(stream="*c"),
        select.payload({"a": None, "b": True, "c": 10**23, "d": 1.5e-9, "e": "n:1", "f": ""}),
    ],
)
def test_a_selector_round_trips_through_json(selector: Any) -> None:
    text = msgspec.json.encode(selector_to_json(selector))
    assert to_selector(msgspec.json.decode(text, type=Select)) == selector


def test_ndjson_has_all_pages_and_a_last_line(shop: Shop, monkeypatch: Any) -> None:
    monkeypatch.setattr(paging, "PAGE_BYTES_MAX", 2000)
    fill(shop, 20)
    *events, last = lines(shop, "/events")
    assert [event["position"] for event in events] == [*range(1, 21)]
    assert (last["complete"], last["next"], last["head"]) == (True, None, 20)
    *events, last = lines(shop, "/stream/events", stream="a", limit=7)
    assert (len(events), last["complete"], last["version"]) == (7, False, 9)
    assert positions(shop.get("/stream/events", stream="a", page=last["next"])) == [15, 17, 19]


def test_ndjson_reports_an_error_in_its_last_line(shop: Shop, monkeypatch: Any) -> None:
    def fail(*_: object) -> None:
        raise StoreFailed

    fill(shop, 20)
    with monkeypatch.context() as patch:
        patch.setattr(paging, "PAGE_BYTES_MAX", 2000)
        patch.setattr(reading, "_resume_from_cursor", fail)
        *events, last = lines(shop, "/events")
    assert (last["complete"], last["problem"]["code"]) == (False, "store_failed")
    assert positions({"events": events}, shop.get("/events", page=last["next"])) == [*range(1, 21)]


def test_event_data_is_served_as_a_sandboxed_download(shop: Shop) -> None:
    html = b"<script>alert(1)</script>"
    shop.store.append("s", [NewEvent("E", html, content_type=t) for t in ("text/html", "tëxt/日")])
    response = shop.send("GET", "/events/1/data")
    assert (response.content, response.headers["content-type"]) == (html, "text/html")
    assert response.headers["content-disposition"].startswith("attachment")
    assert response.headers["content-security-policy"] == "sandbox"
    assert response.headers["x-content-type-options"] == "nosniff"
    assert shop.send("GET", "/events/2/data").headers["content-type"] == "application/octet-stream"
    problem(shop.send("GET", "/events/3"), 404, "not_found")
    problem(shop.send("GET", "/events/0/data"), 400)


@pytest.mark.usefixtures("unrecorded")  # only a released version could store these values
def test_malformed_stored_values_cannot_corrupt_a_json_response(shop: Shop) -> None:
    old = NewEvent._as_stored("E", b'1,"stream":"forged"', "application/json")
    id_ = uuid4()
    claim = {"cloudevent": {"source": "x", "id": str(id_), "data": "json"}}
    shop.store.append(
        "s", [replace_metadata(old, b'{"a":}'), NewEvent("E", b"}", id=id_, metadata=claim)]
    )
    found = shop.get("/events/1")
    assert (found["stream"], found["metadata"], found["metadata_base64"]) == ("s", {}, "eyJhIjp9")
    assert "data" not in found
    assert shop.get("/events/2", format="cloudevents")["data_base64"] == "fQ=="


NAMES = st.text(st.characters(exclude_categories=["Cc", "Cs", "Zl", "Zp"]), min_size=1, max_size=60)


@pytest.mark.slow
def test_stream_type_and_tag_names_may_contain_any_characters(shop: Shop) -> None:
    @one_store
    @given(NAMES.filter(lambda name: name[0] != "$"))
    @example("a/b #1?")
    @example("..")
    @example("a+b&c=%2F;")
    @example("null")
    @example("007")
    def check(name: str) -> None:
        body = {"events": [{"type": name, "tags": [name]}]}
        position = ok(shop.send("POST", "/stream/events", body, stream=name))["position"]
        assert shop.store.read(name, backwards=True).first().position == position
        assert shop.get("/stream/events", stream=name)["events"][-1]["stream"] == name
        assert positions(shop.get("/events", stream=name, type=name, tag=name))[-1] == position

    check()


SPACES = st.text(" \t\r\n", max_size=2)
STRINGS = st.builds(json.dumps, st.text(max_size=5), ensure_ascii=st.booleans())
NUMBERS = st.from_regex(
    r"-?(0|[1-9][0-9]{0,25})(\.[0-9]{1,20})?([eE][-+]?[0-9]{1,2})?", fullmatch=True
)


def objects(values: st.SearchStrategy[str]) -> st.SearchStrategy[str]:
    members = st.builds("{}{}:{}{}".format, SPACES, STRINGS, values, SPACES)
    return st.lists(members, min_size=1, max_size=3).map(lambda found: "{" + ",".join(found) + "}")


TEXTS = st.recursive(
    NUMBERS | STRINGS | st.sampled_from(["null", "true", "[ ]", "{\n}"]),
    lambda inner: objects(inner) | st.builds("[{}{},{}]".format, SPACES, inner, inner),
    max_leaves=5,
)
ON_ONE_LINE = str.maketrans(
    {"\n": " ", "\r": " ", "\x85": r"\u0085", "\u2028": r"\u2028", "\u2029": r"\u2029"}
)


@pytest.mark.slow
def test_json_is_returned_as_written(shop: Shop) -> None:
    @one_store
    @given(TEXTS, objects(TEXTS))
    @example(
        "[1.10, 12345678901234567890123, 1E400, -0]", '{"a": 1.10, "a": 12345678901234567890123}'
    )
    @example("null", '{"a":\r\n\r\n1}')
    @example('"\u2028\u2029"', '{"\x85":null}')
    def check(data: str, metadata: str) -> None:
        body = f'{{"events": [{{"type": "E", "data": {data} , "metadata": {metadata}}}]}}'
        position = ok(shop.send("POST", "/stream/events", body, stream="s"))["position"]
        fields = f'"metadata":{metadata},"content_type":"application/json","data":{data}}}'.encode()
        assert fields in shop.send("GET", "/events", after=position - 1).content
        assert shop.send("GET", f"/events/{position}/data").content == data.encode()
        line, _ = shop.send("GET", "/events", None, NDJSON, after=position - 1).content.splitlines()
        assert line.decode().endswith(fields.decode().translate(ON_ONE_LINE))

    check()


def test_a_time_is_parsed_correctly_or_refused(shop: Shop) -> None:
    """The API takes only RFC 3339."""
    accepted = 0
    for text, right in spelled_times.SENT.items():
        answer = shop.send(
            "POST", "/stream/events", {"events": [{"type": "T", "time": text}]}, stream="a"
        )
        is_read = shop.send("GET", "/events", None, as_of=text).is_success
        assert is_read == answer.is_success, text
        if answer.is_success:
            accepted += 1
            assert list(shop.store.read("a"))[-1].time == right
        else:
            assert (answer.status_code, "time" in answer.json()["detail"]) == (400, True), text
    assert accepted >= 3
