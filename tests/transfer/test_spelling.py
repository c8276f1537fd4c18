"""The keys from a CSV header keep their spelling, unless an earlier import has renamed them."""

import io
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb.transfer import SourceConflict, import_events, import_tenants

KEPT: dict[str, Any] = {"data_columns": ["customer_id"], "metadata_columns": ["user_id"]}


def dump(header: str, *rows: str) -> io.BytesIO:
    return io.BytesIO("".join(f"{line}\n" for line in (header, *rows)).encode())


def list_keys(store: pyesdb.Store) -> list[tuple[str, ...]]:
    return [(*event.json(), *event.metadata) for event in store.read_all()]


def import_renamed(call: Callable[..., object], target: Any, file: io.BytesIO, **more: Any) -> None:
    """Store what 0.7.0 did for the file: it converted the header to snake case."""
    text = file.getvalue().replace(b"customerId,UserID", b"customer_id,user_id")
    call(target, io.BytesIO(text), **KEPT, **more)


@pytest.mark.parametrize("name", ["customerId", "TotalEUR", "Customer Name", "GRÖSSE", "plain"])
def test_a_key_is_spelled_as_in_the_header(store: pyesdb.Store, name: str) -> None:
    file = dump(f"Stream,Type,{name},traceID", "s,T,7,a")
    import_events(store, file, data_columns=[name], metadata_columns=["trace_id"])
    assert list_keys(store) == [(name, "traceID")]


@pytest.mark.parametrize("source_id", [None, "orders"])
@pytest.mark.parametrize("number", ["version", "position"])
@pytest.mark.parametrize("was_renamed", [False, True])
def test_a_later_dump_continues_with_the_stored_keys(
    tmp_path: Path, source_id: str | None, number: str, was_renamed: bool
) -> None:
    header = f"{number},stream,type,customerId,UserID"
    first = dump(header, "1,s,T,c,u")
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        if was_renamed:
            import_renamed(import_events, db.store(), first, source_id=source_id)
        else:
            import_events(db.store(), first, source_id=source_id, **KEPT)
    overlap = ["1,s,T,c,u"] if number == "version" else []
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        import_events(db.store(), dump(header, *overlap, "2,s,T,d,v"), source_id=source_id, **KEPT)
        keys = ("customer_id", "user_id") if was_renamed else ("customerId", "UserID")
        assert list_keys(db.store()) == [keys, keys]


def test_another_source_does_not_inherit_renamed_keys(store: pyesdb.Store) -> None:
    header = "position,stream,type,customerId,UserID"
    import_renamed(import_events, store, dump(header, "1,s,T,c,u"))
    import_events(store, dump(header, "1,t,T,c,u"), source_id="other", **KEPT)
    assert list_keys(store)[-1] == ("customerId", "UserID")


def test_a_file_that_begins_with_a_renamed_row_is_not_taken_for_new(store: pyesdb.Store) -> None:
    header = "time,stream,type,customerId,UserID"
    rows = "2024-01-01T00:00Z,s,T,c,u", "2024-01-02T00:00Z,s,T,d,v"
    import_renamed(import_events, store, dump(header, *rows))
    with pytest.raises(SourceConflict):
        import_events(store, dump(header, rows[1]), **KEPT)


@pytest.mark.parametrize("was_renamed", [False, True])
def test_new_tenants_get_the_keys_of_the_others(tmp_path: Path, was_renamed: bool) -> None:
    header = "position,tenant,stream,type,customerId,UserID"
    rows = "1,a,s,T,c,u", "2,b,s,T,c,u", "3,a,s,T,c,u", "4,b,s,T,c,u"
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        if was_renamed:
            import_renamed(import_tenants, db, dump(header, rows[0]), store_by="tenant")
        else:
            import_tenants(db, dump(header, rows[0]), store_by="tenant", **KEPT)
        for end in 2, 4:
            import_tenants(db, dump(header, *rows[:end]), store_by="tenant", **KEPT)
        keys = ("customer_id", "user_id") if was_renamed else ("customerId", "UserID")
        assert list_keys(db.store("a")) == list_keys(db.store("b")) == [keys, keys]
