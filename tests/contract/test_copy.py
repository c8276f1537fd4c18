"""Copies: a whole store, its history up to a point, a selection; the source never changes."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import Append, NewEvent, RequestError, select
from pyesdb.transfer import copy_events
from tests.support.contract.tools import everything, new_events, one, positions, types, versions


def same(event: Any) -> tuple[Any, ...]:
    """What a split keeps of an event."""
    return (
        event.stream,
        event.id,
        event.type,
        event.data,
        dict(event.metadata),
        event.tags,
        event.content_type,
        event.created,
        event.time,
    )


@pytest.fixture
def source(db: Any) -> Any:
    """A store whose streams interleave; positions 1 to 12."""
    store = db.create_store("source", description="of the source", tags=["gold"])
    store.append("a", [one("A", n, tags=["even"] if n % 2 == 0 else []) for n in range(4)])
    store.append_many([Append("b", new_events(2, "B")), Append("a", new_events(2, "A2"))])
    store.append("c", NewEvent("C", b"\0\1", content_type="image/png", metadata={"k": [1]}))
    store.append("b", new_events(3, "B2", time=datetime(2001, 2, 3, tzinfo=UTC)))
    return store


def test_a_full_copy_has_the_same_events_and_a_new_history(db: Any, source: Any) -> None:
    source.record_snapshot("src", "a", 3, {"n": 3})
    source.append("t", one(), tracking=("feed", 9))
    source.set_stream_metadata("a", custom={"x": 1}, max_count=100)
    before = everything(source)
    copy = db.copy_store("source", "copy")
    assert everything(copy) == everything(source) == before
    assert copy.tracked("feed") == 9
    assert copy.read_snapshot("src", "a").json() == {"n": 3}
    assert copy.stream_info("a") == source.stream_info("a")
    config = db.get_store_config("copy")
    assert (config.description, config.tags) == ("of the source", ("gold",))
    assert copy.verify().ok
    assert copy.info().incarnation > source.info().incarnation
    copy.append("a", one())
    assert everything(source) == before
    token = source.append("a", one()).token
    with pytest.raises(pyesdb.HistoryChanged):
        copy.read("a", at_least=token).to_list()


@pytest.mark.parametrize("position", [0, 1, 3, 5, 7, 9, 12, 40])
def test_a_copy_ends_at_the_given_position(db: Any, source: Any, position: int) -> None:
    before = everything(source)
    fork = db.copy_store("source", "fork", as_of=position)
    assert everything(fork) == [event for event in before if event[0] <= position]
    assert fork.verify().ok
    head = min(position, 12)
    assert fork.stats().position == fork.stats().events == head
    expected = {"a": [1, 2, 3, 4, 7, 8], "b": [5, 6, 10, 11, 12], "c": [9]}
    for stream, stored in expected.items():
        left = sum(place <= position for place in stored)
        assert fork.version(stream) == (left - 1 if left else pyesdb.StreamState.NO_STREAM)
    assert fork.append("a", one()).position == head + 1
    assert fork.verify().ok
    assert everything(source) == before


def test_a_copy_ends_at_the_given_time(clock: Any, db: Any) -> None:
    store = db.create_store("source")
    moments = []
    for n in range(4):
        moments.append(clock.now)
        store.append(f"s{n % 2}", one("E", n))
        clock.move(seconds=10)
    cases = {
        moments[0] - timedelta(seconds=1): 0,
        moments[0]: 1,
        moments[2] + timedelta(seconds=9): 3,
        moments[3] + timedelta(days=1): 4,
    }
    for number, (moment, count) in enumerate(cases.items()):
        fork = db.copy_store("source", f"fork{number}", as_of=moment)
        assert positions(fork.read_all()) == list(range(1, count + 1))
        assert fork.verify().ok


def test_a_store_larger_than_any_cache_can_be_copied_up_to_a_position(db: Any) -> None:
    store = db.create_store("source")
    for n in range(5):
        store.append(f"s{n}", [NewEvent("Big", b"x" * 200_000) for _ in range(10)])
    fork = db.copy_store("source", "fork", as_of=41)
    assert fork.verify().ok
    assert positions(fork.read_all()) == list(range(1, 42))


@pytest.mark.not_on(
    "cluster-elsewhere", reason="it changes or compares files while no server has them open"
)
def test_a_copy_up_to_a_position_contains_nothing_from_later_events(db: Any, source: Any) -> None:
    """It has no trace of later events, and a retry of their call is a new call."""
    source.record_snapshot("src", "a", 2, {"n": 2})
    source.record_snapshot("src", "a", 5, {"n": 5})
    late = one("Secret", {"of": "the tail"}, tags=["secret"])
    source.append("late", late, tracking=("feed", 3))
    fork = db.copy_store("source", "fork", as_of=8)
    assert [s.version for s in fork.list_snapshots()] == [2, 5]
    earlier = db.copy_store("source", "earlier", as_of=4)
    assert [s.version for s in earlier.list_snapshots()] == [2]
    assert fork.tracked("feed") is None
    assert not fork.append("late", late).duplicate
    assert list(earlier.streams()) == ["a"]
    assert b"the tail" not in Path(earlier.info().config.data_dir, "store.db").read_bytes()


def test_a_copy_up_to_a_position_has_the_current_metadata_of_its_streams(
    db: Any, source: Any
) -> None:
    source.truncate_stream("a", before_version=5)
    source.delete_stream("b")
    source.set_stream_metadata("c", max_count=9)
    fork = db.copy_store("source", "fork", as_of=9)
    assert fork.verify().ok
    assert versions(fork.read("a")) == [5]
    with pytest.raises(pyesdb.StreamDeleted):
        fork.read("b").to_list()
    assert fork.stream_info("c").max_count == 9
    earlier = db.copy_store("source", "earlier", as_of=3)
    assert versions(earlier.read("a")) == []
    assert earlier.version("a") == 2
    assert earlier.verify().ok


def test_a_copy_of_selected_events_keeps_their_ids_order_and_times(db: Any, source: Any) -> None:
    chosen = select.tags("even") | select.stream("b") | select.event_type("C")
    split = db.copy_store("source", "split", select=chosen)
    expected = [same(event) for event in source.read_all(select=chosen)]
    assert [same(event) for event in split.read_all()] == expected
    assert len(expected) == 8
    assert positions(split.read_all()) == list(range(1, 9))
    assert versions(split.read("a")) == [0, 1]
    assert split.verify().ok
    assert db.get_store_config("split").description == "of the source"
    assert split.append("b", one()).version == 5


def test_a_copy_of_selected_events_ends_at_the_given_position(db: Any, source: Any) -> None:
    split = db.copy_store("source", "split", select=select.stream("b"), as_of=10)
    assert types(split.read_all()) == ["B", "B", "B2"]
    nothing = db.copy_store("source", "nothing", select=select.stream("nobody"))
    assert everything(nothing) == []
    assert nothing.append("s", one()).position == 1


def test_hidden_events_stay_hidden_in_a_copy_of_selected_events(db: Any, source: Any) -> None:
    source.truncate_stream("a", before_version=4)
    source.delete_stream("b")
    source.set_stream_metadata("a", max_age=3600, max_count=3, custom={"x": 1})
    split = db.copy_store("source", "split", select=select.pattern(type="A*") | select.stream("b"))
    assert types(split.read_all(hidden=True)) == ["A2", "A2"]
    info = split.stream_info("a")
    assert (info.max_age, info.max_count, info.custom) == (timedelta(hours=1), 3, {"x": 1})
    assert split.verify().ok


COUNTER = pyesdb.Decider(initial=lambda: 0, evolve=lambda count, _: count + 1, version=1)


@pytest.mark.parametrize("hidden", [4, 7], ids=["some", "all"])
@pytest.mark.parametrize(
    "chosen",
    [select.everything, select.pattern(stream="a*"), select.stream("a") | select.tags("even")],
    ids=["everything", "prefix", "name"],
)
def test_a_stream_whose_snapshot_replaces_events_is_refused_and_can_be_transferred(
    db: Any, source: Any, chosen: pyesdb.Selector, hidden: int
) -> None:
    source.handle(COUNTER, "a", lambda _: one(), snapshot_every=1)
    source.truncate_stream("a", before_version=hidden)
    with pytest.raises(RequestError, match=r"'a'.*copy_events.*keep_versions=True"):
        db.copy_store("source", "split", select=chosen)
    target = db.create_store("split")  # the id is still free
    copy_events(source, target, select=chosen, keep_versions=True)
    assert target.state(COUNTER, "a").state == 7


@pytest.mark.parametrize(
    "chosen",
    [select.event_type("Paid"), select.tags("eu"), select.pattern(type="P*")],
    ids=["type", "tag", "pattern"],
)
def test_a_selector_that_matches_all_events_of_a_truncated_stream_is_refused(
    db: Any, source: Any, chosen: pyesdb.Selector
) -> None:
    paid = [NewEvent("Paid", tags=["eu"]) for _ in range(7)]
    source.handle(COUNTER, "account", lambda _: paid, snapshot_every=1)
    source.truncate_stream("account", before_version=5)
    with pytest.raises(RequestError, match="Stream 'account' hides its events before version 5"):
        db.copy_store("source", "split", select=chosen)
    target = db.create_store("split")
    copy_events(source, target, select=chosen, keep_versions=True)
    with pytest.raises(pyesdb.IncompleteState):
        target.state(COUNTER, "account")
    source.append("account", one())  # now the selection has only a part of the stream
    assert len(db.copy_store("source", "part", select=chosen).read("account").to_list()) == 2


def test_a_copy_of_selected_events_keeps_their_effect_ids(db: Any, source: Any) -> None:
    def send(store: Any) -> list[Any]:
        ids = [pyesdb.to_command_id(f"webhook:{number}") for number in range(4)]
        parts = [Append("other", one()), Append("new", [one(), one("Paid")])]
        return [
            store.append("x", one("Paid"), command_id=ids[0]),
            store.append(
                "y", one("Paid"), expected=pyesdb.StreamState.NO_STREAM, command_id=ids[1]
            ),
            store.append_many(parts, command_id=ids[2]),
            store.append("omitted", one(), command_id=ids[3]),
        ]

    def pay(store: Any) -> int:
        command_id = pyesdb.to_command_id("payment")
        return store.handle(COUNTER, "x", lambda _: one("Paid"), command_id=command_id).state

    send(source)
    pay(source)
    split = db.copy_store("source", "split", select=select.event_type("Paid"))
    assert split.verify().ok
    results = send(split)
    assert [result.duplicate for result in results] == [True, True, True, False]
    assert [result.position for result in results] == [1, 2, 3, 5]
    assert pay(split) == 2


def test_a_store_that_moves_in_from_another_database_keeps_its_effect_ids(
    db: Any, tmp_path: Path
) -> None:
    command_id = pyesdb.to_command_id("payment")
    with pyesdb.open(tmp_path / "former", durability="os") as former:
        former.create_store("acme").handle(COUNTER, "x", lambda _: one(), command_id=command_id)
        former.backup_store("acme", tmp_path / "acme.backup")
    for store_id in "acme", "renamed":
        moved = db.restore_backup(tmp_path / "acme.backup", as_=store_id)
        assert moved.handle(COUNTER, "x", lambda _: one(), command_id=command_id).state == 1


def test_a_copy_does_not_make_an_incomplete_state_look_complete(db: Any, source: Any) -> None:
    source.set_stream_metadata("a", max_count=2)
    with pytest.raises(RequestError, match="Stream 'a' hides its events before version 4"):
        db.copy_store("source", "split", select=select.stream("a"))


def test_a_copy_accepts_streams_whose_states_need_no_hidden_events(db: Any, source: Any) -> None:
    source.truncate_stream("a", before_version=4)  # it is not selected
    source.delete_stream("b")
    source.append("b", one())
    source.set_stream_metadata("b", max_count=5)
    source.delete_stream("c")
    split = db.copy_store("source", "split", select=select.stream("b") | select.stream("c"))
    assert [split.state(COUNTER, stream).state for stream in "bc"] == [1, 0]
    assert split.append("c", one()).version == 0


@pytest.mark.parametrize(("other", "events"), [("nobody", 0), ("a", 6)])
def test_a_copy_has_the_tombstones_of_selected_streams(
    db: Any, source: Any, other: str, events: int
) -> None:
    source.tombstone_stream("b")
    source.tombstone_stream("c")
    source.tombstone_stream("unused", missing_ok=True)
    chosen = select.stream("b") | select.pattern(stream="un*") | select.stream(other)
    split = db.copy_store("source", "split", select=chosen)
    for stream in "b", "unused":
        with pytest.raises(pyesdb.StreamTombstoned):
            split.append(stream, one())
    assert split.append("c", one()).position == events + 1
    assert split.verify().ok


def test_a_copy_of_selected_events_is_complete_over_many_transactions(
    db: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Appends, entries and transactions end where they must, not where the source's ended."""
    from pyesdb.engine.store.offline import extract

    monkeypatch.setattr(extract, "_APPEND_EVENTS", 7)
    monkeypatch.setattr(extract, "_BATCH_ENTRIES", 3)
    store = db.store()
    repeated = one("Twice")
    store.append("$twice"[1:], repeated)
    for n in range(10):
        store.append(f"s{n % 3}", new_events(5 + n))
    store.append("twice", new_events(1))
    store.append("twice", repeated, expected=1)
    store.append(None, new_events(2, "Loose"))
    split = db.copy_store("default", "split", select=select.everything)
    assert [same(e) for e in split.read_all()] == [same(e) for e in store.read_all()]
    assert split.verify().ok


