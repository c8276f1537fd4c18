"""Export, import, export again: equal, whatever the events carry."""

import gzip
import io
import json
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

import pyesdb
from pyesdb import NewEvent
from pyesdb.transfer import copy_events, export_events, import_events
from tests.support.transfer.fixtures import fill, kept

Two = tuple[pyesdb.Store, pyesdb.Store]

NASTY = [
    b"", b" ", b"{}", b'{"a": 1}', b'{"a":1,"a":2}', b'{"a":\n1}', b"\n", b"{}\r\n", b"\t1", b"1 ",
    b"123456789012345678901234567890", b"1e400", b"1.0", b"-0", b"-0.0", b"1E5", b"NaN", b"null",
    b"-Infinity", b'"\\ud800"', b'"\\u0041"', '"\u2028é𝄞"'.encode(), b'"\xff"', b"\xed\xa0\x80",
    b"[" * 2000 + b"]" * 2000, b"[" * 2000, b'{"pyesdb_export_end":1}', b"\x00", b"[1,]", b'"\x01"',
    b"\xef\xbb\xbf{}",
]  # fmt: skip
KINDS = ["application/json", "application/octet-stream", "text/plain", "application/json; v=1",
         "application/vnd.x+json"]  # fmt: skip

texts = st.text(st.characters(exclude_categories=["Cs", "Cc", "Zl", "Zp"]), max_size=20)
values = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**70), 2**70) | texts
    | st.floats(allow_nan=False, allow_infinity=False),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(texts, inner, max_size=3),
    max_leaves=8,
)  # fmt: skip
datas = st.sampled_from(NASTY) | st.binary(max_size=40) | values.map(msgspec.json.encode)
events = st.builds(  # what earlier versions recorded, too: called JSON, and none
    NewEvent._as_stored,
    texts.filter(bool),
    datas,
    st.sampled_from(KINDS),
    metadata=st.dictionaries(texts, values, max_size=2),
    tags=st.lists(texts.filter(bool), max_size=3),
    time=st.none() | st.datetimes(datetime(1900, 1, 1), timezones=st.just(UTC)),  # noqa: DTZ001
)
placed = st.tuples(st.sampled_from([None, "s", "é 𝄞/:*", "🦆" * 128]), events)


@pytest.fixture(scope="module")
def kept_two(tmp_path_factory: pytest.TempPathFactory) -> Any:
    with pyesdb.open(tmp_path_factory.mktemp("round") / "data", durability="os") as db:
        yield db.create_store("a"), db.create_store("b")


def lines_of(file: bytes) -> list[dict[str, Any]]:
    """Exported events without what is numbered anew."""
    found = [json.loads(line) for line in file.splitlines()][1:-1]
    return [{k: v for k, v in e.items() if k not in ("version", "position", "created")}
            for e in found]  # fmt: skip


@settings(
    max_examples=60, deadline=None, derandomize=True, database=None,
    suppress_health_check=list(HealthCheck),
)  # fmt: skip
@given(st.lists(placed, min_size=1, max_size=8))
@pytest.mark.slow
def test_every_event_round_trips_byte_by_byte(
    kept_two: Two, given_events: list[tuple[str | None, NewEvent]]
) -> None:
    """Each example goes on behind the last one."""
    a, b = kept_two
    start = a.read_all().head
    for stream, event in given_events:
        a.append(stream, event)
    first, second = io.BytesIO(), io.BytesIO()
    count = export_events(a, first, after=start).events
    assert import_events(b, io.BytesIO(first.getvalue())).events == count
    assert kept(b, after=start) == kept(a, after=start)
    export_events(b, second, after=start)
    assert lines_of(second.getvalue()) == lines_of(first.getvalue())


@pytest.mark.parametrize("kind", KINDS)
def test_malformed_data_of_every_kind_round_trips(two: Two, kind: str) -> None:
    a, b = two
    for data in NASTY:
        a.append("s", NewEvent._as_stored("T", data, kind))
    file = io.BytesIO()
    export_events(a, file)
    file.seek(0)
    import_events(b, file)
    assert [(e.data, e.content_type) for e in b.read_all()] == [(data, kind) for data in NASTY]


def test_imported_events_can_get_new_versions_and_created_times(two: Two, tmp_path: Path) -> None:
    a, b = two
    fill(a)
    b.append("s-0", NewEvent("Earlier"))
    export_events(a, tmp_path / "a.jsonl")
    import_events(b, tmp_path / "a.jsonl", keep_versions=False, keep_created=False)
    assert kept(b, after=1) == kept(a)
    assert [e.version for e in b.read("s-0")] == [0, 1, 2, 3]
    assert [e.position for e in b.read_all()] == list(range(1, 12))
    assert all(e.created > a.info().created for e in b.read_all())


