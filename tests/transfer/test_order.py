"""The versions in a file decide whether its order is right."""

import io
from pathlib import Path

import pytest

import pyesdb
from pyesdb.transfer import InvalidExport, import_events, order
from tests.support.transfer.fixtures import lines


def table(*versions: int) -> bytes:
    return ("stream,type,version\n" + "".join(f"s,T,{n}\n" for n in versions)).encode()


@pytest.mark.parametrize("versions", [(1, 3, 2), (2, 3, 1), (10, 30, 20)])
@pytest.mark.parametrize("form", ["CSV", "JSON"])
def test_a_falling_version_is_refused_before_anything_is_stored(
    store: pyesdb.Store, tmp_path: Path, form: str, versions: tuple[int, ...]
) -> None:
    rows = [{"stream": "s", "type": "T", "version": n} for n in versions]
    file = lines(tmp_path / "x", {"stream": "first", "type": "T"}, *rows)
    if form == "CSV":
        file.write_bytes(table(*versions))
    with pytest.raises(InvalidExport, match=r"line 4: .+\(line 3\).+ORDER BY stream, version"):
        import_events(store, file)
    assert store.stats().events == 0


def test_a_pipe_is_checked_against_the_rows_that_it_skips(store: pyesdb.Store) -> None:
    import_events(store, io.BytesIO(table(1, 3)))
    with pytest.raises(InvalidExport, match="version 2 comes after 3"):
        import_events(store, io.BytesIO(table(1, 3, 2)))
    assert store.stats().events == 2


@pytest.mark.parametrize("versions", [(1, 1, 1), (1, 2, 3, 1, 2), (10, 20, 10, 20), (1, 2, 3, 2)])
def test_a_repeated_version_needs_an_option(store: pyesdb.Store, versions: tuple[int, ...]) -> None:
    with pytest.raises(InvalidExport, match=r"is repeated.+ignore_columns=\['version'\]"):
        import_events(store, io.BytesIO(table(*versions)))
    assert store.stats().position == 0
    result = import_events(store, io.BytesIO(table(*versions)), ignore_columns=["version"])
    assert result.events == len(versions)


def test_equal_versions_of_two_streams_or_of_one_event_are_no_repeat(store: pyesdb.Store) -> None:
    first = "s,T,1,0b0e7c1e-6f0a-4c53-9d55-3a4f4a1c0001\n"
    text = f"stream,type,version,id\n{first}t,T,1,\n{first}"
    result = import_events(store, io.BytesIO(text.encode()))
    assert (result.events, result.duplicates) == (2, 1)


def test_global_numbers_do_not_matter_if_the_versions_increase(store: pyesdb.Store) -> None:
    text = b"stream_name,type,data,position,global_position\ns,T,1,0,51\ns,T,2,1,2\nt,T,3,0,1\n"
    assert import_events(store, io.BytesIO(text)).events == 3


def test_an_ignored_tenant_column_does_not_mix_tenants(store: pyesdb.Store) -> None:
    text = b"tenant_id,stream,type\na,s,T\nb,t,T\nb,s,T\n"
    with pytest.raises(InvalidExport, match=r"line 4: .+'b', and of 'a' in line 2"):
        import_events(store, io.BytesIO(text), ignore_columns=["tenant_id"])
    assert store.stats().events == 0


def test_streams_that_have_left_the_memory_are_still_checked(
    store: pyesdb.Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(order, "_STREAMS_IN_MEMORY", 3)
    rows = [{"stream": f"s-{n % 10}", "type": "T", "version": n} for n in range(30)]
    with pytest.raises(InvalidExport, match="15 comes after 20"):
        import_events(store, lines(tmp_path / "x", *rows, rows[0] | {"version": 15}))
    assert import_events(store, lines(tmp_path / "x", *rows)).events == 30


FALLING = {
    "CSV": b"stream,type,version\ns,A,2\ns,B,1\n",
    "JSON": b'{"stream":"s","type":"A","version":2}\n{"stream":"s","type":"B","version":1}\n',
    "joined stores": b"stream,type,version,position\ns,A,2,9\ns,B,1,3\n",
    "Marten": b"seq_id,stream_id,type,data,version\n9,s,A,{},2\n3,s,B,{},1\n",
    "message-db": b"stream_name,type,data,position\ns,A,{},2\ns,B,{},1\n",
    "Axon": b"aggregate_identifier,payload_type,payload,sequence_number\ns,A,{},2\ns,B,{},1\n",
    "eventsourcing": b"originator_id,topic,state,originator_version\ns,A,{},2\ns,B,{},1\n",
    "KurrentDB": b"streamId,eventType,data,eventNumber\ns,A,{},2\ns,B,{},1\n",
}


@pytest.mark.parametrize("form", FALLING)
def test_the_first_advice_keeps_the_order_of_the_file(
    store: pyesdb.Store, tmp_path: Path, form: str
) -> None:
    (file := tmp_path / "x").write_bytes(FALLING[form])
    with pytest.raises(InvalidExport, match=r"ignore_columns=\['version'\].+ORDER BY"):
        import_events(store, file)
    import_events(store, file, ignore_columns=["version"])
    assert [event.type for event in store.read("s")] == ["A", "B"]


@pytest.mark.filterwarnings("error")
def test_a_file_without_versions_may_be_sorted_by_stream(store: pyesdb.Store) -> None:
    text = b"position,stream,type,version\n1,a,T,1\n3,a,T,1\n2,b,T,1\n"
    result = import_events(store, io.BytesIO(text), ignore_columns=["version"])
    assert result.events == 3
    assert "position 2 comes after 3" in result.warnings[0]


def test_an_ignored_schema_version_leaves_the_named_version_checked(store: pyesdb.Store) -> None:
    text = b"stream,type,version,seq\ns,A,1,2\ns,B,1,1\n"
    columns = {"version": "seq"}
    with pytest.raises(InvalidExport, match=r"ignore_columns=\['seq'\].+ORDER BY"):
        import_events(store, io.BytesIO(text), columns=columns, ignore_columns=["version"])
    ignored = ["version", "seq"]
    assert import_events(store, io.BytesIO(text), columns=columns, ignore_columns=ignored).events
