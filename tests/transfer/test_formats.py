"""Files that people bring: read where their meaning is certain, else refused by name."""

import io
import json
import tracemalloc
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb.transfer import InvalidExport, TruncatedExport, export_format, import_events
from pyesdb.transfer.reading import LineReader
from tests.support.transfer.fixtures import counted, kept, lines

NOON = datetime(2024, 1, 31, 12, tzinfo=UTC)
ZOE = {"total": 30.5, "by": "Zoë"}


def read(store: pyesdb.Store, content: str | bytes, encoding: str = "utf-8") -> Any:
    """The one event of a file."""
    data = content.encode(encoding) if isinstance(content, str) else content
    assert import_events(store, io.BytesIO(data)).events == 1
    (event,) = store.read_all()
    return event


# -- one event after another, however they stand in the file

EVENTS = counted(6)
SHAPES = {
    "lines": "".join(json.dumps(event) + "\n" for event in EVENTS),
    "lines of Windows": "".join(json.dumps(event) + "\r\n" for event in EVENTS),
    "lines of an old Mac": "".join(json.dumps(event) + "\r" for event in EVENTS),
    "an array": json.dumps(EVENTS),
    "an array over lines": json.dumps(EVENTS, indent=2),
    "an array with a line for each": "[\n" + ",\n".join(map(json.dumps, EVENTS)) + "\n]\n",
    "two arrays": json.dumps(EVENTS[:2]) + "\n" + json.dumps(EVENTS[2:]),
    "objects over lines": "\n".join(json.dumps(event, indent=4) for event in EVENTS),
    "objects in one line": "".join(map(json.dumps, EVENTS)),
}


ENCODINGS = ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"]


@pytest.mark.parametrize(
    ("name", "encoding"),
    [*((name, "utf-8") for name in SHAPES), *(("lines", other) for other in ENCODINGS)],
)
def test_json_of_any_shape_and_encoding_is_imported(
    store: pyesdb.Store, name: str, encoding: str
) -> None:
    import_events(store, io.BytesIO(SHAPES[name].encode(encoding)))
    assert [(e.stream, e.json()) for e in store.read_all()] == [
        (event["stream"], event["data"]) for event in EVENTS
    ]


@pytest.mark.parametrize("indent", [None, 2])
def test_cloudevents_are_imported_singly_and_as_a_batch(
    store: pyesdb.Store, indent: int | None
) -> None:
    events = [
        {"specversion": "1.0", "id": f"{n}", "source": "/x", "type": "T", "subject": "s"}
        for n in range(3)
    ]
    import_events(store, io.BytesIO(json.dumps(events[0], indent=indent).encode()))
    import_events(store, io.BytesIO(json.dumps(events, indent=indent).encode()))
    assert [event.to_cloudevent() for event in store.read("s")] == events


def test_an_array_is_read_byte_by_byte(store: pyesdb.Store, tmp_path: Path) -> None:
    """Its elements may be longer than what is read at once, and break anywhere."""
    sizes = [10, 70_000, 3, 300_000, 1, 65_530, 200_000]
    data = [f'{{"é" : "{"ü" * size}", "n": 1.10}}' for size in sizes]
    events = ", ".join(f'{{"stream": "s", "type": "T", "data": {text}}}' for text in data)
    (tmp_path / "x").write_text(f"[{events}]", "utf-8")
    import_events(store, tmp_path / "x")
    assert [event.data.decode() for event in store.read("s")] == data


def test_an_array_of_any_size_is_read_in_bounded_memory(tmp_path: Path) -> None:
    """Looked at without a store: the tests keep what is written into one."""
    event = json.dumps({"stream": "s", "type": "T", "data": "x" * 900_000})
    with (tmp_path / "x").open("w") as file:
        file.write("[" + event)
        file.writelines(f",\n{event}" for _ in range(39))
        file.write("]")
    tracemalloc.start()
    try:
        with (tmp_path / "x").open("rb") as array:
            assert sum(1 for _ in LineReader(array).objects()) == 40
        assert tracemalloc.get_traced_memory()[1] < 3 * export_format.LINE_BYTES_MAX
    finally:
        tracemalloc.stop()


FAULTS = {
    "no end": ('[{"stream":"s","type":"T"}', "cut off at line 1: its array has no closing bracket"),
    "cut event": ('[{"stream":"s","type":"T"},\n{"stream":"s","ty', "cut off at line 2: its last"),
    "no comma": ('[{"stream":"s","type":"T"}\n{"stream":"s","type":"T"}]', "line 2: expected"),
    "not JSON": (
        '[{"stream":"s","type":"T"},\n{"stream":"s",\n"type":T}]',
        "line 3: this is not JSON",
    ),
    "a number": ('[{"stream":"s","type":"T"},\n\n7]', "line 3: expected an event"),
    "deep": ('[{"stream":"s","type":"T"},' + "[" * 9, "line 1: expected an event"),
    "a bad event": ('[{"stream":"s","type":"T"},\n\n{"stream":"s"}]', "line 3: .*type"),
    "a list inside": ('{"events": [{"stream":"s","type":"T"}]}', r'jq -c .+"events"'),
    "no number": ('{"stream":"s","type":"T","data":{"a":NaN}}', "NaN is not a JSON number: use"),
    "no number within": (
        '[{"stream":"s",\n"type":"T","data":[-Infinity]}]',
        "-Infinity is not a JSON number",
    ),
    "columns and rows": ('{"columns":["stream"],"index":[0],"data":[["s"]]}', "orient='records'"),
    "columns of pandas": ('{"stream":{"0":"s"},"type":{"0":"T"}}', "orient='records'"),
    "doubled backslashes": (r'{"stream":"s","type":"T","data":{"a":"\\"x\\""}}', "FORMAT csv"),
}


