"""One table becomes a store for each tenant."""

import csv
import io
import json
from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import accumulate
from typing import Any
from uuid import UUID

import pytest

import pyesdb
from pyesdb.transfer import (
    ImportResult,
    InvalidExport,
    SourceConflict,
    import_events,
    import_tenants,
    tenant_rows,
)

COLUMNS = {
    "stream": "aggregate_id",
    "type": "event_type",
    "data": "payload",
    "created": "created_at",
}
OPTIONS: dict[str, Any] = {
    "store_by": "tenant_id",
    "prefix": "tenant-",
    "columns": COLUMNS | {"position": "id"},
    "ignore_columns": ["published"],
    "time_zone": "UTC",
}
WITHOUT_POSITIONS = {"columns": COLUMNS, "ignore_columns": ["published", "id"]}
SIX = {"tenant-a": [2, 4, 6], "tenant-b": [1, 3, 5]}
Rows = list[dict[str, Any]]


@pytest.fixture
def database() -> Iterator[pyesdb.Database]:
    with pyesdb.open(":memory:") as db:
        yield db


def rows(*ids: int, **changes: object) -> Rows:
    return [
        {"id": n, "tenant_id": "ab"[n % 2], "aggregate_id": 7, "version": n, "event_type": "T",
         "payload": {"n": n}, "created_at": f"2021-03-04 12:00:{n:02}", "published": "f", **changes}
        for n in ids
    ]  # fmt: skip


def to_csv(table: Rows, **dialect: Any) -> str:
    writer = csv.writer(text := io.StringIO(), **dialect)
    writer.writerow(table[0])
    writer.writerows(
        [json.dumps(v) if isinstance(v, dict) else v for v in r.values()] for r in table
    )
    return text.getvalue()


def load(db: pyesdb.Database, table: Rows, **options: Any) -> ImportResult:
    return import_tenants(db, io.BytesIO(to_csv(table).encode()), **OPTIONS | options)


def contents(db: pyesdb.Database) -> dict[str, list[int]]:
    ids = set(db.list_stores()) - {"default"}
    return {
        id_: [event.json()["n"] for event in db.store(id_).read_all(hidden=True)] for id_ in ids
    }


FORMS = {
    "psql": lambda table: to_csv(table).encode(),
    "Excel": lambda table: ("sep=;\r\n" + to_csv(table, delimiter=";")).encode("utf-8-sig"),
    "Unicode text": lambda table: to_csv(table, delimiter="\t").encode("utf-16"),
    "headings": lambda table: to_csv(
        [{k.title().replace("_", " "): v for k, v in row.items()} for row in table],
        quoting=csv.QUOTE_ALL,
    ).encode(),
    "JSON": lambda table: json.dumps(table, indent=2).encode(),
}


@pytest.mark.parametrize("form", FORMS)
def test_a_first_attempt_suggests_the_options_that_work(
    database: pyesdb.Database, form: str
) -> None:
    content = FORMS[form](rows(*range(1, 7)))
    with pytest.raises(InvalidExport, match="Call import_tenants") as raised:
        import_events(database.store(), io.BytesIO(content))
    spell = (lambda name: name.title().replace("_", " ")) if form == "headings" else str
    options: dict[str, Any] = OPTIONS | {
        "store_by": spell("tenant_id"),
        "columns": {field: spell(name) for field, name in OPTIONS["columns"].items()},
        "ignore_columns": [spell("published")],
    }
    assert raised.value.options == options | {"metadata_columns": [spell("id")]}
    result = import_tenants(database, io.BytesIO(content), keep_created=True, **options)
    assert [(s.store_id, s.tenant, s.events) for s in result.stores] == [
        ("tenant-a", "a", 3),
        ("tenant-b", "b", 3),
    ]
    assert contents(database) == SIX
    first, *_ = database.store("tenant-b").read("7")
    assert first.created == first.time == datetime(2021, 3, 4, 12, 0, 1, tzinfo=UTC)
    assert load(database, rows(*range(1, 7))).skipped == 6


