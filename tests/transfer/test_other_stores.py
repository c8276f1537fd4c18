"""Events of other event stores, as their tables, clients and APIs give them."""

import base64
import csv
import io
import json
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any
from uuid import UUID

import pytest

import pyesdb
from pyesdb.transfer import InvalidExport, import_events

ID = "0196e7a1-5b6c-7abc-8def-0123456789ab"
OTHER = "0196e7a1-5b6c-7abc-8def-0123456789ac"
TIME = datetime(2024, 1, 31, 12, 0, 0, 500_000, tzinfo=UTC)
DATA = {"total": 30, "by": "Zoë"}
TEXT = json.dumps(DATA)
PACKED = base64.b64encode(TEXT.encode()).decode()
HEX = "\\x" + TEXT.encode().hex()

ROWS: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "message-db": (
        {
            "id": ID,
            "stream_name": "order-1",
            "type": "Placed",
            "position": 0,
            "global_position": 7,
            "data": DATA,
            "metadata": None,
            "time": "2024-01-31T12:00:00.5",
        },
        {},
    ),
    "Marten": (
        {
            "seq_id": 7,
            "id": ID,
            "stream_id": "order-1",
            "version": 1,
            "data": DATA,
            "type": "Placed",
            "timestamp": "2024-01-31T12:00:00.5+00:00",
            "tenant_id": "*DEFAULT*",
            "is_archived": False,
            "correlation_id": "c",
            "causation_id": None,
            "headers": {"user": 1},
        },
        {"user": 1, "correlation_id": "c"},
    ),
    "Axon": (
        {
            "global_index": 7,
            "event_identifier": ID,
            "meta_data": "\\x7b2261223a317d",
            "payload": HEX,
            "payload_revision": "2",
            "payload_type": "Placed",
            "time_stamp": "2024-01-31T12:00:00.500Z",
            "aggregate_identifier": "order-1",
            "sequence_number": 0,
            "type": "Order",
        },
        {"a": 1, "payload_revision": "2", "aggregate_type": "Order"},
    ),
    "KurrentDB over HTTP": (
        {
            "eventId": ID,
            "eventType": "Placed",
            "eventNumber": 0,
            "data": TEXT,
            "streamId": "order-1",
            "isJson": True,
            "isMetaData": False,
            "metaData": '{"$correlationId":"c"}',
            "updated": "2024-01-31T12:00:00.5Z",
        },
        {"$correlationId": "c"},
    ),
    "KurrentDB from JavaScript": (
        {
            "event": {
                "streamId": "order-1",
                "id": ID,
                "type": "Placed",
                "isJson": True,
                "revision": "0",
                "created": "2024-01-31T12:00:00.500Z",
                "data": DATA,
                "metadata": {"a": 1},
            },
            "commitPosition": "7",
        },
        {"a": 1},
    ),
    "KurrentDB from .NET": (
        {
            "EventStreamId": "order-1",
            "EventId": ID,
            "EventNumber": 0,
            "EventType": "Placed",
            "Data": PACKED,
            "Metadata": "",
            "Created": "2024-01-31T12:00:00.5Z",
            "ContentType": "application/json",
        },
        {},
    ),
    "KurrentDB from Python": (
        {
            "type": "Placed",
            "data": PACKED,
            "metadata": "",
            "content_type": "application/json",
            "id": ID,
            "stream_name": "order-1",
            "stream_position": 0,
            "commit_position": 7,
            "prepare_position": 7,
            "recorded_at": "2024-01-31T12:00:00.500Z",
            "link": None,
        },
        {},
    ),
}


@pytest.mark.parametrize("name", ROWS)
def test_json_rows_of_other_event_stores_are_imported(store: pyesdb.Store, name: str) -> None:
    row, metadata = ROWS[name]
    event = one(store, json.dumps(row))
    assert (event.stream, event.type, event.id) == ("order-1", "Placed", UUID(ID))
    assert (event.json(), event.content_type, event.time) == (DATA, "application/json", TIME)
    assert event.metadata == metadata


@pytest.mark.parametrize("name", ["message-db", "Marten", "Axon"])
def test_csv_rows_of_other_event_stores_are_imported(store: pyesdb.Store, name: str) -> None:
    """As COPY ... WITH (FORMAT csv, HEADER) and spreadsheets write it."""
    row, metadata = ROWS[name]
    event = one(store, table(row))
    assert (event.stream, event.type, event.id) == ("order-1", "Placed", UUID(ID))
    assert (event.json(), event.time, event.metadata) == (DATA, TIME, metadata)


@pytest.mark.parametrize("form", ["JSON", "CSV"])
@pytest.mark.parametrize(
    ("name", "field", "value"),
    [
        ("Marten", "is_archived", True),
        ("Marten", "is_skipped", True),
        ("Marten", "branch", "north"),
        ("message-db", "tenant", "acme"),
        ("Axon", "user_id", 7),
    ],
)
@pytest.mark.parametrize("option", ["metadata_columns", "ignore_columns"])
def test_an_added_column_needs_an_option(
    store: pyesdb.Store, form: str, name: str, field: str, value: object, option: str
) -> None:
    row, metadata = ROWS[name]
    write = json.dumps if form == "JSON" else table
    content = write(row | {field: value})
    with pytest.raises(InvalidExport, match=f"no field for '{field}'.+ignore_columns") as raised:
        one(store, content)
    assert raised.value.options == {"metadata_columns": [field]}
    assert store.stats().position == 0
    added = one(store, content, **{option: [field]}).metadata.keys() - metadata.keys()
    assert added == ({field} if option == "metadata_columns" else set())


