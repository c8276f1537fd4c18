"""What proxies, serializers, editors and line readers do to ETags and JSON."""

import gzip
import json
from codecs import BOM_UTF8
from pathlib import Path

import pytest

from pyesdb import NewEvent, transfer
from tests.support.server.api import Api, Shop, api, ok, problem, shop

__all__ = ["api", "shop"]
TEXT = "a\u2028b\u2029c\x85d\\\u2028"


@pytest.mark.parametrize("form", ['"{}-gzip"', '"{}-zstd"', 'W/"{}-br"', '"{}--gzip-br"'])
def test_an_etag_modified_by_a_compressing_proxy_still_guards_a_write(
    shop: Shop, form: str
) -> None:
    headers = {"If-Match": form.format(shop.append("s", "E").headers["etag"].strip('"'))}
    ok(shop.append("s", "E", headers=headers))
    problem(shop.append("s", "E", headers=headers), 412, "wrong_expected_version")
    problem(
        shop.send("DELETE", "/stream", None, headers, stream="s"), 412, "wrong_expected_version"
    )


def test_null_counts_as_an_omitted_field(shop: Shop) -> None:
    body = """{"events": [
        {"type": "A", "metadata": null, "tags": null, "data": {"tags": null, "n": 1.10}},
        {"type": "B", "data": null, "data_base64": "/w=="},
        {"type": "C", "data": null, "data_base64": null}]}"""
    ok(shop.send("POST", "/stream/events", body, stream="s"))
    stored = [event.data for event in shop.store.read("s")]
    assert stored == [b'{"tags": null, "n": 1.10}', b"\xff", b"null"]
    state = {"data": None, "data_base64": "/w==", "metadata": None}
    snapshot = ok(shop.send("PUT", "/snapshot", state, stream="s", source="a", version=0))
    assert (snapshot["data_base64"], snapshot["metadata"]) == ("/w==", {})
    select = [{"types": ["B"], "tags": None, "payload": None}]
    ok(shop.send("PUT", "/subscription", {"select": select, "window": None}, name="n"))
    claimed = ok(shop.send("POST", "/subscription/claim", {"limit": None}, name="n"))
    assert [event["type"] for event in claimed["events"]] == ["B"]
    ok(shop.send("PUT", "", {"max_events": None, "template": None}))


def test_null_is_refused_for_unknown_and_required_fields(shop: Shop) -> None:
    problem(shop.append("s", "E", expectd=None), 400)
    problem(shop.append("s", "E", condition={"fail_if_events_match": None}), 400)
    problem(shop.send("PATCH", "/subscription", {"window": None}, name="n"), 400)


def test_a_byte_order_mark_is_ignored_only_before_json(shop: Shop) -> None:
    ok(shop.send("PATCH", "", BOM_UTF8 + b'{"max_events": 9}'))
    ok(shop.send("POST", "/stream/events", BOM_UTF8 + b'{"events":[{"type":"E"}]}', stream="s"))
    attributes = {"specversion": "1.0", "source": "/", "id": "1", "type": "E"}
    body = BOM_UTF8 + json.dumps(attributes | {"data": 1}).encode()
    ok(shop.send("POST", "/events", body, {"content-type": "application/cloudevents+json"}))
    for kind in "application/json", "text/csv":
        headers = {f"ce-{name}": value for name, value in (attributes | {"id": kind}).items()}
        ok(shop.send("POST", "/events", BOM_UTF8 + b"2", headers | {"content-type": kind}))
    assert [event.data for event in shop.store.read_all()] == [b"{}", b"1", b"2", BOM_UTF8 + b"2"]


def with_data(data: bytes) -> bytes:
    return b'{"events": [{"type": "E", "data": %b}]}' % data


MALFORMED = {
    "UTF-16 instead": "{}".encode("utf-16"),
    "UTF-32": "{}".encode("utf-32"),
    "zero bytes": "{}".encode("utf-16-le"),
    "gzip": gzip.compress(b"{}"),
    "Latin-1": with_data(b'"K\xf6ln"'),
    "0xf6": b'{"events": [{"type": "E", "metadata": {"a": "K\xf6ln"}}]}',
    "surrogate": with_data(rb'"\ud83d"'),
    "NaN": with_data(b"NaN"),
    "Infinity": with_data(b"-Infinity"),
    "double quotes": b"{'events': []}",
    "line break": with_data(b'"a\nb"'),
    "no-break space": with_data("\u00a01".encode()),
}


@pytest.mark.parametrize("cause", MALFORMED)
def test_the_refusal_of_malformed_text_names_the_cause(shop: Shop, cause: str) -> None:
    response = shop.send("POST", "/stream/events", MALFORMED[cause], stream="s")
    assert response.status_code == 400
    assert cause in response.json()["detail"]


@pytest.mark.parametrize("form", ["json", "cloudevents"])
def test_a_unicode_line_separator_does_not_split_a_streamed_record(shop: Shop, form: str) -> None:
    shop.store.append("s", NewEvent("E", {TEXT: TEXT}, metadata={"note": TEXT}))
    read = shop.send("GET", "/events", None, {"accept": "application/x-ndjson"}, format=form)
    event, _ = map(json.loads, read.iter_lines())
    assert event["data"] == {TEXT: TEXT}
    with shop.follow(format=form) as following:
        line = next(line for line in following.iter_lines() if line.startswith("data: "))
    assert json.loads(line.removeprefix("data: ")) == event


def test_a_unicode_line_separator_does_not_split_an_exported_line(
    api: Api, shop: Shop, tmp_path: Path
) -> None:
    event = NewEvent("E", {"text": TEXT}, metadata={"note": TEXT})
    shop.store.append("s", event)
    for form in "jsonl", "cloudevents":
        transfer.export_events(shop.store, tmp_path / form, format=form)
        text = (tmp_path / form).read_text("utf-8")
        assert len(text.splitlines()) == text.count("\n")
        target = api.db.create_store(f"{shop.id}-{form}")
        transfer.import_events(target, tmp_path / form)
        (imported,) = target.read("s")
        assert (imported.json(), imported.metadata["note"]) == ({"text": TEXT}, TEXT)
        assert imported.data == event.data or form == "cloudevents"