def test_a_first_attempt_also_names_what_no_option_solves(database: pyesdb.Database) -> None:
    content = to_csv(rows(3, 1, tenant_id=17) + rows(4, tenant_id="A & B")).encode()
    with pytest.raises(InvalidExport, match=r"prefix.+no zone.+line 3.+ORDER BY.+line 4.+A & B"):
        import_tenants(database, io.BytesIO(content), store_by="tenant_id")


@pytest.mark.parametrize(("first", "options"), [(1, {}), (3, {}), (4, {}), (1, WITHOUT_POSITIONS)])
def test_a_later_dump_adds_only_the_new_rows(
    database: pyesdb.Database, first: int, options: dict[str, Any]
) -> None:
    load(database, rows(1, 2, 3), **options)
    result = load(database, rows(*range(first, 7), published="t"))
    assert (result.events, result.skipped) == (3, 4 - first)
    assert contents(database) == SIX


@pytest.mark.parametrize(
    ("table", "options"),
    [
        (rows(1, 3, 5, 7), {}),
        (rows(1) + rows(5, 7, payload={"n": 0}), {}),
        (rows(1, 5, 7), {"time_zone": "Asia/Tokyo"}),
        (rows(1, 5, 7), WITHOUT_POSITIONS),
    ],
)
def test_a_dump_that_contradicts_the_earlier_one_changes_nothing(
    database: pyesdb.Database, table: Rows, options: dict[str, Any]
) -> None:
    load(database, rows(1, 5))
    with pytest.raises(SourceConflict, match="refused at store 'tenant-b'"):
        load(database, table, **options)
    assert contents(database) == {"tenant-b": [1, 5]}


def test_erased_events_do_not_return(database: pyesdb.Database) -> None:
    table = rows(1, aggregate_id="erased") + rows(3)
    load(database, table)
    database.store("tenant-b").delete_stream("erased")
    database.store("tenant-b").scavenge()
    load(database, table + rows(5))
    assert contents(database) == {"tenant-b": [3, 5]}


@pytest.mark.parametrize(
    "name", ["../x", "a/b", "a\\b", ".", "a b", "\u212a", "x" * 60, "", "NULL", "B"]
)
def test_a_tenant_without_its_own_valid_id_is_refused_before_any_store_exists(
    database: pyesdb.Database, name: str
) -> None:
    with pytest.raises(InvalidExport, match=r"line 3: .*tenant"):
        load(database, rows(1) + rows(2, tenant_id=name))
    assert contents(database) == {}


def test_a_store_is_never_given_to_a_second_tenant(database: pyesdb.Database) -> None:
    database.create_store("tenant-b")
    database.create_store("tenant-c").append("s", pyesdb.NewEvent("T", {"n": 0}))
    load(database, rows(1, tenant_id="B"))
    for name in "bc":
        with pytest.raises(SourceConflict, match="is in use"):
            load(database, rows(2) + rows(3, tenant_id=name))
    assert contents(database) == {"tenant-b": [1], "tenant-c": [0]}


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"store_by": "tenant"}, "no column 'tenant'"),
        ({"store_by": ""}, "store_by"),
        ({"columns": COLUMNS | {"data": "paylod"}}, "no column 'paylod'"),
        ({"columns": COLUMNS | {"version": "id"}}, "both"),
        ({"columns": {"payload": "data"}}, "no field 'payload'"),
        ({"ignore_columns": "published"}, "list of names"),
        ({"time_zone": "Europe"}, "no time zone"),
        ({"time_zone": "a/" * 1000 + "a"}, "no time zone"),
        ({"prefix": "../"}, "No store id"),
    ],
)
def test_a_wrong_option_is_named(
    database: pyesdb.Database, options: dict[str, Any], problem: str
) -> None:
    with pytest.raises(pyesdb.RequestError, match=problem):
        load(database, rows(1), **options)
    assert contents(database) == {}


