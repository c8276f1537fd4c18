"""The import, with the byte offsets and system events of KurrentDB."""

import random
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from typing import Any

import pytest

import pyesdb
from pyesdb import transfer
from pyesdb.transfer import position_from_kurrentdb
from pyesdb.transfer.kurrent import source
from tests.support.kurrent.fake import FakeKurrent


def serve(monkeypatch: pytest.MonkeyPatch) -> FakeKurrent:
    fake = FakeKurrent()
    monkeypatch.setattr("pyesdb.transfer.kurrent.connection.KurrentConnection", lambda *_: fake)
    return fake


@pytest.fixture
def old(monkeypatch: pytest.MonkeyPatch) -> FakeKurrent:
    monkeypatch.setattr(source, "PAGE_EVENTS", 7)
    return serve(monkeypatch)


@pytest.fixture
def store() -> Iterator[pyesdb.Store]:
    with pyesdb.open(":memory:") as db:
        yield db.store()


def run(store: pyesdb.Store, **options: Any) -> transfer.ImportResult:
    return transfer.import_kurrentdb(store, "kurrentdb://127.0.0.1?tls=false", **options)


def assert_equal(old: FakeKurrent, store: pyesdb.Store, streams: Any) -> None:
    visible = {event.id for stream in streams for event in old.visible(stream)}
    assert [(e.stream, e.version, e.id, e.data, e.time) for e in store.read_all(hidden=False)] == [
        (e.stream_name, e.stream_position, e.id, e.data, e.recorded_at)
        for e in old.log
        if e.id in visible
    ]
    for stream in streams:
        state, metadata = old.state(stream), old.metadata(stream)
        assert store.exists(stream) == (state == "active")
        if state == "tombstoned":
            assert store.stream_info(stream).state == "tombstoned"
        elif state == "active":
            info = store.stream_info(stream)
            last = max(e.stream_position for e in old.log if e.stream_name == stream)
            assert (info.version, info.max_count) == (last, metadata.get("$maxCount"))
            assert info.custom.get("owner") == metadata.get("owner")


def test_system_events_and_hidden_events_are_left_out(
    old: FakeKurrent, store: pyesdb.Store
) -> None:
    streams = "plain", "cut", "deleted", "gone", "links"
    for stream in streams[:4]:
        old.append(stream, 3)
    old.append("links", type="$>", data=b"2@cut", content_type="application/octet-stream")
    old.set_metadata("cut", {"$tb": 2, "$maxAge": 60, "$acl": {"$r": "ops"}, "rate": 1.5})
    old.delete("deleted")
    old.tombstone("gone")
    done = run(store)
    assert (done.events, done.hidden, done.position) == (5, 8, old.log[-1].commit_position)
    assert_equal(old, store, streams)
    assert len(list(store.read_all(hidden=True))) == 5
    info = store.stream_info("cut")
    assert (info.max_age.total_seconds(), info.custom) == (60, {"$tb": 2, "rate": 1.5})
    assert "have one: 1, such as 'cut'" in done.warnings[0]
    reads = old.stream_reads
    assert (run(store, compare=False).events, old.stream_reads) == (0, reads)


def change(old: FakeKurrent, stream: str, dice: random.Random) -> None:
    if old.state(stream) == "tombstoned":
        return
    metadata, roll = old.metadata(stream), dice.random()
    visible = old.visible(stream)
    if roll < 0.6:
        old.append(stream, dice.randint(1, 4))
    elif roll < 0.65 and visible:
        old.transaction(stream, 9)
    elif roll < 0.73 and visible:
        old.set_metadata(stream, {**metadata, "$tb": dice.choice(visible).stream_position + 1})
    elif roll < 0.78:
        old.set_metadata(stream, {**metadata, "$maxCount": 2})
    elif roll < 0.85:
        old.set_metadata(stream, {**metadata, "owner": roll})
    elif roll < 0.93 and visible:
        old.delete(stream)
    elif roll < 0.945:
        old.tombstone(stream)
    elif roll < 0.98:
        old.scavenge()


class Killed(BaseException):
    pass


