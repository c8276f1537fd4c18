"""A moved store gives the answers of its source, or the move is refused before its first write."""

# pyright: reportPrivateUsage=false

from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from io import BytesIO
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import Append, Decider, NewEvent, RecordedEvent, operations, select
from pyesdb.transfer import ImportResult, TruncatedExport, copy_events, export_events, import_events
from tests.support.server.tools import serving

THEN = datetime(2021, 3, 4, 12, tzinfo=UTC)
USED = "plain", "truncated", "emptied", "uncovered", "revived", "gone", "counted", "aging", "closed"
STREAMS = *USED, "new", "noted"
Move = Callable[..., ImportResult]


def evolve(balance: int, event: RecordedEvent) -> int:
    return balance + event.json()


def decide(_: int) -> NewEvent:
    return NewEvent("T", 7)


ACCOUNT = Decider(initial=lambda: 0, evolve=evolve, version=1)


def deposit(store: pyesdb.Store, stream: str, count: int = 1, when: datetime | None = None) -> None:
    store.append_many([Append(stream, [NewEvent("T", 100) for _ in range(count)], created=when)])


def snapshot_and_truncate(store: pyesdb.Store, stream: str) -> None:
    store.handle(ACCOUNT, stream, decide, snapshot_every=1)
    store.truncate_stream(stream, before_version=store.stream_info(stream).version + 1)


def fill(store: pyesdb.Store) -> None:
    for day, stream in enumerate(USED):
        deposit(store, stream, 4, THEN + timedelta(days=day))
    for stream in "truncated", "emptied":
        snapshot_and_truncate(store, stream)
    store.record_snapshot("own", "truncated", 4, b"\xff\n", {"exact": 1})
    store.truncate_stream("uncovered", before_version=2)
    for stream in "plain", "emptied", "revived", "closed", "counted", "noted":
        store.set_stream_metadata(stream, custom={"owner": stream}, missing_ok=True)
    store.delete_stream("revived")
    store.delete_stream("closed")
    store.tombstone_stream("gone")
    store.handle(ACCOUNT, "counted", decide, snapshot_every=1)
    store.set_stream_metadata("counted", max_count=2)
    store.set_stream_metadata("aging", max_age=timedelta(days=36_500))
    store.set_stream_metadata("new", max_count=1, missing_ok=True)
    for stream in "truncated", "revived", "plain":
        deposit(store, stream)


def describe(events: Any) -> list[object]:
    return [(e.stream, e.version, e.id, e.data, e.time, e.created) for e in events]


def ask(store: pyesdb.Store) -> dict[object, object]:
    """Return the answer or the error of each read."""

    def load(stream: str) -> object:
        loaded = store.load(stream, source="own")
        snapshot = loaded.snapshot and (loaded.snapshot.data, loaded.snapshot.metadata)
        return snapshot, describe(loaded.events)

    def read_info(stream: str) -> object:
        info = store.stream_info(stream)
        versions = None if info.state == "tombstoned" else (info.first_version, info.version)
        return info.state, versions, info.max_age, info.max_count, info.custom

    reads: list[Callable[[str], object]] = [
        lambda stream: describe(store.read(stream)),
        lambda stream: describe(store.read(stream, as_of=THEN + timedelta(days=6))),
        lambda stream: store.state(ACCOUNT, stream),
        load,
        read_info,
    ]
    answers: dict[object, object] = {"all": describe(store.read_all(hidden=False))}
    answers["streams"] = list(store.streams())
    for stream in STREAMS:
        for number, read in enumerate(reads):
            try:
                answers[stream, number] = read(stream)
            except pyesdb.PyesdbError as error:
                answers[stream, number] = type(error)
    return answers


@pytest.fixture
def db() -> Iterator[pyesdb.Database]:
    with pyesdb.open(":memory:") as db:
        yield db


@pytest.fixture
def source(db: pyesdb.Database) -> pyesdb.Store:
    return db.create_store("source")


@pytest.fixture
def target(db: pyesdb.Database) -> pyesdb.Store:
    return db.create_store("target")


def export(store: pyesdb.Store, **options: Any) -> bytes:
    export_events(store, file := BytesIO(), **options)
    return file.getvalue()