def test_limits_of_the_source_do_not_stop_a_copy(db: Any) -> None:
    """They enter when the events are in: a copy is as full as its source, and no less."""
    store = db.create_store("source", indexed_payload=["n"])
    store.append("s", new_events(20))
    db.update_store("source", max_events=10, max_append_events=2, max_count=5)
    for name, chosen in (("clone", None), ("split", select.everything)):
        copy = db.copy_store("source", name, select=chosen)
        assert len(everything(copy)) == 20
        assert positions(copy.read_all(select=select.payload({"n": 7}), hidden=True)) == [8]
        assert copy.verify().ok
        with pytest.raises(pyesdb.LimitExceeded):
            copy.append("s", new_events(1))


def test_a_copy_of_a_frozen_store_is_not_frozen(db: Any, source: Any) -> None:
    db.save_template("t", max_append_events=50)
    db.create_store("frozen", template="t").append("s", one())
    db.freeze_store("frozen")
    copy = db.copy_store("frozen", "copy")
    assert copy.append("s", one()).version == 1
    assert db.list_stores()["copy"].template == "t"
    assert db.get_store_status("frozen") == "frozen"


def test_bad_calls_are_refused_and_leave_no_draft(db: Any, source: Any, data_dir: Path) -> None:
    calls: list[tuple[type[Exception], Callable[[], Any]]] = [
        (pyesdb.StoreAlreadyExists, lambda: db.copy_store("source", "source")),
        (pyesdb.StoreNotFound, lambda: db.copy_store("nobody", "x")),
        (pyesdb.InvalidStoreId, lambda: db.copy_store("source", "No Id")),
        (pyesdb.InvalidStoreId, lambda: db.copy_store("$system", "x")),
        (pyesdb.InvalidSelector, lambda: db.copy_store("source", "x", select="all")),
        (RequestError, lambda: db.copy_store("source", "x", as_of=-1)),
        (RequestError, lambda: db.copy_store("source", "x", as_of="now")),
        (RequestError, lambda: db.copy_store("source", "x", as_of=datetime(2020, 1, 1))),  # noqa: DTZ001
    ]
    for error, call in calls:
        with pytest.raises(error):
            call()
    assert sorted(db.list_stores()) == ["default", "source"]
    assert list(data_dir.glob("**/drafts/*")) == []


