"""The options for a table's columns, and the suggestion that names them."""

import io
import json
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb.model.events import raw_metadata
from pyesdb.transfer import InvalidExport, import_events, import_tenants
from tests.support.transfer.fixtures import lines

ROW = {"stream": "s", "type": "T"}


def load(store: pyesdb.Store, text: str, **options: Any) -> list[pyesdb.RecordedEvent]:
    import_events(store, io.BytesIO(text.encode()), **options)
    return store.read_all().to_list()


def load_as_suggested(store: pyesdb.Store, text: str) -> list[pyesdb.RecordedEvent]:
    with pytest.raises(InvalidExport) as raised:
        load(store, text)
    assert raised.value.options
    return load(store, text, **raised.value.options)


@pytest.mark.parametrize(
    ("fields", "data"),
    [
        ({"payload": ' {"n": 1.50}'}, b'{"n": 1.50}'),
        ({"payload": "[1]", "metadata": {"a": 1}}, b"[1]"),
        ({"payload": "[1]", "metadata": '{"a": 1}'}, b"[1]"),
        ({"payload": "\\x5b315d"}, b"[1]"),
        ({"payload": "12"}, b'"12"'),
        ({"payload": "[draft]"}, b'"[draft]"'),
        ({"payload": " [1]", "content_type": "text/plain"}, b" [1]"),
    ],
)
def test_a_named_column_with_json_in_a_string_is_that_json(
    store: pyesdb.Store, fields: dict[str, object], data: bytes
) -> None:
    (event,) = load(store, json.dumps(ROW | fields), columns={"data": "payload"})
    assert event.data == data


def test_an_ignored_column_changes_no_value(store: pyesdb.Store) -> None:
    row = ROW | {"data": "[1]", "position": 1, "x": 1}
    assert load(store, json.dumps(row), ignore_columns=["x"])[0].json() == "[1]"


@pytest.mark.parametrize("value", ["[]", "null", "NULL"])
@pytest.mark.parametrize(
    "header",
    ["stream,type,data,metadata", "stream_name,type,data,metadata,position"],
)
def test_empty_metadata_has_several_forms(store: pyesdb.Store, header: str, value: str) -> None:
    assert load(store, f"{header}\ns,T,1,{value}\n")[0].metadata == {}


def test_two_kinds_of_aggregates_get_their_own_streams(store: pyesdb.Store) -> None:
    text = "aggregate_type,aggregate_id,version,event_type\nCustomer,1,1,A\nOrder,1,1,B\n"
    assert [event.stream for event in load_as_suggested(store, text)] == ["Customer-1", "Order-1"]


def test_a_stream_that_has_its_kind_keeps_its_name(store: pyesdb.Store) -> None:
    text = "aggregate_type,aggregate_id,event_type,payload\nOrder,order-1,A,{}\n"
    (event,) = load_as_suggested(store, text)
    assert (event.stream, event.metadata) == ("order-1", {"aggregate_type": "Order"})


def test_other_columns_join_the_metadata_with_all_their_digits(store: pyesdb.Store) -> None:
    row = ROW | {"data": 1, "id": "01H", "metadata": {"a": 1}, "x": 0.5}
    text = json.dumps(row).replace("0.5", "0.10000000000000000001")
    (event,) = load_as_suggested(store, text)
    assert event.metadata == {"a": 1, "id": "01H", "x": 0.1}
    assert b"0.10000000000000000001" in raw_metadata(event)


def test_a_key_of_the_last_row_is_suggested_before_anything_is_stored(
    store: pyesdb.Store, tmp_path: Path
) -> None:
    file = lines(tmp_path / "x", *[ROW] * 5, ROW | {"a": 1}, *[ROW] * 1100, ROW | {"b": 2})
    with pytest.raises(InvalidExport, match="Nothing was stored") as raised:
        import_events(store, file)
    assert (raised.value.options, store.stats().events) == ({"data_columns": ["a", "b"]}, 0)
    import_events(store, file, data_columns=["a", "b"])
    assert store.read("s", backwards=True).to_list()[0].json() == {"b": 2}


def test_a_key_that_no_row_has_is_named(store: pyesdb.Store) -> None:
    with pytest.raises(InvalidExport, match="no row of the file has the column 'paylod'"):
        load(store, json.dumps(ROW), columns={"data": "paylod"})


def test_an_own_table_with_the_names_of_message_db_gets_a_suggestion(store: pyesdb.Store) -> None:
    text = "id,stream_name,position,type,data,user\n1,a,0,T,{},u\n2,b,0,T,{},v\n"
    events = load_as_suggested(store, text)
    assert [event.metadata for event in events] == [
        {"id": "1", "user": "u"},
        {"id": "2", "user": "v"},
    ]


