"""Several dumps of one table go into one store."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.transfer import ImportResult, InvalidExport, SourceConflict, import_events, overlap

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
        return import_events(store, file, **options)

    return load


def rows(kind: str, first: int, last: int, **changes: object) -> Rows:
    table: Rows = []
    for n in range(first, last + 1):
        identity = {"id": {"id": str(UUID(int=n))}, "time": {"time": TIME}, "neither": {}}[kind]
        row = {"position": n, "stream": f"s-{n % 3}", "type": "T", "data": n}
        table.append(row | identity | changes)
    return table


def numbers(store: pyesdb.Store) -> list[int]:
    return [event.json() for event in store.read_all() if event.type == "T"]


def interrupt(*_: int) -> None:
    raise KeyboardInterrupt


@pytest.mark.parametrize("first", [1, 2, 15, 20, 21])
def test_each_row_of_overlapping_dumps_is_stored_once(
    store: pyesdb.Store, load: Load, kind: str, first: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(overlap, "_CHUNK_ROWS", 12)
    load(rows(kind, 1, 20))
    store.append("s-0", NewEvent("Own"))
    result = load(rows(kind, first, 30))
    assert (result.events, result.skipped, result.warnings) == (10, 21 - first, ())
    later = [load(rows(kind, *bounds)) for bounds in ((first, 30), (1, 40), (5, 25), (first, 45))]
    assert [(result.events, result.warnings) for result in later] == [
        (n, ()) for n in (0, 10, 0, 5)
    ]
    assert numbers(store) == list(range(1, 46))


@pytest.mark.parametrize("first", [1, 18])
def test_an_interrupted_later_dump_resumes(
    store: pyesdb.Store, load: Load, kind: str, first: int
) -> None:
    load(rows(kind, 1, 10))
    load(rows(kind, 10, 20))
    with pytest.raises(KeyboardInterrupt):
        load(rows(kind, first, 30), batch=4, on_progress=interrupt)
    assert load(rows(kind, first, 30)).events == 6
    assert numbers(store) == list(range(1, 31))


@pytest.mark.parametrize("kind", ["id", "time"])
def test_another_dump_follows_an_interrupted_one(
    store: pyesdb.Store, load: Load, kind: str
) -> None:
    with pytest.raises(KeyboardInterrupt):
        load(rows(kind, 1, 10), batch=4, on_progress=interrupt)
    load(rows(kind, 4, 12))
    assert numbers(store) == list(range(1, 13))


def test_equal_rows_are_all_stored(store: pyesdb.Store, load: Load, kind: str) -> None:
    twins = {"stream": "s", "data": 0}
    with pytest.raises(KeyboardInterrupt):
        load(rows(kind, 1, 4, **twins), batch=2, on_progress=interrupt)
    for bounds in (1, 4), (5, 6), (6, 9), (1, 10):
        load(rows(kind, *bounds, **twins))
        assert len(numbers(store)) == bounds[1]


def test_a_column_that_only_has_the_name_position_skips_nothing(load: Load) -> None:
    table = rows("time", 1, 1)
    assert [load(table * count).events for count in (1, 2, 4)] == [1, 1, 2]


def test_another_file_with_the_same_positions_is_a_new_source(load: Load) -> None:
    def door(*types: str) -> Rows:
        return [{"position": n, "stream": "door", "type": t} for n, t in enumerate(types, 1)]

    load(door("Opened", "Closed", "Locked"))
    result = load(door("Closed", "Opened", "Locked"))
    assert result.events == 3
    assert "no id and no time" in result.warnings[0]


@pytest.mark.parametrize("kind", ["id", "time"])
def test_two_tables_continue_side_by_side(store: pyesdb.Store, load: Load, kind: str) -> None:
    other = {"type": "U", "stream": "other"}
    load(rows(kind, 1, 8, **other))
    results = [load(rows(kind, 1, 3)), load(rows(kind, 3, 6)), load(rows(kind, 8, 9, **other))]
    assert [(result.events, result.warnings) for result in results] == [(3, ()), (3, ()), (1, ())]
    assert numbers(store) == list(range(1, 7))


def test_a_gap_warns(load: Load, kind: str) -> None:
    assert load(rows(kind, 3, 5)).warnings == ()
    result = load(rows(kind, 7, 9))
    assert result.events == 3
    assert "rows may be missing" in result.warnings[0]


@pytest.mark.parametrize("kind", ["id", "time"])
@pytest.mark.parametrize("changed", [4, 5, 6])
def test_a_dump_that_contradicts_the_store_changes_nothing(
    store: pyesdb.Store, load: Load, kind: str, changed: int
) -> None:
    load(rows(kind, 1, 6))
    table = rows(kind, 4, 9)
    table[changed - 4]["data"] = 0
    with pytest.raises(SourceConflict, match=r"A row was changed.+Nothing from this file"):
        load(table)
    assert numbers(store) == list(range(1, 7))


def test_a_late_row_is_stored_only_if_its_stream_keeps_its_order(load: Load) -> None:
    table = rows("id", 1, 9)
    load([table[n - 1] for n in (1, 3, 4, 5, 7)])
    assert load(table[3:]).events == 3
    with pytest.raises(SourceConflict, match="is not in the store"):
        load(table[1:])


def test_a_complete_dump_may_differ_in_an_ignored_column(load: Load) -> None:
    table = rows("time", 1, 5, published=True)
    load([table[0], table[1] | {"published": False}], ignore_columns=["published"])
    assert load(table, ignore_columns=["published"]).events == 3


def test_erased_rows_return_only_under_an_own_source_name(
    store: pyesdb.Store, load: Load, kind: str
) -> None:
    load(rows(kind, 1, 6))
    store.delete_stream("s-0")
    store.scavenge()
    result = load(rows(kind, 6, 8))
    assert numbers(store) == [1, 2, 4, 5, 7, 8]
    assert "left out 1 row" in result.warnings[0]
    assert load(rows(kind, 6, 6), source_id="undo").events == 1


def test_a_deleted_stream_can_be_imported_again_with_corrections(
    store: pyesdb.Store, load: Load, kind: str
) -> None:
    load(rows(kind, 1, 6))
    store.delete_stream("s-0")
    (warning,) = load(rows(kind, 3, 3, data=30) + rows(kind, 6, 6)).warnings
    assert "erase them again" in warning
    assert [event.json() for event in store.read("s-0")] == [30, 6]


@pytest.mark.parametrize(("first", "last"), [(6, 6), (5, 8)])
def test_a_later_dump_may_begin_with_only_erased_rows(
    store: pyesdb.Store, load: Load, kind: str, first: int, last: int
) -> None:
    load(rows(kind, 1, 6))
    for stream in "s-0", "s-2":
        store.delete_stream(stream)
    assert load(rows(kind, first, last)).events == last - 6


def test_the_rows_before_damage_are_stored(store: pyesdb.Store, load: Load) -> None:
    load(rows("time", 1, 3))
    with pytest.raises(InvalidExport, match="2 events before it were stored"):
        load(rows("time", 3, 5) + rows("time", 6, 6, type=""))
    load(rows("time", 3, 7))
    assert numbers(store) == list(range(1, 8))


@pytest.mark.parametrize(
    ("options", "difference"),
    [
        ({"keep_created": True}, "other times"),
        ({"time_zone": "Asia/Tokyo"}, "other times"),
        ({"columns": {"stream": "b"}, "ignore_columns": ["a"]}, "other streams or values"),
    ],
)
def test_a_repeat_with_other_options_says_that_it_changes_nothing(
    load: Load, options: dict[str, Any], difference: str
) -> None:
    table = [{"a": "x", "b": "y", "type": "T", "time": "2021-03-04 12:00:00"}]
    first = {"columns": {"stream": "a"}, "ignore_columns": ["b"], "time_zone": "UTC"}
    assert [load(table, **first).warnings for _ in range(2)] == [(), ()]
    (warning,) = load(table, **first | options).warnings
    assert difference in warning
    assert "To begin again" in warning


def test_files_of_one_day_may_each_count_their_rows(load: Load) -> None:
    load(rows("time", 1, 3))
    assert load(rows("time", 1, 3, data=0)).events == 3


def test_a_complete_dump_whose_values_are_read_differently_is_refused(load: Load) -> None:
    table = rows("time", 1, 1) + rows("time", 2, 3, time="2021-03-05T12:00:00Z")
    load(table)
    with pytest.raises(SourceConflict, match="the options differ"):
        load([row | {"data": str(row["data"])} for row in table])


@pytest.mark.parametrize(("morning", "afternoon"), [("ab", "bc"), ("abc", "bac")])
def test_files_of_one_day_that_count_their_rows_may_have_equal_rows(
    store: pyesdb.Store, load: Load, morning: str, afternoon: str
) -> None:
    for doors in morning, afternoon:
        table = [rows("time", n, n, stream=door, data=0)[0] for n, door in enumerate(doors, 1)]
        result = load(table)
        assert len(result.warnings) == (doors == afternoon)
    assert [event.stream for event in store.read_all()] == list(morning + afternoon)


@pytest.mark.parametrize("is_first_dump", [False, True])
def test_rows_without_identity_warn_if_an_interrupted_import_may_have_them(
    load: Load, is_first_dump: bool
) -> None:
    if not is_first_dump:
        load(rows("neither", 1, 4))
    with pytest.raises(KeyboardInterrupt):
        load(rows("neither", 5, 12), batch=4, on_progress=interrupt)
    (warning,) = load(rows("neither", 6 if is_first_dump else 3, 12)).warnings
    assert "If they are repeats" in warning


def test_a_dump_of_only_erased_rows_warns(store: pyesdb.Store, load: Load, kind: str) -> None:
    load(rows(kind, 1, 6))
    store.delete_stream("s-0")
    store.scavenge()
    (warning,) = load(rows(kind, 3, 3)).warnings
    assert "first in 's-0'" in warning
    assert load(rows(kind, 7, 9, stream="s-0", type="Later")).warnings == ()
    assert load(rows(kind, 1, 2, stream="s-0", type="Other")).warnings == ()


@pytest.mark.parametrize("kind", ["id", "time"])
def test_an_erased_row_at_the_end_of_an_interrupted_import_warns(
    store: pyesdb.Store, load: Load, kind: str
) -> None:
    with pytest.raises(KeyboardInterrupt):
        load(rows(kind, 1, 9), batch=6, on_progress=interrupt)
    store.delete_stream("s-0")
    (warning,) = load(rows(kind, 4, 9)).warnings
    assert "erase them again" in warning


def test_the_search_continues_past_many_truncated_rows(
    store: pyesdb.Store, load: Load, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(overlap, "_CHUNK_ROWS", 12)
    load(rows(kind, 1, 30, stream="s"))
    store.truncate_stream("s", before_version=16)
    (warning,) = load(rows(kind, 5, 32, stream="s")).warnings
    assert "erase them again" in warning
    assert [n for n in numbers(store) if n > 16] == list(range(17, 33))


@pytest.mark.parametrize("kind", ["id", "time"])
def test_a_dump_with_other_options_than_an_interrupted_import_warns(load: Load, kind: str) -> None:
    table = rows(kind, 1, 9, actor="ann")
    with pytest.raises(KeyboardInterrupt):
        load(table, ignore_columns=["actor"], batch=6, on_progress=interrupt)
    (warning,) = load(table[3:], metadata_columns=["actor"]).warnings
    assert "stored twice" in warning