@pytest.mark.parametrize("seed", range(12))
def test_interrupted_imports_catch_up_with_a_source_that_keeps_changing(
    old: FakeKurrent, store: pyesdb.Store, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The source also changes during a run. A run dies before any read or any write."""
    dice, streams = random.Random(seed), [f"s-{n}" for n in range(8)]
    is_disturbed = False

    def disturb() -> None:
        if is_disturbed and dice.random() < 0.1:
            change(old, dice.choice(streams), dice)
        if is_disturbed and dice.random() < 0.04:
            raise Killed

    def disturbed(write: Any) -> Any:
        return lambda *given, **named: disturb() or write(*given, **named)

    old.before_call = disturb
    for name in ("append_many", "truncate_stream", "delete_stream", "set_stream_metadata"):
        monkeypatch.setattr(pyesdb.Store, name, disturbed(getattr(pyesdb.Store, name)))
    for _ in range(4):
        for _ in range(20):
            change(old, dice.choice(streams), dice)
        is_disturbed = True
        for _ in range(3):
            with suppress(Killed):
                run(store, batch=5, in_use=True)
        is_disturbed = False
        assert run(store, batch=5).differing == 0
        assert_equal(old, store, streams)
    assert store.verify().ok


def test_old_checkpoints_are_converted(old: FakeKurrent, store: pyesdb.Store) -> None:
    with pytest.raises(pyesdb.RequestError, match="has no import"):
        position_from_kurrentdb(store, 0)
    for _ in range(3):
        old.append("a", 2)
        old.transaction("b", 2)
        run(store)
        store.append("own", [pyesdb.NewEvent("E") for _ in range(3)])
    for checkpoint in (event.commit_position for event in old.log):
        later = store.read_all(after=position_from_kurrentdb(store, checkpoint))
        assert [e.id for e in later if e.stream != "own"] == [
            e.id for e in old.log if e.commit_position > checkpoint and e.stream_name[0] != "$"
        ]
    with pytest.raises(pyesdb.RequestError, match="has imported up to"):
        position_from_kurrentdb(store, old.log[-1].commit_position + 1)


@pytest.mark.parametrize(("stream", "events"), [("a", 1), ("a", 3), ("a", 9), ("longer", 9)])
def test_another_source_is_refused(
    old: FakeKurrent, store: pyesdb.Store, monkeypatch: pytest.MonkeyPatch, stream: str, events: int
) -> None:
    old.append("a", 3)
    run(store)
    serve(monkeypatch).append(stream, events)
    with pytest.raises(transfer.SourceConflict, match="another database"):
        run(store)
    assert_equal(old, store, ["a"])


@pytest.mark.parametrize("then", ["append", "delete", "tombstone"])
@pytest.mark.parametrize("later", [0, 2])
def test_a_stream_that_was_written_in_the_target_is_not_changed(
    old: FakeKurrent, store: pyesdb.Store, then: str, later: int
) -> None:
    old.append("a")
    run(store)
    store.append("a", pyesdb.NewEvent("Own"))
    old.append("a", later)
    getattr(old, then)("a")
    old.append("b")
    with pytest.raises(transfer.TargetChanged, match="'a'"):
        run(store)
    run(store, skip_streams=["a"])
    assert [event.type for event in store.read("a")] == ["E", "Own"]
    assert store.version("b") == 0


@pytest.mark.parametrize("other", ["writer", "import"])
def test_a_write_during_the_run_is_noticed(
    old: FakeKurrent, store: pyesdb.Store, other: str
) -> None:
    old.append("a")
    old.append("b")
    calls = count()

    def interfere() -> None:
        if next(calls) == 3:  # the state of "b" is read, and "a" is in the batch
            if other == "writer":
                store.append("a", pyesdb.NewEvent("Own"))
            else:
                old.append("a")
                run(store, skip_streams=["b"])

    old.before_call = interfere
    with pytest.raises(transfer.TargetChanged if other == "writer" else pyesdb.TrackingConflict):
        run(store)


@pytest.mark.parametrize(
    ("stream", "more", "error"),
    [
        ("big", {"data": bytes(1 << 20)}, pyesdb.LimitExceeded),
        ("big", {"data": bytes(2 << 20)}, pyesdb.LimitExceeded),
        ("line\nbreak", {}, pyesdb.InvalidStreamName),
        ("x" * 600, {}, pyesdb.InvalidStreamName),
        ("typeless", {"type": ""}, pyesdb.InvalidEvent),
    ],
    ids=["at the limit", "large", "control character", "long name", "no type"],
)
@pytest.mark.parametrize("remedy", ["skip", "delete"])
def test_an_event_that_is_refused_stops_the_import(
    old: FakeKurrent, store: pyesdb.Store, stream: str, more: Any, error: Any, remedy: str
) -> None:
    old.append("a")
    old.append(stream, **more)
    old.append("a")
    with pytest.raises(error, match=f"Cannot import event 0 of stream '{stream[:3]}") as raised:
        run(store)
    assert store.version("a") == 0
    if remedy == "delete":
        old.delete(stream)
    run(store, skip_streams=[stream] if remedy == "skip" else [])
    assert_equal(old, store, ["a"])
    assert repr(stream) in str(raised.value)


def test_a_stream_that_was_skipped_cannot_be_imported_partially_later(
    old: FakeKurrent, store: pyesdb.Store
) -> None:
    old.append("a", 2)
    run(store, skip_streams=["a"])
    old.append("a")
    with pytest.raises(transfer.SourceConflict, match="before revision 2"):
        run(store)


@pytest.mark.parametrize("lifted", [{}, {"$maxCount": 6}])
@pytest.mark.parametrize(("before", "after", "batch"), [(0, 5, 100), (5, 0, 2)])
def test_removing_max_count_in_the_source_hides_no_new_event(
    old: FakeKurrent, store: pyesdb.Store, lifted: Any, before: int, after: int, batch: int
) -> None:
    old.set_metadata("a", {"$maxCount": 2})
    old.append("a", 2)
    run(store)
    old.append("a", before)
    old.set_metadata("a", lifted)
    old.append("a", after)
    assert run(store, batch=batch).warnings == ()
    assert_equal(old, store, ["a"])


@pytest.mark.parametrize(
    "invalid",
    [
        {"$maxAge": 60.0}, {"$maxAge": None}, {"$maxAge": 10**12}, {"$tb": 2**63}, {"$tb": True},
        {"$cacheControl": "5"}, {"$tmp": 1}, {"$acl": "$userStreamAcl"}, {"$acl": {"$r": [1]}},
        {"$acl": {"read": "ops"}}, {},
    ],
    ids=str,
)  # fmt: skip
def test_stream_metadata_that_the_source_ignores_hides_no_event(
    old: FakeKurrent, store: pyesdb.Store, invalid: Any
) -> None:
    kind = "application/json" if invalid else "application/octet-stream"
    old.set_ignored_metadata("a", {"$maxCount": 2, "team": "x", **invalid}, content_type=kind)
    old.append("a", 5)
    warnings = run(store).warnings
    assert_equal(old, store, ["a"])
    assert store.stream_info("a").custom == {"team": "x"}
    assert "invalid stream metadata" in warnings[0]


@pytest.mark.parametrize("imported", [0, 2, 3])
def test_a_scavenged_gap_is_filled_with_placeholder_events_and_reported(
    old: FakeKurrent, store: pyesdb.Store, imported: int
) -> None:
    old.append("a", imported)
    run(store)
    old.append("a", 6 - imported)
    old.remove("a", 2, 3)
    (warning,) = run(store).warnings
    assert "gap: 1, such as 'a'" in warning
    kept = [event.version for event in store.read("a") if event.type != "$Omitted"]
    assert kept == sorted({0, 1, 4, 5, *range(imported)})


def test_unusual_events_do_not_stop_the_import(old: FakeKurrent, store: pyesdb.Store) -> None:
    shown = [old.append("a"), old.append("a", type="$streamDeleted")]
    old.append("a", stream_position=1)
    shown.append(old.append("a"))
    assert run(store).hidden == 1
    assert [event.id for event in store.read("a")] == [event.id for event in shown]


def test_every_run_reports_the_streams_that_differ(old: FakeKurrent, store: pyesdb.Store) -> None:
    for stream in "ahead", "emptied", "revealed", "same", "skipped", "undeleted":
        old.append(stream, 3)
    old.set_metadata("revealed", {"$maxCount": 1})
    old.delete("undeleted")
    assert run(store).differing == 0
    for stream in "ahead", "own", "skipped":
        store.append(stream, pyesdb.NewEvent("Own"))
    store.truncate_stream("emptied", before_version=3)
    old.set_metadata("revealed", {})
    old.set_metadata("undeleted", {})
    done = run(store, skip_streams=["skipped"], in_use=True)
    assert done.warnings[:-1] == (
        "Stream 'ahead' differs: it ends at revision 2 in KurrentDB, but at 3 here.",
        "Stream 'emptied' differs: it ends at revision 2 in KurrentDB, but is empty here.",
        "Stream 'revealed' differs: it begins at revision 0 in KurrentDB, but at 2 here.",
        "Stream 'undeleted' differs: it ends at revision 2 in KurrentDB, but is empty here.",
    )
    assert done.differing == 4
    assert run(store, in_use=True).warnings[:3] == done.warnings[:3]
    with pytest.raises(transfer.SourceConflict, match=r"Stream 'ahead' differs.+in_use=True"):
        run(store)


def test_a_difference_does_not_swallow_the_warnings_that_no_later_run_repeats(
    old: FakeKurrent, store: pyesdb.Store
) -> None:
    old.append("ahead")
    run(store)
    store.append("ahead", pyesdb.NewEvent("Own"))
    old.append("secret")
    old.set_metadata("secret", {"$acl": {"$r": "ops"}})
    with pytest.raises(transfer.SourceConflict, match=r"\$acl was not copied"):
        run(store)
