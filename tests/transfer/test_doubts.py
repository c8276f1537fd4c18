"""Input with two readings is refused before the first write, and an option chooses one."""

import io
import json
from typing import Any
from uuid import UUID

import pytest

import pyesdb
from pyesdb.transfer import InvalidExport, SourceConflict, import_events, repeated_ids

Options = dict[str, Any]
X = {"data_columns": ["x"]}


def load(store: pyesdb.Store, text: str, **options: Any) -> list[bytes]:
    import_events(store, io.BytesIO(text.encode()), batch=1, **options)
    return [event.data for event in store.read_all()]


ESCAPED = [({"escaped": True}, rb'{"x":"a\\b"}'), ({"escaped": False}, rb'{"x":"a\\\\b"}')]
NULL = [({"null": "NULL"}, b"{}"), ({"null": ""}, b'{"x":"NULL"}')]
DOUBTS: dict[str, tuple[str, Options, list[tuple[Options, bytes]]]] = {
    "tabs": ("stream\ttype\tx\ns\tT\t1\ns\tT\ta\\\\b\n", X, ESCAPED),
    "commas": ("stream,type,x\ns,T,1\ns,T,a\\\\b\n", X, ESCAPED),
    "MySQL's quotes": ('"stream";"type";"x"\n"s";"T";1\n"s";"T";"a\\\\b"\n', X, ESCAPED),
    "a quote between tabs": (
        'stream\ttype\tx\ns\tT\t1\ns\tT\t"a"\n',
        X,
        [({"escaped": True}, rb'{"x":"\"a\""}'), ({"escaped": False}, b'{"x":"a"}')],
    ),
    "nothing between tabs": (
        "stream\ttype\tx\ns\tT\t1\ns\tT\t\n",
        X,
        [({"escaped": True}, b'{"x":""}'), ({"escaped": False}, b"{}")],
    ),
    "NULL": ("stream,type,x\ns,T,1\ns,T,NULL\n", X, NULL),
    "NULL in escaped text": (
        "stream\ttype\tx\ns\tT\t1\ns\tT\tNULL\n",
        X | {"escaped": True},
        [NULL[0], ({"null": "\\N"}, b'{"x":"NULL"}')],
    ),
    "a bytea in CSV": (
        "stream,type,content_type,data\ns,T,,1\ns,T,application/x-protobuf,\\x0a03\n",
        {},
        [({"data_as": "bytea"}, b"\n\x03"), ({"data_as": "text"}, b"\\x0a03")],
    ),
    "a bytea in JSON": (
        '{"stream":"s","type":"T"}\n{"stream":"s","type":"T","data":"\\\\xff"}\n',
        {},
        [({"data_as": "bytea"}, b"\xff"), ({"data_as": "text"}, rb'"\\xff"')],
    ),
}


@pytest.mark.parametrize("choice", [0, 1])
@pytest.mark.parametrize("name", DOUBTS)
def test_an_option_decides_a_doubt_for_good(store: pyesdb.Store, name: str, choice: int) -> None:
    text, options, readings = DOUBTS[name]
    chosen, expected = readings[choice]
    (argument,) = chosen
    with pytest.raises(InvalidExport, match=f"add {argument}=") as raised:
        load(store, text, **options)
    assert (raised.value.line, store.stats().events) == (text.count("\n"), 0)
    for _ in range(2):
        assert load(store, text, **options, **chosen)[1:] == [expected]
    if (name, choice) == ("nothing between tabs", 1):
        return  # 0.6.0 has left empty texts out, and its imports must still match
    with pytest.raises(SourceConflict, match="options differ"):
        load(store, text, **options, **readings[1 - choice][0])


@pytest.mark.parametrize(
    ("text", "options", "values"),
    [
        ('stream,type,x\ns,T,"NULL"\ns,T,""\ns,T, \ns,T,\n', {}, ["NULL", "", " ", None]),
        ('stream, x, type\n"s""", "", T\n"s""", , T\n', {}, ["", None]),
        ('"stream","type","x"\n"s","T",""\n', {}, [None]),
        ('"stream","type","x"\n"s","T",""\n"s","T",\n', {}, ["", None]),
        ("stream,type,x\ns,T,\ns,T,NULL\n", {"null": "NULL"}, ["", None]),
        ("stream,type,x,id\ns,T,NULL,NULL\n", {}, [None]),
        ("stream,type,x,metadata,version,time\ns,T,1,NULL,NULL,NULL\n", {}, ["1"]),
        ("stream,type,x,y\ns,T,1,NULL\ns,T,2,a\\\\b\n", {"ignore_columns": ["y"]}, ["1", "2"]),
        ("stream,type,x\ns,T,C:\\new\ns,T,C:\\Users\n", {}, ["C:\\new", "C:\\Users"]),
        ("stream\ttype\tx\ns\tT\tNULL\ns\tT\t\\N\n", {"escaped": True}, ["NULL", None]),
        ("stream\ttype\tx\ns\tT\ta\r\n", {"escaped": True}, ["a\r"]),
        ("stream\ttype\tx\r\ns\tT\ta\r\n", {"escaped": True}, ["a"]),
        ('stream,type,x\ns,T,"a\\,b"\n', {"escaped": True}, ['"a,b"']),
        ('stream,type,x\n"s","T","a,\\"\\\nb"\n"s","T",\\N\n', {"escaped": True}, ['a,"\nb', None]),
    ],
)
def test_a_file_with_one_reading_keeps_its_texts(
    store: pyesdb.Store, text: str, options: Options, values: list[str | None]
) -> None:
    assert [json.loads(data).get("x") for data in load(store, text, **X, **options)] == values


def test_an_empty_text_is_data_only_if_its_content_type_says_so(store: pyesdb.Store) -> None:
    text = 'stream,type,content_type,data,id\ns,T,text/plain,"",""\ns,T,"",""," "\n'
    assert load(store, text) == [b"", b"{}"]


def log(*events: tuple[str, int, int]) -> str:
    return "\n".join(
        json.dumps({"stream": stream, "type": "T", "id": str(UUID(int=id_)), "data": data})
        for stream, id_, data in events
    )


@pytest.mark.parametrize("in_memory", [2, 100])
def test_a_stream_gets_an_id_once(
    store: pyesdb.Store, in_memory: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(repeated_ids, "_KEYS_IN_MEMORY", in_memory)
    events = [("s", 1, 1), ("s", 2, 2), ("t", 1, 3), ("s", 1, 1)]
    with pytest.raises(InvalidExport, match=r"line 5: .+other content"):
        load(store, log(*events, ("s", 2, 9)))
    result = import_events(store, io.BytesIO(log(*events).encode()))
    assert (result.events, result.duplicates) == (3, 1)
    assert load(store, log(*events, ("s", 3, 4), ("s", 2, 2))) == [b"1", b"2", b"3", b"4"]


def test_a_redelivered_row_is_not_out_of_order(store: pyesdb.Store) -> None:
    rows = (f"{n},{n},s,T,{n},{UUID(int=n)},2021-03-0{n}T12:00Z\n" for n in (1, 2, 1, 3))
    text = "global_position,position,stream_name,type,data,id,time\n" + "".join(rows)
    assert load(store, text, keep_created=True) == [b"1", b"2", b"3"]
