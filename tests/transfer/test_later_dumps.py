"""Several dumps of one table go into one store."""

import io
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.transfer import ImportResult, SourceConflict, import_events
from pyesdb.transfer.csv_and_json import HeaderlessFile
from pyesdb.transfer.importing import open_events
from pyesdb.transfer.layout import Layout
from pyesdb.transfer.reading import open_input

Rows = list[dict[str, Any]]
Load = Callable[..., ImportResult]
TIME = "2021-03-04T12:00:00Z"


@pytest.fixture(params=["id", "time", "neither"])
def kind(request: pytest.FixtureRequest) -> str:
    """What identifies a row, besides its position."""
    return request.param


@pytest.fixture
def load(store: pyesdb.Store, tmp_path: Path) -> Load:
    def load(table: Rows, **options: Any) -> ImportResult:
        (file := tmp_path / "dump").write_text("\n".join(map(json.dumps, table)), "utf-8")
        return import_events(store, file, keep_created=False, **options)

    return load


def rows(kind: str, first: int, last: int, **changes: object) -> Rows:
    table: Rows = []
    for n in range(first, last + 1):
        identity = {"id": {"id": str(UUID(int=n))}, "time": {"time": TIME}, "neither": {}}[kind]
        row = {"position": n, "stream": f"s-{n % 3}", "type": "T", "data": n}
        table.append(row | identity | changes)
    return table


def unsorted(kind: str, first: int, last: int) -> Rows:
    """The last two rows are swapped, as if a transaction had committed late."""
    return rows(kind, first, last - 2) + rows(kind, last - 1, last)[::-1]


def numbers(store: pyesdb.Store) -> list[int]:
    return [event.json() for event in store.read_all(hidden=True) if event.type == "T"]


def interrupt(*_: int) -> None:
    raise KeyboardInterrupt


@pytest.mark.parametrize("first", [1, 15, 20, 21])
def test_each_row_of_overlapping_dumps_is_stored_once(
    store: pyesdb.Store, load: Load, kind: str, first: int
) -> None:
    load(rows(kind, 1, 20))
    store.append("s-0", NewEvent("Own"))
    result = load(rows(kind, first, 30))
    assert (result.events, result.skipped, result.warnings) == (10, 21 - first, ())
    later = [load(rows(kind, *bounds)) for bounds in ((first, 30), (1, 40), (5, 25), (first, 45))]
    assert [result.events for result in later] == [0, 10, 0, 5]
    assert numbers(store) == list(range(1, 46))


@pytest.mark.parametrize("source_id", [None, "orders"])
def test_sorted_and_unsorted_dumps_continue_each_other(
    store: pyesdb.Store, load: Load, kind: str, source_id: str | None
) -> None:
    complete = unsorted(kind, 1, 8) + rows(kind, 9, 12) + unsorted(kind, 13, 16)
    dumps = [rows(kind, 1, 4), complete[:8], rows(kind, 8, 12), complete, complete[9:]]
    assert [load(dump, source_id=source_id).events for dump in dumps] == [4, 4, 4, 4, 0]
    assert numbers(store) == [row["data"] for row in complete]


@pytest.mark.parametrize("first", [1, 4, 5])
def test_any_dump_continues_an_interrupted_sorted_one(
    store: pyesdb.Store, load: Load, kind: str, first: int
) -> None:
    with pytest.raises(KeyboardInterrupt):
        load(rows(kind, 1, 10), batch=4, on_progress=interrupt)
    assert load(rows(kind, first, 12)).events == 8
    assert numbers(store) == list(range(1, 13))


def test_an_interrupted_unsorted_dump_must_be_finished(
    store: pyesdb.Store, load: Load, kind: str
) -> None:
    load(rows(kind, 1, 3))
    with pytest.raises(KeyboardInterrupt):
        load(unsorted(kind, 2, 10), batch=4, on_progress=interrupt)
    with pytest.raises(SourceConflict, match="Finish it first"):
        load(rows(kind, 3, 12))
    assert load(unsorted(kind, 2, 10)).events == 3
    assert load(rows(kind, 3, 12)).events == 2
    assert sorted(numbers(store)) == list(range(1, 13))


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_a_dump_in_the_order_of_its_streams_can_be_repeated(
    store: pyesdb.Store, load: Load, kind: str, is_interrupted: bool
) -> None:
    """Its new rows come before old rows of other streams."""
    load(rows(kind, 1, 5))
    dump = sorted(rows(kind, 1, 7), key=lambda row: row["stream"])
    if is_interrupted:
        with pytest.raises(KeyboardInterrupt):
            load(dump, batch=1, on_progress=interrupt)
    load(dump)
    assert load(dump).events == 0
    assert numbers(store) == list(range(1, 8))


