"""Events that KurrentDB's clients have returned, as each language writes them in JSON."""

import io
import json
from base64 import b64encode
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any
from uuid import UUID

import pytest

import pyesdb
from pyesdb.model.events import raw_metadata
from pyesdb.model.kurrent_events import to_original_content_type, to_original_metadata
from pyesdb.transfer import InvalidExport, import_events

ID = "0196e7a1-5b6c-7abc-8def-0123456789ab"
ISO, TIME = "2024-01-31T12:00:00.5Z", datetime(2024, 1, 31, 12, 0, 0, 500_000, tzinfo=UTC)
JSON, OCTETS = "application/json", "application/octet-stream"
Line = dict[str, Any]


def packed(data: bytes) -> str:
    return b64encode(data).decode()


def go(data: bytes, metadata: bytes, content_type: str) -> Line:
    event = {
        "EventID": ID, "EventType": "Placed", "ContentType": content_type, "StreamID": "order-1",
        "EventNumber": 0, "Position": {"Commit": 7, "Prepare": 7}, "CreatedDate": ISO,
        "Data": packed(data) or None, "SystemMetadata": {"type": "Placed"},
        "UserMetadata": packed(metadata) or None,
    }  # fmt: skip
    return {"Link": None, "Event": event, "Commit": 7}


def jackson(data: bytes, metadata: bytes, content_type: str) -> Line:
    event = {
        "streamId": "order-1", "revision": 0, "eventId": ID, "eventType": "Placed",
        "eventData": packed(data), "userMetadata": packed(metadata), "created": 1706702400.5,
        "position": {"prepareUnsigned": 7, "commitUnsigned": 7}, "contentType": content_type,
    }  # fmt: skip
    return {"event": event, "link": None, "position": {"present": True}, "originalEvent": event}


def gson(data: bytes, metadata: bytes, content_type: str) -> Line:
    return jackson(data, metadata, content_type)["event"] | {
        "eventData": memoryview(data).cast("b").tolist(),
        "userMetadata": memoryview(metadata).cast("b").tolist(),
        "created": {"seconds": 1706702400, "nanos": 500_000_000},
    }


def dotnet(data: bytes, metadata: bytes, content_type: str) -> Line:
    return {
        "EventStreamId": "order-1", "EventId": ID, "EventNumber": 0, "EventType": "Placed",
        "Data": packed(data), "Metadata": packed(metadata), "Created": ISO,
        "ContentType": content_type,
    }  # fmt: skip


def node(**fields: object) -> Line:
    event = {"streamId": "order-1", "id": ID, "revision": "0", "type": "Placed", "created": ISO}
    return {"event": event | fields, "commitPosition": "7"}


def http(**fields: object) -> Line:
    event = {"streamId": "order-1", "eventId": ID, "eventNumber": 0, "eventType": "Placed"}
    return event | {"updated": ISO, "data": ""} | fields


def buffer(data: bytes) -> Line:
    return {"type": "Buffer", "data": list(data)}


def imported(store: pyesdb.Store, line: Line) -> tuple[bytes, bytes, str]:
    """Import a line, and return what a client of KurrentDB would read."""
    import_events(store, io.BytesIO(json.dumps(line).encode()))
    (event,) = store.read("order-1")
    assert (event.type, event.id, event.time) == ("Placed", UUID(ID), TIME)
    metadata = to_original_metadata(raw_metadata(event))
    return event.data, metadata, to_original_content_type(event.content_type)


EVENTS = {
    "JSON": (b'{"n": 12345678901234567890, "price": 1.10}', b'{"user":"ada"}', JSON),
    "a JSON string": (b'"abcd"', b'"MTIz"', JSON),
    "a JSON number": (b"1234", b"[1,2]", JSON),
    "empty JSON": (b"", b"", JSON),
    "bytes": (b"\x08\x96\x01", b"\xff\x00", OCTETS),
    "no bytes": (b"", b"plain", OCTETS),
    "bytes that are JSON": (b'{"a":1}', b"{oops", OCTETS),
    "bytes whose base64 is JSON": (b"\xd7\x6d\xf8", b"\xd7\x6d\xf8", OCTETS),
}


@pytest.mark.parametrize("name", EVENTS)
@pytest.mark.parametrize("write", [go, jackson, gson, dotnet])
def test_an_event_keeps_its_bytes(
    store: pyesdb.Store, write: Callable[[bytes, bytes, str], Line], name: str
) -> None:
    assert imported(store, write(*EVENTS[name])) == EVENTS[name]