@pytest.fixture(params=["copy", "export"])
def move(request: pytest.FixtureRequest, source: pyesdb.Store, target: pyesdb.Store) -> Move:
    def move(select: pyesdb.Selector | None = None, **options: Any) -> ImportResult:
        if request.param == "copy":
            return copy_events(source, target, select=select, **options)
        return import_events(target, BytesIO(export(source, select=select)), **options)

    return move


def test_a_moved_store_gives_the_same_answers(
    source: pyesdb.Store, target: pyesdb.Store, move: Move
) -> None:
    fill(source)
    assert move(limits="keep").warnings == ()
    assert ask(target) == ask(source)
    assert target.verify().problems == ()
    for store in source, target:
        store.handle(ACCOUNT, "emptied", decide)
    assert target.state(ACCOUNT, "emptied") == source.state(ACCOUNT, "emptied")


def test_a_move_continues_after_a_failure_of_each_write(
    db: pyesdb.Database, source: pyesdb.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(source)
    submit = pyesdb.Store._submit
    writes_left = -1

    def fail_once(*arguments: Any, **options: Any) -> Any:
        nonlocal writes_left
        writes_left -= 1
        if writes_left == -1:
            raise KeyboardInterrupt
        return submit(*arguments, **options)

    monkeypatch.setattr(pyesdb.Store, "_submit", fail_once)
    for writes in range(100):
        target = db.create_store(f"target-{writes}")
        writes_left = writes
        try:
            copy_events(source, target, limits="keep", batch=8)
        except KeyboardInterrupt:
            copy_events(source, target, limits="keep")
            assert ask(target) == ask(source), writes
        else:
            assert writes > 10
            return
    pytest.fail("The copy never ends.")


def test_limits_need_a_choice(source: pyesdb.Store, target: pyesdb.Store, move: Move) -> None:
    fill(source)
    with pytest.raises(pyesdb.RequestError, match="limits='keep'"):
        move(batch=1)
    with pytest.raises(pyesdb.RequestError, match="'keep' or 'drop'"):
        move(limits="kept")
    assert target.verify().entries == 0
    move(limits="drop")
    assert target.stream_info("counted").max_count is None
    assert target.state(ACCOUNT, "counted") == source.state(ACCOUNT, "counted")
    move(limits="keep")
    assert move().events == 0
    assert ask(target) == ask(source)


@pytest.mark.parametrize("has_events", [False, True])
@pytest.mark.parametrize("options", [{"keep_versions": False}, {"select": select.stream("s")}])
def test_a_stream_that_needs_its_snapshot_is_not_renumbered(
    source: pyesdb.Store, target: pyesdb.Store, move: Move, options: Any, has_events: bool
) -> None:
    deposit(source, "first")
    snapshot_and_truncate(source, "s")
    if has_events:
        deposit(source, "s")
    with pytest.raises(pyesdb.RequestError, match=r"only record.+keep_versions=True"):
        move(batch=1, **options)
    assert target.verify().entries == 0
    move(**options | {"keep_versions": True})
    assert target.state(ACCOUNT, "s") == source.state(ACCOUNT, "s")


def test_a_renamed_stream_keeps_its_snapshot(source: pyesdb.Store, target: pyesdb.Store) -> None:
    snapshot_and_truncate(source, "s")
    deposit(source, "s")
    with pytest.raises(pyesdb.RequestError, match="only record"):
        copy_events(source, target, transform=lambda event: ("t", event))
    copy_events(source, target, transform=lambda event: ("t", event), keep_versions=True)
    assert target.state(ACCOUNT, "t") == source.state(ACCOUNT, "s")


def test_a_selection_shows_nothing_of_other_events(
    source: pyesdb.Store, target: pyesdb.Store, move: Move
) -> None:
    fill(source)
    deposit(source, "other")
    assert b"pyesdb_s" not in export(source, select=select.stream("other"))
    assert b"pyesdb_snapshot" not in export(source, select=select.event_type("T"))
    assert b"owner" not in export(source, select=select.event_type("T"))
    move(select.stream("uncovered") | select.stream("revived"), custom_metadata="drop")
    assert [event.version for event in target.read_all()] == [0, 1, 0]


def test_an_archive_continues_although_its_source_truncates(
    source: pyesdb.Store, target: pyesdb.Store, move: Move
) -> None:
    for _ in range(3):
        deposit(source, "s")
        source.handle(ACCOUNT, "s", decide, snapshot_every=1)
        assert move(select.stream("s")).events == 2
        source.truncate_stream("s", before_version=99)
    assert target.state(ACCOUNT, "s") == source.state(ACCOUNT, "s")


def test_a_repeat_brings_back_no_snapshot_and_hides_no_event(
    source: pyesdb.Store, target: pyesdb.Store, move: Move
) -> None:
    fill(source)
    move(limits="keep")
    target.delete_snapshot("own", "truncated")
    source.tombstone_stream("plain")
    source.delete_stream("uncovered")
    source.set_stream_metadata("aging", custom={"owner": "Ada"})
    target.set_stream_metadata("aging", custom=None)
    move()
    assert target.stream_info("aging").custom == {}
    assert target.stream_info("uncovered").count == 2
    assert target.list_snapshots("own") == []
    assert target.stream_info("plain").count == 5


def test_streams_of_one_name_are_joined_only_on_request(
    source: pyesdb.Store, target: pyesdb.Store, move: Move
) -> None:
    deposit(target, "s")
    deposit(source, "first")
    deposit(source, "s")
    with pytest.raises(pyesdb.WrongExpectedVersion, match="keep_versions=False"):
        move(batch=1)
    assert target.stats().events == 1
    assert move(keep_versions=False).events == 2


def test_an_old_history_is_dated_today_only_on_request(
    source: pyesdb.Store, target: pyesdb.Store, move: Move
) -> None:
    deposit(source, "s", 2, THEN)
    deposit(target, "today")
    with pytest.raises(pyesdb.RequestError, match="keep_created=False"):
        move()
    assert target.stats().events == 1
    assert move(keep_created=False).redated == 2


@pytest.mark.parametrize("when", [None, THEN])
def test_another_writer_stops_only_an_old_history(
    source: pyesdb.Store, target: pyesdb.Store, when: datetime | None
) -> None:
    deposit(source, "s", 2, when)

    def write_between(*_: int) -> None:
        deposit(target, "other")

    options: dict[str, Any] = {"batch": 1, "on_progress": write_between}
    if when:
        with pytest.raises(pyesdb.RequestError, match=r"schedule.+keep_created=False"):
            copy_events(source, target, **options)
        options["keep_created"] = False
    copy_events(source, target, **options)
    assert target.stream_info("s").count == 2


def test_a_transfer_of_an_earlier_release_continues_by_its_rules(
    source: pyesdb.Store, target: pyesdb.Store, move: Move
) -> None:
    deposit(source, "s", 3, THEN)
    source.set_stream_metadata("s", max_count=2)
    name = export_events(source, BytesIO()).source
    target.append("s", NewEvent("T", id=next(iter(source.read("s"))).id), tracking=(name, 2))
    for _ in range(2):
        assert move().redated == 1
        deposit(source, "s", 1, THEN)
    assert [event.version for event in target.read("s")] == [0, 1, 2]


@pytest.mark.parametrize("choice", ["keep", "drop"])
@pytest.mark.parametrize(
    "options",
    [{"keep_versions": False}, {"select": select.stream("s")}, {"transform": lambda event: event}],
)
def test_custom_metadata_of_changed_streams_needs_a_choice(
    source: pyesdb.Store, target: pyesdb.Store, options: dict[str, Any], choice: Any
) -> None:
    deposit(source, "s")
    source.set_stream_metadata("s", custom={"owner": "Ada"})
    with pytest.raises(pyesdb.RequestError, match="custom_metadata='keep' or"):
        copy_events(source, target, **options)
    assert target.verify().entries == 0
    copy_events(source, target, custom_metadata=choice, **options)
    assert target.stream_info("s").custom == ({"owner": "Ada"} if choice == "keep" else {})


@pytest.mark.parametrize(
    "options",
    [{"keep_versions": False}, {"select": select.stream("s")}, {"transform": lambda event: event}],
)
def test_custom_metadata_does_not_stop_a_nightly_copy(
    source: pyesdb.Store, target: pyesdb.Store, options: dict[str, Any]
) -> None:
    deposit(source, "s")
    copy_events(source, target, **options)
    source.set_stream_metadata("s", custom={"owner": "Ada"})
    deposit(source, "s")
    result = copy_events(source, target, **options)
    assert result.events == 1
    assert "Custom metadata left out" in result.warnings[0]
    assert target.stream_info("s").custom == {}
    deposit(source, "s")
    assert not copy_events(source, target, custom_metadata="keep", **options).warnings
    assert target.stream_info("s").custom == {"owner": "Ada"}


def test_custom_metadata_of_other_streams_needs_no_choice(
    source: pyesdb.Store, target: pyesdb.Store, move: Move
) -> None:
    deposit(source, "s")
    deposit(source, "other")
    source.set_stream_metadata("other", custom={"owner": "Ada"})
    assert move(select.stream("s")).events == 1
    copy_events(source, target, source_id="none", transform=lambda _: None)


def test_a_first_transfer_is_refused_if_the_target_has_other_custom_metadata(
    source: pyesdb.Store, target: pyesdb.Store, move: Move
) -> None:
    deposit(source, "s")
    source.set_stream_metadata("s", custom={"owner": "Ada"})
    target.set_stream_metadata("s", custom={"owner": "Bob"}, missing_ok=True)
    with pytest.raises(pyesdb.RequestError, match=r"its own metadata.+custom_metadata='drop'"):
        move()
    target.set_stream_metadata("s", custom={"owner": "Ada"}, missing_ok=True)
    assert move().events == 1


def test_only_an_export_with_streams_has_the_new_format(source: pyesdb.Store) -> None:
    deposit(source, "s")
    source.record_snapshot("own", "s", 0, {})
    assert export(source).startswith(b'{"pyesdb_export":1,')
    source.delete_stream("s")
    assert export(source).startswith(b'{"pyesdb_export":2,')


def test_the_largest_snapshot_is_moved_whole_or_not_at_all(
    source: pyesdb.Store, target: pyesdb.Store
) -> None:
    deposit(source, "s")
    source.record_snapshot("own", "s", 0, data := b"\xff" * 4_000_000)
    source.truncate_stream("s", before_version=1)
    file = export(source)
    with pytest.raises(TruncatedExport):
        import_events(target, BytesIO(file[:3_000_000]))
    import_events(target, BytesIO(file[:3_000_000]), allow_partial=True)
    assert target.list_snapshots() == []
    import_events(target, BytesIO(file))
    assert target.read_snapshot("own", "s").data == data


def test_a_copy_of_the_store_gets_the_events_that_it_has_lost(
    db: pyesdb.Database, source: pyesdb.Store
) -> None:
    deposit(source, "s")
    snapshot_and_truncate(source, "t")
    deposit(source, "t")
    deposit(source, "s")
    part = db.copy_store("source", "part")
    part.truncate_stream("s", before_version=2)
    with pytest.raises(pyesdb.ConflictError, match="lacks event 1 of 's'"):
        copy_events(source, part)
    assert import_events(part, BytesIO(export(source)), source_id="again").events == 2
    assert describe(part.read("t")) == describe(source.read("t"))


@pytest.mark.slow
def test_a_token_without_manage_is_refused_a_tombstone_before_the_events(
    source: pyesdb.Store, tmp_path: Path
) -> None:
    snapshot_and_truncate(source, "emptied")
    deposit(source, "revived")
    source.delete_stream("revived")
    deposit(source, "revived")
    with pyesdb.open(tmp_path / "data") as served, serving(served) as server:
        served.create_store("target")
        token = operations.add_token(served, "app", stores=["*"], may=["read", "write"])
        with pyesdb.open(server.url(token)) as remote:
            target = remote.store("target")
            assert copy_events(source, target).events == 1
            for stream in "emptied", "revived":
                assert target.state(ACCOUNT, stream) == source.state(ACCOUNT, stream)
            deposit(source, "revived")
            source.tombstone_stream("gone", missing_ok=True)
            with pytest.raises(pyesdb.AccessDenied, match="manage"):
                copy_events(source, target)
            assert target.stats().events == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "remedy"),
    [({"max_count": 5}, {"limits": "drop"}), ({"custom": {"a": 1}}, {"custom_metadata": "drop"})],
)
def test_a_token_without_manage_is_refused_metadata_before_the_events(
    source: pyesdb.Store, tmp_path: Path, settings: dict[str, Any], remedy: dict[str, Any]
) -> None:
    deposit(source, "closed")
    source.delete_stream("closed")
    deposit(source, "s")
    source.set_stream_metadata("s", **settings)
    with pyesdb.open(tmp_path / "data") as served, serving(served) as server:
        target = served.create_store("target")
        token = operations.add_token(served, "app", stores=["*"], may=["read", "write"])
        with pyesdb.open(server.url(token)) as remote:
            with pytest.raises(pyesdb.AccessDenied, match="manage"):
                copy_events(source, remote.store("target"), limits="keep")
            assert target.verify().entries == 0
            assert copy_events(source, remote.store("target"), **remedy).events == 1