@pytest.mark.parametrize("name", FAULTS)
def test_a_json_error_is_reported_with_its_line(store: pyesdb.Store, name: str) -> None:
    content, message = FAULTS[name]
    with pytest.raises(InvalidExport, match=message):
        import_events(store, io.BytesIO(content.encode()))


# -- rows of databases, pandas and spreadsheets

ROW = {"stream": "s", "type": "T", "data": ZOE}
TIMES = [
    "2024-01-31T12:00:00Z", "2024-01-31 12:00:00+00", "2024-01-31 14:00:00.000+02",
    "2024-01-31 12:00 UTC", 1706702400, 1706702400000, 1706702400000000, 1706702400000000000,
    "1706702400000", 1706702400.0,
]  # fmt: skip


@pytest.mark.parametrize("time", TIMES)
def test_time_formats_of_databases_are_parsed(store: pyesdb.Store, time: Any) -> None:
    assert read(store, json.dumps({**ROW, "time": time})).time == NOON


@pytest.mark.parametrize(
    "time", ["2024-01-31T12:00:00", "31.01.2024", "01/02/2024 12:00", 7, "noon"]
)
def test_ambiguous_times_are_refused(store: pyesdb.Store, time: Any) -> None:
    with pytest.raises(InvalidExport, match="line 1: time "):
        import_events(store, io.BytesIO(json.dumps({**ROW, "time": time}).encode()))


def test_null_counts_as_an_omitted_field(store: pyesdb.Store) -> None:
    nothing = dict.fromkeys(["metadata", "tags", "time", "id", "content_type", "data_base64"])
    event = read(store, json.dumps({**ROW, **nothing}))
    assert (event.json(), event.metadata, event.tags) == (ZOE, {}, ())


def test_text_columns_are_parsed_as_json(store: pyesdb.Store) -> None:
    """As the view `events` has them, and pandas hands them on."""
    row = {**ROW, "data": '{"n":1.10}', "metadata": '{"by":1}', "tags": '["a"]', "position": 7}
    event = read(store, json.dumps(row))
    assert (event.data, event.metadata, event.tags) == (b'{"n":1.10}', {"by": 1}, ("a",))


def test_text_data_that_looks_like_json_needs_an_option(
    store: pyesdb.Store,
) -> None:
    row = {"stream": "s", "type": "T", "data": '{"n":1}'}
    for fields in row | {"metadata": None}, row:
        with pytest.raises(InvalidExport, match=r"columns=\{'data': 'data'\}"):
            import_events(store, io.BytesIO(json.dumps(fields).encode()))
    content = json.dumps(row).encode()
    import_events(store, io.BytesIO(content), data_as="text", source_id="a")
    import_events(store, io.BytesIO(content), columns={"data": "data"}, source_id="b")
    assert [event.json() for event in store.read_all()] == ['{"n":1}', {"n": 1}]


def test_text_of_another_content_type_is_stored_as_is(store: pyesdb.Store) -> None:
    event = read(store, json.dumps({**ROW, "content_type": "text/xml", "data": '<a b="ü"/>'}))
    assert (event.data.decode(), event.content_type) == ('<a b="ü"/>', "text/xml")


# -- CSV

CSV = """stream,type,time,tags,data
order-1,OrderPlaced,2024-01-31T12:00:00Z,"[""eu""]","{""total"": 30.5, ""by"": ""Zoë""}"
"""
SPELLED = {
    "as it is": CSV,
    "lines of Windows": CSV.replace("\n", "\r\n"),
    "lines of an old Mac": CSV.replace("\n", "\r"),
    "capitals and blanks": CSV.replace("stream,type", " Stream ,TYPE"),
    "spaces after commas": CSV.replace("tags,data", "tags, data").replace(',"{', ', "{'),
    "what Excel says": "sep=,\r\n" + CSV,
    "a title and empty rows": "Orders of January,,,,\n,,,,\n" + CSV + ",,,,\n\n",
    "an index": "".join(f"{n or ''},{row}\n" for n, row in enumerate(CSV.splitlines())),
    "tags of PostgreSQL": CSV.replace('"[""eu""]"', "{eu}"),
    "times in milliseconds": CSV.replace("2024-01-31T12:00:00Z", "1706702400000"),
    "no line end": CSV.rstrip(),
}