def test_json_is_embedded_in_the_file_as_json(two: Two, tmp_path: Path) -> None:
    a, _ = two
    a.append("s", NewEvent("T", b'{"z" : 1,  "a":1.50}', content_type="application/json"))
    a.append("s", NewEvent("T", b"\x00"))
    export_events(a, tmp_path / "a.jsonl")
    header, one, other, trailer = (tmp_path / "a.jsonl").read_bytes().splitlines()
    assert b'"data":{"z" : 1,  "a":1.50}' in one
    assert json.loads(other)["data_base64"] == "AA=="
    assert json.loads(header)["store"] == "a"
    assert json.loads(trailer)["pyesdb_export_end"] == 2


def test_compressed_files_are_reproducible_and_read_under_any_name(
    two: Two, tmp_path: Path
) -> None:
    a, b = two
    fill(a)
    for name in ("x.jsonl.gz", "y.jsonl.gz"):
        export_events(a, tmp_path / name)
    packed = (tmp_path / "x.jsonl.gz").read_bytes()
    assert packed == (tmp_path / "y.jsonl.gz").read_bytes()
    export_events(a, tmp_path / "x.jsonl")
    assert gzip.decompress(packed) == (tmp_path / "x.jsonl").read_bytes()
    (tmp_path / "named-wrongly").write_bytes(packed)
    assert import_events(b, tmp_path / "named-wrongly").events == 10
    assert kept(b) == kept(a)


def test_cloudevents_keep_all_fields_that_the_format_supports(two: Two, tmp_path: Path) -> None:
    a, b = two
    fill(a)
    result = export_events(a, tmp_path / "a.ce.jsonl", format="cloudevents")
    documents = [json.loads(line) for line in (tmp_path / "a.ce.jsonl").read_bytes().splitlines()]
    assert len(documents) == result.events == 10
    assert {d["specversion"] for d in documents} == {"1.0"}
    assert import_events(b, tmp_path / "a.ce.jsonl").events == 10
    assert kept(b) == kept(a)
    assert import_events(b, tmp_path / "a.ce.jsonl").skipped == 10


def test_cloudevents_from_other_producers_are_imported(two: Two, tmp_path: Path) -> None:
    foreign = {"specversion": "1.0", "id": "17", "source": "/shop", "type": "order.paid",
               "subject": "order-17", "data": {"total": 30}}  # fmt: skip
    path = tmp_path / "foreign.jsonl"
    loose = {k: v for k, v in foreign.items() if k != "subject"} | {"id": "18"}
    path.write_text(f"{json.dumps(foreign)}\n\n{json.dumps(loose)}\n", "utf-8")
    _, b = two
    assert import_events(b, path).events == 2
    assert [(e.stream, e.json()) for e in b.read_all()] == [
        ("order-17", {"total": 30}), ("$events", {"total": 30}),
    ]  # fmt: skip
    back = io.BytesIO()
    export_events(b, back, format="cloudevents")
    assert [json.loads(line)["id"] for line in back.getvalue().splitlines()] == ["17", "18"]


def test_a_truncated_stream_keeps_its_versions_if_asked(tmp_path: Any) -> None:
    with pyesdb.open(":memory:") as db:
        source, file = db.store(), tmp_path / "export.jsonl"
        for stream, kind in ("s", "A"), ("s", "A"), (None, "A"), ("s", "B"), ("s", "A"):
            source.append(stream, pyesdb.NewEvent(kind))
        source.truncate_stream("s", before_version=1)
        export_events(source, file)
        target = db.create_store("target")
        import_events(target, file, keep_versions=True)
        source.append("s", pyesdb.NewEvent("A"))
        copy_events(source, target, keep_versions=True)
        assert [event.version for event in target.read("s")] == [1, 2, 3, 4]

        gaps, only = (
            db.create_store("gaps"),
            pyesdb.select.event_type("A") & pyesdb.select.stream("s"),
        )
        with pytest.raises(pyesdb.WrongExpectedVersion):
            copy_events(source, gaps, select=only, keep_versions=True)
        assert not gaps.exists("s")
        file.write_text('{"stream": "t", "type": "A"}\n')
        with pytest.raises(pyesdb.RequestError, match="only for an export"):
            import_events(gaps, file, keep_versions=True)