@pytest.mark.parametrize("has_events", [False, True])
def test_streams_without_events_count_towards_max_streams(
    db: pyesdb.Database, source: pyesdb.Store, has_events: bool
) -> None:
    if has_events:
        deposit(source, "s")
    snapshot_and_truncate(source, "emptied")
    deposit(source, "closed")
    source.delete_stream("closed")
    source.tombstone_stream("gone", missing_ok=True)
    source.set_stream_metadata("new", max_count=1, missing_ok=True)
    source.set_stream_metadata("noted", custom={"owner": "Ada"}, missing_ok=True)
    needed = 5 + has_events
    small = db.create_store("small", max_streams=needed - 1)
    for dry_run in True, False:
        with pytest.raises(pyesdb.LimitExceeded, match=f"at least {needed}"):
            import_events(small, BytesIO(export(source)), limits="keep", dry_run=dry_run)
    assert small.verify().entries == 0
    copy_events(source, db.create_store("exact", max_streams=needed), limits="keep")
    copy_events(source, db.create_store("archive", max_streams=needed - 1), limits="drop")


def test_a_repeat_brings_back_no_name_that_the_target_has_erased(
    source: pyesdb.Store, target: pyesdb.Store, move: Move
) -> None:
    for number in range(12):  # so many that the transfer lists the target's streams
        deposit(source, f"closed-{number}")
        source.delete_stream(f"closed-{number}")
        source.tombstone_stream(f"gone-{number}", missing_ok=True)
    move()
    target.scavenge()
    entries = target.verify().entries
    move()
    assert target.verify().entries == entries
    assert b"closed" not in export(target)