def test_a_long_stream_name_is_not_blamed_on_backslashes(store: pyesdb.Store) -> None:
    with pytest.raises(InvalidExport) as raised:
        load(store, f"stream,type\n{'s' * 2000},T\n")
    assert "backslash" not in str(raised.value)


@pytest.mark.parametrize(
    ("row", "options", "problem"),
    [
        ({"data": 1, "x": 1}, {"data_columns": ["x"]}, "has data already"),
        ({"metadata": {"x": 2}, "x": 1}, {"metadata_columns": ["x"]}, "another value"),
        ({"x": None}, {"columns": {"stream": ["x", "stream"]}}, "needs a value in each"),
        ({"x": 1}, {"columns": {"type": ["x", "type"]}}, "Only stream"),
        ({"x": 1}, {"data_columns": ["x"], "ignore_columns": ["x"]}, "both ignored and kept"),
        ({"x": 1}, {"data_columns": "x"}, "list of names"),
        ({}, {"escaped": True}, "only for CSV"),
    ],
)
def test_an_option_that_would_lose_a_value_is_refused(
    store: pyesdb.Store, row: dict[str, object], options: dict[str, Any], problem: str
) -> None:
    with pytest.raises(pyesdb.RequestError, match=problem):
        load(store, json.dumps(ROW | row), **options)
    assert store.stats().events == 0


@pytest.mark.parametrize(
    ("field", "metadata"),
    [
        (r"a\\b\tc\nd\0", {"x": "a\\b\tc\nd\0"}),
        ("a\\\tb\\\nc\\\\", {"x": "a\tb\nc\\"}),
        ('"quoted', {"x": '"quoted'}),
        (r"\\N", {"x": r"\N"}),
        (r"\N", {}),
        ("", {"x": ""}),
    ],
)
def test_escaped_text_is_read_as_its_database_wrote_it(
    store: pyesdb.Store, field: str, metadata: dict[str, str]
) -> None:
    text = f"stream\tx\ttype\ns\t{field}\tT\n"
    assert load(store, text, escaped=True, metadata_columns=["x"])[0].metadata == metadata


@pytest.mark.parametrize(
    ("type_", "problem"), [("App\\Event\n", "no escape"), ("T\\", "ends with")]
)
def test_text_that_is_not_escaped_is_refused(store: pyesdb.Store, type_: str, problem: str) -> None:
    with pytest.raises(InvalidExport, match=problem):
        load(store, f"stream\ttype\ns\t{type_}", escaped=True)


@pytest.mark.parametrize(
    "text",
    [
        "stream\ttype\ns\tApp\\\\A\ns\tApp\\Event\n",
        'stream\ttype\tdata\ns\tT\t"{""a"":""x\\n""}"\n',
        'stream\ttype\tdata\ns\tT\t{"a": "x\\ny \\"z\\""}\n',
        'stream,type,data\ns,T,"{""a"": ""C:\\\\new""}"\n',
    ],
)
def test_other_backslashes_have_one_reading(store: pyesdb.Store, text: str) -> None:
    assert load(store, text)


@pytest.mark.parametrize("note", ["a\\\tb", "a\\\nb"])
def test_the_suggestion_reads_escaped_tabs_and_line_ends(
    store: pyesdb.Store, tmp_path: Path, note: str
) -> None:
    (file := tmp_path / "x").write_bytes(f"stream\tnote\ttype\ns\t{note}\tT\n".encode())
    with pytest.raises(InvalidExport) as raised:
        import_events(store, file)
    assert raised.value.options == {"escaped": True, "data_columns": ["note"]}


def test_unsorted_times_get_no_suggestion_to_keep_them(store: pyesdb.Store) -> None:
    text = "case_id,activity,timestamp\n1,A,2021-03-04T12:00Z\n2,A,2021-03-01T12:00Z\n"
    with pytest.raises(InvalidExport) as raised:
        load(store, text)
    assert "keep_created" not in str(raised.value)
    options = raised.value.options or {}
    with pytest.raises(pyesdb.RequestError, match=r"Sort the events.+keep_created=False"):
        load(store, text, **options)
    load(store, text, keep_created=False, **options)
    assert store.stats().events == 2


@pytest.mark.parametrize("way", ["path", "pipe", "tenants"])
@pytest.mark.filterwarnings("error")
def test_the_result_has_the_logged_warnings(tmp_path: Path, way: str) -> None:
    rows, expected = "3\ta\tT\t1\tx\n2\tb\tT\t1\tx\n", "position 2 comes after 3"
    path = tmp_path / "table"
    path.write_text(f"position\tstream\ttype\tversion\ttenant\n{rows}")
    with pyesdb.open(":memory:") as db:
        if way == "tenants":
            result = import_tenants(db, path, store_by="tenant", ignore_columns=["version"])
        else:
            source = path if way == "path" else io.BytesIO(path.read_bytes())
            result = import_events(db.store(), source, ignore_columns=["version", "tenant"])
    assert result.events == rows.count("\n")
    assert [expected in warning for warning in result.warnings] == [True]