def test_a_small_buffer_changes_neither_the_order_nor_the_commits(
    database: pyesdb.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tenant_rows, "_BUFFER_BYTES", 300)
    database.save_template("small", max_events=100)
    seen: list[float] = []
    load(
        database, rows(*range(1, 60)), template="small", on_progress=lambda a, b: seen.append(a / b)
    )
    assert contents(database) == {"tenant-a": [*range(2, 60, 2)], "tenant-b": [*range(1, 60, 2)]}
    assert database.store("tenant-a").verify().entries == 5  # the owner, three marks, one batch
    assert database.store("tenant-a").info().template == "small"
    assert (seen, seen[-1]) == (sorted(seen), 1)


def test_a_file_without_rows_is_named(database: pyesdb.Database) -> None:
    assert "no rows" in import_tenants(database, io.BytesIO(), **OPTIONS).warnings[0]
    assert load(database, rows(1)).warnings == ()


def test_a_dump_that_may_begin_too_late_changes_nothing(database: pyesdb.Database) -> None:
    load(database, rows(1, 2))
    with pytest.raises(SourceConflict, match="id >= 2"):
        load(database, rows(4, 5))
    assert contents(database) == {"tenant-a": [2], "tenant-b": [1]}
    assert load(database, rows(2, 4, 5)).events == 2


def test_a_new_store_without_its_first_rows_is_named(database: pyesdb.Database) -> None:
    load(database, rows(1))
    (warning,) = load(database, rows(1, 3, 4)).warnings
    assert "'tenant-a' begins with version 4" in warning


def test_counted_rows_are_not_taken_for_equal_earlier_rows(database: pyesdb.Database) -> None:
    equal = {"payload": {"n": 0}, "created_at": ""}
    load(database, rows(1, **equal), **WITHOUT_POSITIONS)
    with pytest.raises(SourceConflict, match="must have all rows"):
        load(database, rows(3, **equal), **WITHOUT_POSITIONS)
    assert load(database, rows(1, 3, **equal), **WITHOUT_POSITIONS).events == 1


def test_without_versions_the_positions_confirm_each_stream(database: pyesdb.Database) -> None:
    with pytest.raises(InvalidExport, match=r"id 3 comes after 5 .+ORDER BY id"):
        load(database, rows(1, 5, 3, version=""))
    assert contents(database) == {}
    assert load(database, rows(1, 5, version="") + rows(3, version="", aggregate_id=8)).events == 3


@pytest.mark.parametrize("table", [rows(1, 3, 5, published="t"), rows(3, 5)])
def test_one_store_refuses_a_dump_that_only_looks_new(store: pyesdb.Store, table: Rows) -> None:
    def load_one(table: Rows) -> int:
        options: dict[str, Any] = {"columns": COLUMNS, "time_zone": "UTC"}
        file = io.BytesIO(to_csv(table).encode())
        return import_events(
            store, file, ignore_columns=["published", "tenant_id", "id"], **options
        ).events

    assert (load_one(rows(1)), load_one(rows(1, 3))) == (1, 1)
    with pytest.raises(SourceConflict, match=r"has the file's first event|another beginning"):
        load_one(table)
    assert load_one(rows(5, payload={"n": 3})) == 1


def test_the_advice_for_an_early_time_allows_a_later_partial_dump(
    database: pyesdb.Database,
) -> None:
    early = rows(3, aggregate_id=8, created_at="2021-03-04 10:00:00")
    table = rows(1, 2) + early + rows(4, 5, 6)
    advice = r"order of id, select max\(created_at\) OVER \(ORDER BY id\) AS created, and"
    with pytest.raises(InvalidExport, match=advice):
        load(database, table[:4], keep_created=True)
    maximums = accumulate((row["created_at"] for row in table), max)
    table = [row | {"created": time} for row, time in zip(table, maximums, strict=True)]
    columns = OPTIONS["columns"] | {"time": "created_at"}
    del columns["created"]
    for dump in table[:4], table[3:]:
        load(database, dump, columns=columns, keep_created=True)
    assert contents(database) == SIX
    (event,) = database.store("tenant-b").read("8")
    assert (event.time.hour, event.created.hour) == (10, 12)