@pytest.mark.parametrize("hide", [pyesdb.Store.delete_stream, pyesdb.Store.tombstone_stream])
def test_a_transform_may_use_a_name_that_the_source_has_deleted(
    source: pyesdb.Store, target: pyesdb.Store, hide: Callable[[pyesdb.Store, str], object]
) -> None:
    deposit(source, "s")
    deposit(source, "t")
    hide(source, "t")
    copy_events(source, target, transform=lambda event: ("t", event), keep_versions=True)
    assert target.stream_info("t").count == 1


@pytest.mark.parametrize("is_truncated", [False, True])
def test_a_snapshot_does_not_undo_a_repair(
    source: pyesdb.Store, target: pyesdb.Store, is_truncated: bool
) -> None:
    def repair(event: RecordedEvent) -> NewEvent | RecordedEvent:
        return NewEvent("T", 8) if event.json() == 7 else event

    deposit(source, "s")
    source.handle(ACCOUNT, "s", decide, snapshot_every=1)
    source.set_stream_metadata("s", max_count=1 if is_truncated else 9)
    options: dict[str, Any] = {"transform": repair, "keep_versions": True, "limits": "keep"}
    if is_truncated:
        with pytest.raises(pyesdb.RequestError, match="the transform changes version 1"):
            copy_events(source, target, **options)
        assert target.verify().entries == 0
    else:
        copy_events(source, target, **options)
        assert target.state(ACCOUNT, "s").state == 108