PAYLOADS = [{"order": {"id": "o-1"}, "shop": "A"}, {"order": {"id": 2}, "shop": "b"}]


@pytest.mark.parametrize("form", ["JSON", "JSON as text", "CSV"])
def test_a_path_into_json_names_the_stream_and_the_tenant(form: str) -> None:
    values = PAYLOADS if form == "JSON" else map(json.dumps, PAYLOADS)
    rows = [json.dumps({"type": "T", "payload": value}) for value in values]
    if form == "CSV":
        rows = ["type,payload", *('T,"' + json.dumps(p).replace('"', '""') + '"' for p in PAYLOADS)]
    columns = {"stream": "payload.order.id", "data": "payload"}
    with pyesdb.open(":memory:") as db:
        file = io.BytesIO("\n".join(rows).encode())
        import_tenants(db, file, store_by="payload.shop", columns=columns)
        events = [event for id_ in "ab" for event in db.store(id_).read_all()]
    assert [(e.stream, e.json()) for e in events] == [("o-1", PAYLOADS[0]), ("2", PAYLOADS[1])]


def test_a_path_that_no_row_has_is_refused(store: pyesdb.Store) -> None:
    with pytest.raises(InvalidExport, match=r"no row of the file has the column 'data\.tim'"):
        load(store, json.dumps(ROW | {"data": {"time": 1}}), columns={"time": "data.tim"})


@pytest.mark.parametrize(("order", "month"), [("dmy", 2), ("mdy", 1)])
def test_an_option_gives_the_order_of_day_and_month(
    store: pyesdb.Store, order: str, month: int
) -> None:
    text = "stream,type,time\ns,T,1/02/2024 14:30Z\n"
    with pytest.raises(InvalidExport, match="date_order"):
        load(store, text)
    assert load(store, text, date_order=order)[0].time.month == month


@pytest.mark.parametrize("form", ["CSV", "JSON", "a later line"])
def test_too_many_columns_get_a_short_refusal(store: pyesdb.Store, form: str) -> None:
    row = ROW | {f"c{n}": "1" for n in range(20_000)}
    texts = {
        "CSV": f"{','.join(row)}\n{','.join(row.values())}\n",
        "JSON": json.dumps(row),
        "a later line": f"{json.dumps(ROW)}\n{json.dumps(row)}",
    }
    with pytest.raises(InvalidExport, match="at most 2,000 columns") as raised:
        load(store, texts[form])
    assert len(str(raised.value)) < 200


LOGS = {
    "JSON": '{"type":"A","tags":["c:1"],"data":{}}\n{"type":"B","tags":["c:1"],"data":{}}\n',
    "two fields": '{"type":"A","data":{}}\n{"type":"B","data":{}}\n',
    "CSV": "type,data\nA,{}\nB,{}\n",
    "table": 'id,event_type,payload,tags,user\n1,A,{},"{c:1}",ada\n2,B,{},"{c:1}",bob\n',
}


@pytest.mark.parametrize("form", LOGS)
def test_a_log_without_streams_is_imported_once(store: pyesdb.Store, form: str) -> None:
    with pytest.raises(InvalidExport, match="without a stream") as raised:
        load(store, LOGS[form])
    options = raised.value.options
    assert options
    assert options["columns"]["stream"] == ""
    for _ in range(2):
        events = load(store, LOGS[form], **options)
        assert [(event.stream, event.type) for event in events] == [
            ("$events", "A"),
            ("$events", "B"),
        ]


def test_a_column_that_may_be_the_stream_is_not_passed_over(store: pyesdb.Store) -> None:
    with pytest.raises(InvalidExport, match="without a stream") as raised:
        load(store, "order_no,type,data\n7,A,{}\n")
    assert (raised.value.options or {})["columns"] == {"stream": "COLUMN"}


@pytest.mark.parametrize(
    ("text", "columns", "problem"),
    [
        ("position,type\n2,A\n1,B\n", {"stream": ""}, "ORDER BY position"),
        ("stream,type\ns,A\n", {"stream": ""}, "would both be"),
        ("stream,type\ns,A\n", {"type": ""}, "Name one column"),
        ("kind,type\ns,A\n", {"stream": ["kind", ""]}, "Name one column"),
    ],
)
def test_an_empty_column_hides_no_mistake(
    store: pyesdb.Store, text: str, columns: dict[str, Any], problem: str
) -> None:
    with pytest.raises(pyesdb.RequestError, match=problem):
        load(store, text, columns=columns)
    assert store.stats().position == 0