def test_a_table_without_positions_is_still_sorted_by_time(database: pyesdb.Database) -> None:
    early = rows(3, aggregate_id=8, created_at="2021-03-04 10:00:00")
    with pytest.raises(InvalidExport, match=r"sort the events.+ORDER BY max\(created_at\)"):
        load(database, rows(1) + early, keep_created=True, **WITHOUT_POSITIONS)
    assert load(database, early + rows(1), keep_created=True, **WITHOUT_POSITIONS).events == 2


def test_a_repeat_cannot_keep_created_and_says_so(database: pyesdb.Database) -> None:
    load(database, rows(1, 2), keep_created=False)
    assert load(database, rows(1, 2)).warnings == ()
    with pytest.raises(SourceConflict, match="another `created`"):
        load(database, rows(1, 2), keep_created=True)


def test_a_tenants_name_is_trimmed(database: pyesdb.Database) -> None:
    load(database, rows(1, tenant_id=" b") + rows(3, tenant_id="b\t"))
    assert contents(database) == {"tenant-b": [1, 3]}


def test_a_conflict_in_the_last_store_leaves_the_first_unchanged(database: pyesdb.Database) -> None:
    load(database, rows(1, 2))
    with pytest.raises(SourceConflict):
        load(database, rows(1, payload={"n": 0}) + rows(2, 4))
    assert contents(database) == {"tenant-a": [2], "tenant-b": [1]}


@pytest.mark.parametrize("stored", [2, 3])
@pytest.mark.parametrize("later", [(6, 7), (7,)])
def test_a_later_dump_cannot_pass_the_rows_that_an_interruption_has_left(
    database: pyesdb.Database, stored: int, later: tuple[int, ...]
) -> None:
    def interrupt(*_: int) -> None:
        if sum(map(len, contents(database).values())) == stored:
            raise KeyboardInterrupt

    table = rows(1, 2, 3, 5, 6)
    with pytest.raises(KeyboardInterrupt):
        load(database, table, batch=1, on_progress=interrupt)
    with pytest.raises(SourceConflict, match=r"'tenant-b' was interrupted.+Finish it first"):
        load(database, rows(*later))
    assert load(database, table).events == 5 - stored
    load(database, rows(6, 7))
    assert contents(database) == {"tenant-a": [2, 6], "tenant-b": [1, 3, 5, 7]}


def test_an_interrupted_later_dump_can_be_repeated(database: pyesdb.Database) -> None:
    def interrupt(*_: int) -> None:
        if 8 in contents(database)["tenant-a"]:
            raise KeyboardInterrupt

    load(database, rows(1, 2, 4, 6))
    with pytest.raises(KeyboardInterrupt):
        load(database, rows(6, 7, 8), on_progress=interrupt)
    with pytest.raises(SourceConflict, match="Finish it first"):
        load(database, rows(8, 9))
    load(database, rows(6, 7, 8, 9))
    assert contents(database) == {"tenant-a": [2, 4, 6, 8], "tenant-b": [1, 7, 9]}


def test_a_repeated_id_in_a_tenants_last_row_is_not_stored_by_the_next_dump(
    database: pyesdb.Database,
) -> None:
    table = [row | {"uuid": str(UUID(int=row["id"]))} for row in rows(1, 2, 3, 6, 7)]
    table.insert(3, table[0] | {"id": 5})
    columns = COLUMNS | {"position": "id", "id": "uuid"}
    for dump in table[:4], table[2:]:
        load(database, dump, columns=columns, ignore_columns=["published", "version"])
    assert contents(database) == {"tenant-a": [2, 6], "tenant-b": [1, 3, 7]}