@pytest.mark.parametrize("form", ["JSON", "CSV"])
def test_the_known_columns_of_marten_need_no_option(store: pyesdb.Store, form: str) -> None:
    row, metadata = ROWS["Marten"]
    known = {"mt_dotnet_type": "Shop.Placed, Shop", "is_archived": False, "is_skipped": False}
    write = json.dumps if form == "JSON" else table
    assert one(store, write(row | known)).metadata == metadata


def one(store: pyesdb.Store, content: str, **options: Any) -> Any:
    assert import_events(store, io.BytesIO(content.encode()), **options).events == 1
    return store.read_all().first()


def table(row: dict[str, Any]) -> str:
    text = io.StringIO()
    writer = csv.writer(text)
    writer.writerow(row)
    writer.writerow(json.dumps(v) if isinstance(v, dict) else v for v in row.values())
    return text.getvalue()


def test_the_output_of_eventsourcingdb_is_imported(store: pyesdb.Store) -> None:
    """What its API prints: events among the heartbeats of the connection."""
    cloud = {
        "specversion": "1.0", "id": "0", "time": "2024-01-31T12:00:00.5Z", "source": "/shop",
        "subject": "/orders/1", "type": "com.shop.placed", "datacontenttype": "application/json",
        "predecessorhash": "0" * 64, "hash": "1" * 64, "data": DATA,
    }  # fmt: skip
    printed = [
        {"type": "heartbeat", "payload": {}},
        {"type": "event", "payload": cloud},
        {"type": "heartbeat", "payload": {}},
    ]
    event = one(store, "\n".join(map(json.dumps, printed)))
    assert (event.stream, event.time, event.json()) == ("/orders/1", TIME, DATA)
    assert event.to_cloudevent() == cloud
    broken = json.dumps({"type": "error", "payload": {"error": "gone"}})
    with pytest.raises(InvalidExport, match=r"line 1: .+error"):
        import_events(store, io.BytesIO(broken.encode()))


def test_rows_of_the_eventsourcing_library_are_imported(store: pyesdb.Store) -> None:
    """Stored as `pyesdb.eventsourcing` does it, so that an application goes on with them."""
    rows = [
        {
            "originator_id": UUID(ID).hex,
            "originator_version": 1,
            "topic": "dogs:Dog.Registered",
            "state": '{"name":"Fido"}',
        },
        {
            "originator_id": ID,
            "originator_version": 2,
            "topic": "dogs:Dog.Packed",
            "state": "\\x789cff",
        },
    ]
    import_events(store, io.BytesIO(json.dumps(rows).encode()))
    first, second = store.read(ID)
    assert (first.type, first.json()) == ("dogs:Dog.Registered", {"name": "Fido"})
    assert (second.data, second.content_type) == (b"\x78\x9c\xff", "application/octet-stream")
    assert [event.metadata["originator_version"] for event in (first, second)] == [1, 2]


def changed(name: str, **fields: Any) -> Callable[[], list[dict[str, Any]]]:
    row, _ = ROWS[name]
    return lambda: [
        row,
        {**row, "id": OTHER, "event_identifier": OTHER, "eventId": OTHER, **fields},
    ]


BAD = {
    "out of order": (changed("Marten", seq_id=3), "seq_id 3 comes after 7"),
    "twice": (changed("message-db"), "global_position 7 comes after 7"),
    "newest first": (changed("KurrentDB over HTTP", eventNumber=0), "event_number 0 comes after 0"),
    "a system event": (changed("KurrentDB over HTTP", eventType="$metadata"), "system event"),
    "a large object": (changed("Axon", global_index=8, payload=16412), "lo_get"),
    "no JSON": (
        changed("message-db", global_position=8, data="hello"),
        "data is text but not JSON",
    ),
    "nothing says binary": (changed("KurrentDB over HTTP", eventNumber=1, data="abcd"), "not JSON"),
    "hex or base64": (changed("Axon", global_index=8, payload="7B2261223A31307D"), "hexadecimal"),
    "hex of SQL Server": (changed("Axon", global_index=8, payload="0x7B207D"), "hexadecimal"),
    "two tenants": (changed("Marten", seq_id=8, version=2, tenant_id="b"), "import_tenants"),
    "a falling version": (changed("Marten", seq_id=8, version=0), r"ORDER BY max\(seq_id\)"),
    "no stream": (changed("Marten", seq_id=8, stream_id=None), "stream_id"),
}


@pytest.mark.parametrize("name", BAD)
def test_a_row_that_would_be_misread_is_refused_with_its_line(
    store: pyesdb.Store, name: str
) -> None:
    rows, message = BAD[name]
    content = "\n".join(map(json.dumps, rows()))
    with pytest.raises(InvalidExport, match=f"line 2: .*{message}"):
        import_events(store, io.BytesIO(content.encode()))
    assert store.read_all().to_list() == []


def test_rows_of_an_unknown_format_are_refused_with_their_field_names(store: pyesdb.Store) -> None:
    with pytest.raises(InvalidExport, match=r"Axon, KurrentDB, .+'kind', 'when'"):
        import_events(store, io.BytesIO(b'{"when": 1, "kind": 2}'))


def test_base64_that_cannot_be_hexadecimal_is_decoded(store: pyesdb.Store) -> None:
    assert one(store, table(ROWS["Axon"][0] | {"payload": PACKED})).json() == DATA


def test_valid_csv_is_not_blamed_for_its_backslashes(store: pyesdb.Store) -> None:
    row = ROWS["Marten"][0] | {"data": {"said": '"yes"'}, "timestamp": "soon"}
    with pytest.raises(InvalidExport, match="not a time") as raised:
        one(store, table(row))
    assert "backslash" not in str(raised.value)