@pytest.mark.parametrize("dump", [rows, unsorted])
def test_an_earlier_dump_that_has_grown_cannot_overtake_an_interrupted_one(
    store: pyesdb.Store, load: Load, kind: str, dump: Callable[[str, int, int], Rows]
) -> None:
    load(dump(kind, 1, 4))
    with pytest.raises(KeyboardInterrupt):
        load(unsorted(kind, 4, 10), batch=2, on_progress=interrupt)
    with pytest.raises(SourceConflict, match="Finish it first"):
        load(dump(kind, 1, 4) + rows(kind, 5, 12))
    load(unsorted(kind, 4, 10))
    load(dump(kind, 1, 4) + unsorted(kind, 5, 10) + rows(kind, 11, 12))
    assert sorted(numbers(store)) == list(range(1, 13))


def pick(kind: str, *positions: int) -> Rows:
    return [row for position in positions for row in rows(kind, position, position)]


def test_a_dump_with_the_same_first_row_cannot_continue_an_interrupted_one(
    store: pyesdb.Store, load: Load, kind: str
) -> None:
    load(rows(kind, 1, 3))
    with pytest.raises(KeyboardInterrupt):
        load(pick(kind, 1, 4, 2, 3, 5), batch=1, on_progress=interrupt)
    with pytest.raises(SourceConflict, match="Finish it first"):
        load(rows(kind, 1, 6))
    load(pick(kind, 1, 4, 2, 3, 5, 6))
    assert numbers(store) == list(range(1, 7))


def test_only_a_file_that_has_grown_may_add_a_lower_position(
    store: pyesdb.Store, load: Load, kind: str
) -> None:
    load(pick(kind, 3, 1))
    load(pick(kind, 3, 1, 2))
    load(pick(kind, 4))
    with pytest.raises(SourceConflict, match="another order"):
        load(pick(kind, 3, 1, 4, 2, 5))
    load(pick(kind, 4, 5))
    assert numbers(store) == [3, 1, 2, 4, 5]


def test_equal_rows_are_all_stored(store: pyesdb.Store, load: Load, kind: str) -> None:
    for bounds in (1, 4), (5, 6), (6, 9), (1, 10):
        load(rows(kind, *bounds, stream="s", data=0))
        assert len(numbers(store)) == bounds[1]


def test_a_column_that_only_has_the_name_position_skips_nothing(load: Load) -> None:
    table = rows("time", 1, 2) + rows("time", 1, 1, data=5) + rows("time", 2, 2, data=6)
    assert [load(table[:count]).events for count in (3, 4, 4)] == [3, 1, 0]


def test_another_table_needs_its_own_source(store: pyesdb.Store, load: Load, kind: str) -> None:
    other = {"type": "U", "stream": "other"}
    load(rows(kind, 1, 5))
    with pytest.raises(SourceConflict, match=r"Nothing was stored.+errors\.md"):
        load(rows(kind, 1, 8, **other))
    assert store.stats().events == 5
    assert load(rows(kind, 1, 8, **other), source_id="other").events == 8
    assert load(rows(kind, 8, 9, **other), source_id="other").events == 1
    assert load(rows(kind, 3, 6)).events == 1


def test_a_gap_is_refused(store: pyesdb.Store, load: Load, kind: str) -> None:
    load(rows(kind, 3, 5))
    with pytest.raises(SourceConflict, match=r"rows may be missing.+position >= 5"):
        load(rows(kind, 7, 9))
    assert load(rows(kind, 5, 5) + rows(kind, 7, 9)).events == 3
    assert numbers(store) == [3, 4, 5, 7, 8, 9]


@pytest.mark.parametrize("changed", [4, 6])
def test_a_dump_that_contradicts_the_store_changes_nothing(
    store: pyesdb.Store, load: Load, kind: str, changed: int
) -> None:
    load(rows(kind, 1, 6))
    table = rows(kind, 4, 9)
    table[changed - 4]["data"] = 0
    with pytest.raises(SourceConflict, match=r"A row was changed.+Nothing was stored"):
        load(table, batch=1)
    assert numbers(store) == list(range(1, 7))


def test_a_row_that_was_committed_late_is_refused(load: Load, kind: str) -> None:
    table = rows(kind, 1, 6, stream="s", data=0)
    load(table[:2] + table[3:5])
    with pytest.raises(SourceConflict, match="committed late"):
        load(table[2:])


