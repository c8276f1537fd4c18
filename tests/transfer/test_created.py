"""Imported and copied events keep their time, and by default also their age."""

import io
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

import pyesdb
from pyesdb import Append, NewEvent, select
from pyesdb.engine.sqlite import files
from pyesdb.model.durations import to_us
from pyesdb.operations import CleanUp, clean_up
from pyesdb.transfer import InvalidExport, copy_events, export_events, import_events
from tests.support.transfer.fixtures import Two, lines

THEN = datetime(2021, 3, 4, 12, tzinfo=UTC)


def table(*times: object) -> io.BytesIO:
    return io.BytesIO(("stream,type,created\n" + "".join(f"s,T,{t}\n" for t in times)).encode())


def test_time_defaults_to_the_created_of_the_file(store: pyesdb.Store, tmp_path: Path) -> None:
    file = lines(tmp_path / "x", {"stream": "j", "type": "T", "created": THEN.isoformat()})
    for source in file, table(THEN):
        assert import_events(store, source, keep_created=False).redated == 1
    assert [(e.time, e.created > THEN) for e in store.read_all()] == [(THEN, True)] * 2


@pytest.mark.parametrize("created", ["0001-01-01T00:00:00+01:00", "9999-12-31T23:59:59-05:00"])
def test_a_placeholder_as_created_must_be_ignored(store: pyesdb.Store, created: str) -> None:
    with pytest.raises(InvalidExport, match="outside the years"):
        import_events(store, table(created))
    import_events(store, table(created), ignore_columns=["created"])
    assert store.version("s") == 0


def test_a_created_without_a_zone_is_named_or_placed_in_the_given_zone(two: Two) -> None:
    a, b = two
    with pytest.raises(InvalidExport, match=r"created has no zone.+time_zone"):
        import_events(a, table("2021-03-04 13:00:00"))
    with pytest.raises(InvalidExport, match="repeated on that day"):
        import_events(b, table("2021-10-31 02:30:00"), time_zone="Europe/Berlin")
    import_events(b, table("2021-03-04 13:00:00"), time_zone="Europe/Berlin")
    assert [event.time for event in b.read_all()] == [THEN]


def test_small_differences_are_adjusted_and_counted(store: pyesdb.Store) -> None:
    times = [THEN, THEN - timedelta(seconds=2), datetime.now(UTC) + timedelta(minutes=4)]
    result = import_events(store, table(*times))
    first, second, third = store.read_all()
    assert [event.time for event in (first, second, third)] == times
    assert (first.created, second.created, result.adjusted, result.redated) == (THEN, THEN, 2, 0)
    assert third.created < third.time
    assert result.warnings == ()
    assert store.verify().problems == ()


@pytest.mark.parametrize(
    ("time", "problem"),
    [
        (THEN - timedelta(hours=1), "ORDER BY created"),
        (THEN.replace(year=2999), "future"),
        (THEN.replace(year=1), "before 1970"),
        ("2022-01-01 10:00", "no zone"),
        ("", "no time"),
    ],
)
def test_an_impossible_time_is_refused_before_anything_is_stored(
    store: pyesdb.Store, tmp_path: Path, time: object, problem: str
) -> None:
    (file := tmp_path / "x").write_bytes(table(THEN, time).read())
    with pytest.raises(InvalidExport, match=f"line 3: .*{problem}"):
        import_events(store, file, keep_created=True)
    assert store.stats().events == 0


def test_history_cannot_follow_newer_events(store: pyesdb.Store) -> None:
    store.append("today", NewEvent("T"))
    with pytest.raises(pyesdb.RequestError, match="never decreases"):
        import_events(store, table(THEN), keep_created=True)
    assert store.stats().events == 1


def test_exports_and_copies_keep_created(two: Two, store: pyesdb.Store, tmp_path: Path) -> None:
    a, b = two
    import_events(a, table(THEN, THEN, THEN + timedelta(days=1)), keep_created=True)
    a.append("s", NewEvent("T", time=THEN))
    a.truncate_stream("s", before_version=1)
    export_events(a, tmp_path / "x")
    import_events(store, tmp_path / "x", keep_created=True, keep_versions=True)
    b.save_subscription("mail", select.everything)
    result = copy_events(a, b, keep_created=True, keep_versions=True)
    assert "already has subscriptions" in result.warnings[0]
    found = [[(e.version, e.created, e.time) for e in one.read("s")] for one in (a, b, store)]
    assert found[0] == found[1] == found[2]


def test_the_outcome_of_an_append_has_the_time_of_its_entry(two: Two, tmp_path: Path) -> None:
    """That time starts the `dedup_window`."""
    a, _ = two
    a.append_many([Append("s", NewEvent("T"), created=THEN)])
    with closing(files.open_reader(tmp_path / "data" / "stores" / "a" / "store.db")) as file:
        assert file.execute("SELECT min(time) FROM records").get > to_us(THEN)


def test_old_events_expire_by_their_real_age(tmp_path: Path) -> None:
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        store = db.store()
        import_events(store, table(THEN, datetime.now(UTC)), keep_created=True)
        store.set_stream_metadata("s", max_age=timedelta(days=30))
        store.scavenge()
        assert [event.version for event in store.read_all(hidden=True)] == [1]


def test_a_store_that_was_just_imported_is_not_idle() -> None:
    policy = CleanUp(action="remove", idle_for="30d")
    with pyesdb.open(":memory:") as db:
        import_events(db.create_store("tenant-a"), table(THEN), keep_created=True)
        assert clean_up(db, policy) == []
        assert len(clean_up(db, policy, now=datetime.now(UTC) + timedelta(days=31))) == 1
