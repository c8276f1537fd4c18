"""API "Append": bytes that are declared as JSON are JSON."""

from typing import Any

import msgspec
import pytest

import pyesdb
from pyesdb import NewEvent

NO_JSON = {
    "nothing": b"",
    "blanks": b" \n",
    "NaN": b'{"price": NaN}',
    "infinity": b"[-Infinity]",
    "two values": b'{"a": 1}{"a": 2}',
    "cut off": b'{"a": [1, 2',
    "trailing comma": b'{"a": 1,}',
    "quotes of Python": b"{'a': 1}",
    "byte order mark": b'\xef\xbb\xbf{"a": 1}',
    "UTF-16": '{"a": 1}'.encode("utf-16"),
    "Latin-1": '{"a": "ä"}'.encode("latin-1"),
    "a leading zero": b'{"a": 01}',
}
JSON = [b"{}", b"null", b" [1.50, 2e3]\n", b'{"a":1,"a":2}', '"ä"'.encode(), b"1" + b"0" * 400]
TYPES = ["application/json", "Application/JSON; charset=utf-8", "application/vnd.shop+json"]


@pytest.mark.parametrize("what", NO_JSON)
def test_invalid_json_is_refused(what: str) -> None:
    for content_type in TYPES:
        with pytest.raises(pyesdb.InvalidEvent, match="is not JSON"):
            NewEvent("T", NO_JSON[what], content_type=content_type)
        with pytest.raises(pyesdb.InvalidEvent, match="is not JSON"):
            NewEvent("T", bytearray(NO_JSON[what]), content_type=content_type)
    assert NewEvent("T", NO_JSON[what]).content_type == "application/octet-stream"
    assert NewEvent("T", NO_JSON[what], content_type="text/plain").data == NO_JSON[what]


def test_raw_json_from_msgspec_is_validated() -> None:
    with pytest.raises(pyesdb.InvalidEvent, match="is not JSON"):
        NewEvent("T", msgspec.Raw(b"{'a'"))
    assert NewEvent("T", msgspec.Raw(b'{"a": 1}')).data == b'{"a": 1}'


def test_json_bytes_are_stored_unchanged(own_store: Any) -> None:
    for data in JSON:
        own_store.append("s", NewEvent("T", data, content_type="application/json"))
    assert [event.data for event in own_store.read("s")] == JSON


def test_a_malformed_event_of_an_earlier_version_affects_no_other_event(own_store: Any) -> None:
    odd = NewEvent._as_stored("T", b"no json", "application/json")
    own_store.append("s", [NewEvent("T", {"n": 0}), odd, NewEvent("T", {"n": 2})])
    first, second, third = own_store.read("s")
    assert (first.json(), third.json()) == ({"n": 0}, {"n": 2})
    assert (second.data, second.content_type) == (b"no json", "application/json")
    with pytest.raises(pyesdb.InvalidEvent, match="is not JSON"):
        second.json()
    event = second.to_cloudevent()
    again = NewEvent.from_cloudevent(event)
    assert (again.data, again.content_type) == (b"no json", "application/json")
    with pytest.raises(pyesdb.InvalidEvent):  # recorded by others
        NewEvent.from_cloudevent(event | {"source": "/shop"})