def test_a_later_snapshot_does_not_undo_a_repair(
    source: pyesdb.Store, target: pyesdb.Store
) -> None:
    snapshot_and_truncate(source, "s")
    deposit(source, "s")
    for state in 8, 9:
        copy_events(source, target, transform=lambda _: NewEvent("T", 1), keep_versions=True)
        assert target.state(ACCOUNT, "s").state == state
        source.handle(ACCOUNT, "s", decide, snapshot_every=1)


def test_a_snapshot_does_not_replace_other_events_of_the_same_versions(
    source: pyesdb.Store, target: pyesdb.Store, move: Move
) -> None:
    snapshot_and_truncate(source, "s")
    deposit(target, "s")
    with pytest.raises(pyesdb.RequestError, match=r"only record.+other events"):
        move()
    assert target.state(ACCOUNT, "s").state == 100


def test_a_copy_of_the_store_does_not_get_back_a_snapshot_that_it_has_erased(
    db: pyesdb.Database, source: pyesdb.Store
) -> None:
    deposit(source, "s", 2)
    source.record_snapshot("own", "s", 1, {"name": "Ada"})
    copy = db.copy_store("source", "copy")
    copy.delete_snapshot("own", "s")
    source.truncate_stream("s", before_version=1)
    copy_events(source, copy)
    assert copy.list_snapshots() == []