@pytest.mark.parametrize(
    ("name", "encoding"),
    [*((name, "utf-8") for name in SPELLED), *(("as it is", other) for other in ENCODINGS)],
)
def test_csv_from_common_tools_is_imported(store: pyesdb.Store, name: str, encoding: str) -> None:
    event = read(store, SPELLED[name], encoding)
    assert (event.stream, event.type, event.time) == ("order-1", "OrderPlaced", NOON)
    assert (event.json(), event.tags) == (ZOE, ("eu",))


@pytest.mark.parametrize("delimiter", ";\t|")
def test_csv_may_have_another_delimiter(store: pyesdb.Store, delimiter: str) -> None:
    rows = [["type", "stream", "data"], ["T", "s", '"{""a"": [1, 2]}"']]
    event = read(store, "\r\n".join(map(delimiter.join, rows)))
    assert event.json() == {"a": [1, 2]}


BAD_CSV = {
    "a column too many": ("stream,type,kwh\ns,T,7\n", "line 2: The column 'kwh'"),
    "a field too many": ("stream,type\ns,T,7\n", "line 2: the row has 3 fields"),
    "a name twice": ("stream,type,data,data\ns,T,1,2\n", "line 1: two columns are called 'data'"),
    "no stream": ("stream,type\n,T\n", "line 2: stream"),
    "data is no JSON": ("stream,type,data\ns,T,hello\n", "line 2: data is text"),
    "a dict of Python": (
        "stream,type,data\ns,T,{'a': None}\n",
        "line 2: data is text .* json.dumps",
    ),
    "bytes of Python": ("stream,type,data\ns,T,b'a'\n", "line 2: data is a Python bytes literal"),
    "an open quote": ('stream,type,data\ns,T,"{\n', "a quoted field has no closing quote"),
    "a row that was cut": ("stream,type,data\ns,T", "its last row is incomplete"),
    "another table": ("name,price\ntea,3\n", "line 1: not a file of events: it begins with 'name"),
    "a code page": (CSV.encode("cp1252"), "line 2: byte 0xeb is not UTF-8"),
}


@pytest.mark.parametrize("name", BAD_CSV)
def test_a_csv_error_is_reported_with_its_line(store: pyesdb.Store, name: str) -> None:
    content, message = BAD_CSV[name]
    with pytest.raises(InvalidExport, match=message):
        read(store, content)
    assert kept(store) == []


PLAIN_LINES = {
    "PyESDB": {"stream": "s", "type": "T"},
    "CloudEvents": {"specversion": "1.0", "id": "1", "source": "/a", "subject": "s", "type": "T"},
    "EventSourcingDB": {"type": "heartbeat", "payload": {}},
}


@pytest.mark.parametrize("line", [1, 2])
@pytest.mark.parametrize("name", PLAIN_LINES)
def test_json_in_a_code_page_asks_for_its_encoding(
    store: pyesdb.Store, name: str, line: int
) -> None:
    objects = [PLAIN_LINES[name]] * (line - 1) + [PLAIN_LINES[name] | {"type": "Zoë"}]
    text = "".join(json.dumps(one, ensure_ascii=False) + "\n" for one in objects)
    with pytest.raises(InvalidExport, match=r"byte 0xeb is not UTF-8: .* name its encoding"):
        read(store, text, "cp1252")


def test_a_code_page_is_read_when_it_is_named(store: pyesdb.Store, tmp_path: Path) -> None:
    (tmp_path / "x.csv").write_bytes(CSV.encode("cp1252"))
    import_events(store, tmp_path / "x.csv", encoding="cp1252")
    assert store.read("order-1").first().json() == ZOE
    for wrong in ("windows", "base64"):
        with pytest.raises(pyesdb.RequestError, match="encoding"):
            import_events(store, tmp_path / "x.csv", encoding=wrong)


def test_text_in_a_table_may_have_line_ends(store: pyesdb.Store) -> None:
    event = read(store, 'stream,type,content_type,data\ns,T,text/plain,"a ""b""\r\nc"\n')
    assert event.data == b'a "b"\r\nc'


def test_a_truncated_last_line_is_distinguished_from_a_bad_one(
    store: pyesdb.Store, tmp_path: Path
) -> None:
    file = lines(tmp_path / "x", *counted(3))
    file.write_bytes(file.read_bytes()[:-12])
    with pytest.raises(TruncatedExport, match="line 3"):
        import_events(store, file)
    content = lines(file, *counted(2), {**ROW, "colour": 1}).read_bytes().rstrip()
    with pytest.raises(InvalidExport, match=r"line 3: .+ `colour`") as caught:
        import_events(store, io.BytesIO(content))
    assert not isinstance(caught.value, TruncatedExport)


class Terminal(io.BytesIO):
    """It gives a line at a time, and after its end it may go on."""

    name = "the terminal"
    ended = False

    def read1(self, size: int | None = -1) -> bytes:
        assert not self.ended, "asked again after Ctrl-D"
        line = self.readline()
        self.ended = not line
        return line


def test_end_of_input_on_a_terminal_ends_the_import(store: pyesdb.Store) -> None:
    typed = Terminal(b'{"stream":"s",\n"type":"T"}\n')
    assert import_events(store, typed).events == 1