READ: dict[str, tuple[Line, tuple[bytes, bytes, str]]] = {
    "Buffer": (
        node(isJson=False, data=buffer(b"\x08\x96"), metadata=buffer(b"\xff")),
        (b"\x08\x96", b"\xff", OCTETS),
    ),
    "Uint8Array": (node(isJson=False, data={"0": 8, "1": 150}), (b"\x08\x96", b"", OCTETS)),
    "empty Uint8Array": (node(isJson=False, data={}, metadata={}), (b"", b"", OCTETS)),
    "parsed null": (node(isJson=True, data=None), (b"null", b"", JSON)),
    "parsed array": (node(isJson=True, data=[1], metadata=[1]), (b"[1]", b"[1]", JSON)),
    "JSON like a Buffer": (
        node(isJson=True, data=buffer(b"\x01")),
        (b'{"type": "Buffer", "data": [1]}', b"", JSON),
    ),
    "converted to base64": (
        node(isJson=True, data=packed(b'{"a":1}'), metadata=packed(b'{"b":2}')),
        (b'{"a":1}', b'{"b":2}', JSON),
    ),
    "bytes as base64": (node(isJson=False, data="CJYB"), (b"\x08\x96\x01", b"", OCTETS)),
    "JSON as text": (http(contentType=JSON, data="1234"), (b"1234", b"", JSON)),
    "an empty object": (http(contentType=JSON, data={}, metadata={}), (b"{}", b"", JSON)),
    "zero": (http(contentType=JSON, data=0), (b"0", b"", JSON)),
}


@pytest.mark.parametrize("name", READ)
def test_parsed_and_converted_data_is_read(store: pyesdb.Store, name: str) -> None:
    line, expected = READ[name]
    assert imported(store, line) == expected


REFUSED: dict[str, tuple[Line, str]] = {
    "invalid JSON": (go(b"{oops", b"", JSON), "data is not JSON"),
    "invalid JSON from Gson": (gson(b"{oops", b"", JSON), "data is not JSON"),
    "a string": (node(isJson=True, data="abcd"), "data is a string"),
    "a string of JSON": (node(isJson=True, data='{"a":1}'), "data is a string"),
    "a string as metadata": (node(isJson=True, data={}, metadata="MTIz"), "metadata is a string"),
    "numbered metadata": (node(isJson=True, data={}, metadata={"0": 1}), "JSON or a Uint8Array"),
    "text or base64": (node(isJson=False, data="1234"), "text or base64"),
    "an unknown wrapper": (node(isJson=False, data={"bytes": [1]}), "marked as binary"),
    "no bytes": (node(isJson=False, data={"type": "Buffer", "data": [256]}), "marked as binary"),
    "an unmarked Buffer": (node(data=buffer(b"\x08")), "add isJson"),
    "JSON as numbers": (node(isJson=True, data=list(b'{"a":1}')), "data looks like bytes"),
    "metadata as numbers": (http(metadata=list(b'{"a":1}')), "metadata looks like bytes"),
    "a ReadOnlyMemory": (http(data={"Length": 7, "IsEmpty": False}), "data looks like bytes"),
    "binary over HTTP": (http(isJson=False, isMetaData=False, data="abcd"), "HTTP API"),
    ".NET's fields": (dotnet(b"{}", b"", JSON) | {"EventId": {}}, r"EventId\.ToString"),
    ".NET's properties": ({"OriginalEvent": {}, "OriginalEventNumber": {}}, r"EventId\.ToString"),
    ".NET's ticks": (http(updated=638422992005000000), r"Unix time or \.NET ticks"),
    "a FILETIME": (http(updated="133511760005000000"), "Unix time or a FILETIME"),
    "KurrentDB's ticks": (http(updated=17067024005000000), "unknown unit"),
    "the digits of a date": (http(updated=202401311200), "Unix time or a date"),
    "half an Instant": (http(updated={"seconds": 1706702400, "nanos": None}), "must be a time"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_an_event_that_could_be_misread_is_refused(store: pyesdb.Store, name: str) -> None:
    line, cause = REFUSED[name]
    with pytest.raises(InvalidExport, match=f"line 1: .*{cause}"):
        imported(store, line)
    assert store.read_all().to_list() == []


ADVICE = {
    "invalid JSON": "is not marked as binary: correct it, or",
    "numbered metadata": "If it is bytes, write them with Buffer.from(). If it is JSON,",
    "a string": "write JSON as an object, or",
}


@pytest.mark.parametrize("name", ADVICE)
def test_a_refusal_names_a_correction_and_the_direct_import(store: pyesdb.Store, name: str) -> None:
    with pytest.raises(InvalidExport) as raised:
        imported(store, REFUSED[name][0])
    assert f"{ADVICE[name]} import from the running KurrentDB instead" in str(raised.value)


def test_a_link_to_a_deleted_event_is_refused(store: pyesdb.Store) -> None:
    lines = go(b"{}", b"", JSON), {"Link": {"EventType": "$>"}, "Event": None}
    with pytest.raises(InvalidExport, match="line 2: The field event is missing"):
        import_events(store, io.BytesIO("\n".join(map(json.dumps, lines)).encode()))


def test_one_error_names_each_unread_field(store: pyesdb.Store) -> None:
    lines = [
        node(isJson=True, data={}, meta={"user": "ada"}, note="", timestamp=ISO),
        node(isJson=True, data={}, meta={"user": "bob"}, id=None, revision="1") | {"branch": "a"},
    ]
    content = "\n".join(map(json.dumps, lines)).encode()
    with pytest.raises(InvalidExport) as raised:
        import_events(store, io.BytesIO(content))
    names = ["event.meta", "event.timestamp", "branch"]
    assert raised.value.options == {"metadata_columns": names}
    import_events(store, io.BytesIO(content), metadata_columns=names[:1], ignore_columns=names[1:])
    users = [event.metadata["event.meta"] for event in store.read("order-1")]
    assert users == [{"user": "ada"}, {"user": "bob"}]