@pytest.mark.parametrize("source_id", [None, "undo"])
def test_a_snapshot_does_not_undo_a_redaction_in_a_copy_of_the_store(
    db: pyesdb.Database, source: pyesdb.Store, source_id: str | None
) -> None:
    source.append("s", NewEvent("Joined", {"name": "Ada"}))
    source.record_snapshot("own", "s", 0, {"name": "Ada"})
    source.truncate_stream("s", before_version=1)
    deposit(source, "s")
    copy = db.copy_store("source", "copy")
    db.update_store("copy", allow_redaction=True)
    copy.delete_snapshot("own", "s")
    copy.redact(1, data={"name": ""}, reason="request")
    copy_events(source, copy, source_id=source_id)
    assert copy.list_snapshots() == []


def copy_with_redaction(db: pyesdb.Database, source: pyesdb.Store) -> pyesdb.Store:
    position = source.append("person", NewEvent("Joined", {"name": "Ada"})).position
    db.update_store("source", allow_redaction=True)
    source.redact(position, data={"name": ""}, reason="request")
    return db.copy_store("source", "copy")


def test_a_resumed_copy_into_a_store_with_a_redaction_keeps_the_snapshot_of_a_new_stream(
    db: pyesdb.Database, source: pyesdb.Store
) -> None:
    copy = copy_with_redaction(db, source)
    deposit(source, "s", 4)
    snapshot_and_truncate(source, "s")
    deposit(source, "s", 2)

    def interrupt(_position: int, _head: int) -> None:
        raise InterruptedError

    with pytest.raises(InterruptedError):
        copy_events(source, copy, batch=1, on_progress=interrupt)
    assert copy_events(source, copy).events == 1
    assert copy.state(ACCOUNT, "s").state == source.state(ACCOUNT, "s").state


def test_a_copy_warns_of_a_new_snapshot_that_it_leaves_out(
    db: pyesdb.Database, source: pyesdb.Store
) -> None:
    deposit(source, "s")
    source.set_stream_metadata("s", max_count=5)
    copy = copy_with_redaction(db, source)
    source.handle(ACCOUNT, "s", decide, snapshot_every=1)
    deposit(source, "s")
    source.record_snapshot("own", "s", 2, {})
    assert "'s'" in copy_events(source, copy).warnings[0]
    assert copy_events(source, copy).warnings == ()


def test_a_deletion_does_not_take_the_snapshot_of_an_emptied_stream(
    source: pyesdb.Store, target: pyesdb.Store, move: Move
) -> None:
    snapshot_and_truncate(source, "s")
    move()
    source.delete_stream("s")
    move()
    assert target.state(ACCOUNT, "s").state == 7


def test_a_selection_of_types_needs_no_snapshot(
    source: pyesdb.Store, target: pyesdb.Store, move: Move
) -> None:
    snapshot_and_truncate(source, "s")
    source.append("s", NewEvent("Fee", 1))
    with pytest.raises(pyesdb.RequestError, match=r"only record.+errors\.md"):
        move(select.event_type("T") | select.event_type("Fee"))
    assert move(select.event_type("Fee")).events == 1


def test_a_copy_that_has_dropped_all_events_so_far_keeps_created(
    source: pyesdb.Store, target: pyesdb.Store
) -> None:
    for stream in "dropped", "kept":
        deposit(source, stream, 1, THEN)
        copy_events(source, target, transform=lambda e: e if e.stream == "kept" else None)
    assert [event.created for event in target.read_all()] == [THEN]
