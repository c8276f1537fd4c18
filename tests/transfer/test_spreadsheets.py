"""Tables that a spreadsheet or pandas has saved are read like the original."""

import io
from datetime import UTC, datetime, timedelta

import pytest

import pyesdb
from pyesdb.model.events import raw_metadata
from pyesdb.transfer import InvalidExport, copy_events, import_events
from pyesdb.transfer.cells import parse_time

NOON = datetime(2024, 1, 31, 12, tzinfo=UTC)
HEADER = "stream_name,type,global_position,data,time"


def imported(store: pyesdb.Store, *lines: str) -> int:
    file = io.BytesIO("\n".join([*lines, ""]).encode())
    return import_events(store, file, keep_created=False).events


@pytest.mark.parametrize(
    "header",
    [
        "Stream Name,Type,Global Position,Data,Time",
        "STREAM-NAME,TYPE,GLOBAL-POSITION,DATA,TIME",
        "stream  name,type,Global\u00a0Position,data,time",
    ],
)
def test_a_table_saved_by_a_spreadsheet_is_imported(store: pyesdb.Store, header: str) -> None:
    assert imported(store, header, "a,T,1.0,{},31.01.2024 12:00:00", "a,T,2.00,{},2024/01/31") == 2
    assert [event.time for event in store.read("a")] == [NOON, NOON.replace(hour=0)]


def test_two_spellings_of_one_column_are_refused(store: pyesdb.Store) -> None:
    with pytest.raises(InvalidExport, match="two columns are called 'stream_name'"):
        imported(store, f"{HEADER},Stream Name", "a,T,1,{},,b")


def test_the_source_id_of_an_imported_table_is_stable_across_releases(store: pyesdb.Store) -> None:
    """With another name, a repeated import would store its events twice."""
    imported(store, "Stream,Type,Data,Time", "a,T,{},")
    assert store.tracked("lines:32f2c0df6e12d063287ba853") == 1


def test_positions_with_a_fraction_keep_their_order(store: pyesdb.Store) -> None:
    row = '{{"stream_name": "a", "type": "T", "global_position": {}.0, "data": {{}}}}'
    with pytest.raises(InvalidExport, match="9007199254740992 comes after 9007199254740993"):
        imported(store, row.format(2**53 + 1), row.format(2**53))


@pytest.mark.parametrize(
    "position",
    ["1.5", "1.000", "--1", "1e3", "one", pytest.param("9" * 5000, id="too many digits")],
)
def test_a_position_that_may_not_be_an_integer_is_refused(
    store: pyesdb.Store, position: str
) -> None:
    with pytest.raises(InvalidExport, match="line 2: global_position must be an integer"):
        imported(store, HEADER, f"a,T,{position},{{}},")


@pytest.mark.parametrize(
    "text",
    [
        "2024/01/31 12:00:00",
        "2024/1/31 12:00",
        "2024.01.31 13:00:00 +01:00",
        "31.01.2024 12:00:00",
        "31.1.2024, 12:00:00,000",
        "31 Jan 2024 12:00:00",
        "31-JAN-2024 12:00:00Z",
        "31 January 2024 7:00 -0500",
        "Wed, 31 Jan 2024 12:00:00 GMT",
        "Jan 31, 2024 12:00:00 PM",
        "January 31, 2024, 12:00\u202fAM -12",
        "2024-01-31 1:00:00 pm +01",
    ],
)
def test_time_formats_of_spreadsheets_are_parsed(text: str) -> None:
    assert parse_time(text, "time", zone=UTC) == NOON


def test_a_date_with_dots_begins_with_the_day() -> None:
    assert parse_time("01.02.2024 12:00:00.5Z", "time") == NOON + timedelta(days=1, seconds=0.5)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("01/02/2024", "ambiguous"),
        ("31/01/2024 12:00:00Z", "ambiguous"),
        ("01-02-24 12:00", "ambiguous"),
        ("31.01.24 12:00Z", "is not a time"),
        ("30.02.2024 12:00Z", "is not a time"),
        ("31 Jam 2024 12:00Z", "is not a time"),
        ("31 Jan 2024 13:00 PM Z", "is not a time"),
        ("31 Jan 2024 12:00 CST", "is not a time"),
        ("31 Jan 2024 12:00:00", "has no zone"),
        pytest.param("9" * 5000, "is not a time", id="too many digits"),
    ],
)
def test_ambiguous_times_are_refused(text: str, reason: str) -> None:
    with pytest.raises(pyesdb.InvalidEvent, match=reason):
        parse_time(text, "time")


@pytest.mark.parametrize(
    ("header", "row"),
    [
        ("stream,type,data,metadata", "a,T,{}"),
        ("stream_name,type,position,data,metadata", "a,T,0,{}"),
        ("stream_id,type,seq_id,data,headers", "a,T,1,{}"),
        ("stream_id,event_type,event_number,data,metadata", "a,T,0,{}"),
        ("aggregate_identifier,payload_type,sequence_number,payload,meta_data", "a,T,0,{}"),
    ],
)
def test_numbers_in_metadata_keep_their_digits(store: pyesdb.Store, header: str, row: str) -> None:
    imported(store, header, row + ',"{""rate"": 1.10}"')
    with pyesdb.open(":memory:") as db:
        copy_events(store, db.store())
        assert raw_metadata(db.store().read("a").first()) == b'{"rate":1.10}'