def test_a_dump_may_differ_in_an_ignored_column(load: Load) -> None:
    table = rows("time", 1, 5, published=True)
    load([table[0], table[1] | {"published": False}], ignore_columns=["published"])
    assert load(table, ignore_columns=["published"]).events == 3


def test_a_dump_does_not_look_new_without_its_positions(load: Load) -> None:
    load(rows("neither", 1, 3))
    with pytest.raises(SourceConflict, match="with a column for the position"):
        load(rows("neither", 1, 3), ignore_columns=["position"])


@pytest.mark.parametrize("dump", [rows, unsorted])
def test_erased_rows_do_not_return(
    store: pyesdb.Store, load: Load, kind: str, dump: Callable[..., Rows]
) -> None:
    load(dump(kind, 1, 6))
    store.delete_stream("s-0")
    store.scavenge()
    load(rows(kind, 3, 8))
    assert sorted(numbers(store)) == [1, 2, 4, 5, 7, 8]


def test_the_rows_of_two_stores_get_different_ids(
    shared: pyesdb.Database, store: pyesdb.Store, load: Load, tmp_path: Path
) -> None:
    load(rows("neither", 1, 1))
    (file := tmp_path / "other").write_text(json.dumps(rows("neither", 1, 1, data=2)[0]))
    import_events(other := shared.create_store("other"), file)
    assert [event.id for event in store.read_all()] != [event.id for event in other.read_all()]


def load_as_release_060(store: pyesdb.Store, table: Rows, *, is_finished: bool) -> None:
    """Count the file's rows, and record the table's cursor and the head only at the end."""
    dump = io.BytesIO("\n".join(map(json.dumps, table)).encode())
    last = store.tracked("import-table:last") or 0
    with open_input(dump, None) as opened:
        file = open_events(opened.open(), Layout())
        assert isinstance(file, HeaderlessFile)
        for item, row in file.rows(file.names[0]):
            if row and (row.numbers.position or 0) > last:
                store.append(row.stream, row.event, tracking=(file.names[0], item.position))
    if is_finished:
        last, head = (
            table[-1]["position"],
            store.read_all(backwards=True, limit=1, hidden=True).head,
        )
        store.append(None, [], tracking=(f"import-table:last:{last}", head << 24))
        store.append(None, [], tracking=("import-table:last", last))


@pytest.mark.parametrize("first", [1, 2, 4])
def test_a_dump_that_060_has_left_interrupted_must_be_finished(
    store: pyesdb.Store, load: Load, kind: str, first: int
) -> None:
    load_as_release_060(store, rows(kind, 1, 3), is_finished=True)
    store.append("s-1", NewEvent("Own"))
    load_as_release_060(store, rows(kind, 3, 5), is_finished=False)
    with pytest.raises(SourceConflict, match="Finish it first"):
        load(rows(kind, first, 10))
    assert load(rows(kind, 3, 9)).events == 4
    assert load(rows(kind, first, 10)).events == 1
    assert numbers(store) == list(range(1, 11))


def test_a_first_dump_that_060_has_left_interrupted_must_be_finished(
    store: pyesdb.Store, load: Load, kind: str
) -> None:
    load_as_release_060(store, rows(kind, 2, 4), is_finished=False)
    with pytest.raises(SourceConflict, match="Finish it first"):
        load(rows(kind, 1, 9))
    assert load(rows(kind, 2, 9)).events == 5


def test_a_dump_that_060_has_finished_is_continued_despite_equal_events(
    store: pyesdb.Store, load: Load, kind: str
) -> None:
    table = rows(kind, 1, 6, stream="s", data=0)
    load_as_release_060(store, table[:3], is_finished=True)
    store.append("s", NewEvent("T", b"0"))
    assert load(table[2:]).events == 3


@pytest.mark.parametrize("dump", [rows, unsorted])
@pytest.mark.parametrize("first", [2, 5])
def test_a_repeated_id_in_the_last_row_is_not_stored_by_the_next_dump(
    store: pyesdb.Store, load: Load, dump: Callable[..., Rows], first: int
) -> None:
    table = dump("id", 1, 4) + rows("id", 1, 1, position=5) + rows("id", 6, 6)
    load(table[:5])
    assert load(table[first - 1 :]).events == 1
    assert load(table).events == 0
    assert sorted(numbers(store)) == [1, 2, 3, 4, 6]