def test_a_store_can_be_copied_while_others_write(
    db: Any, source: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The copy is of one moment, whatever is committed between its pages."""
    from pyesdb.engine.store.offline import extract

    real = extract._CopyBuilder.add

    def add(self: Any, events: Any) -> None:
        source.append("a", one("Later"))
        source.truncate_stream("b", before_version=4)
        real(self, events)

    source.append("big", new_events(200, "Big"))
    before = [same(event) for event in source.read_all(hidden=True)]
    monkeypatch.setattr(extract._CopyBuilder, "add", add)
    split = db.copy_store("source", "split", select=select.everything)
    assert [same(event) for event in split.read_all(hidden=True)] == before


@pytest.mark.not_on(
    "windows", reason="it needs forks, modes of files, or another feature that Windows lacks"
)
@pytest.mark.not_on(
    "cluster-elsewhere", reason="it changes or compares files while no server has them open"
)
def test_only_the_owner_can_read_the_files_of_a_copy(db: Any, source: Any) -> None:
    db.copy_store("source", "whole")
    db.copy_store("source", "past", as_of=3)
    db.copy_store("source", "part", select=select.stream("a"))
    for name in ("source", "whole", "past", "part"):
        folder = Path(db.get_store_config(name).data_dir)
        assert folder.stat().st_mode & 0o777 == 0o700
        assert {path.stat().st_mode & 0o777 for path in folder.iterdir()} == {0o600}
