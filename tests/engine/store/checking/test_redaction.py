"""A redaction beside other work: checks, decisions, consumers, copies and imports."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import Decider, NewEvent, select, transfer
from pyesdb.engine.node import redaction
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.model import commands as c
from tests.support.contract.erasing import MARKER, found
from tests.support.machine.lab import Lab, event, value

pytestmark = pytest.mark.slow
MASK: dict[str, Any] = {"data": {"name": "***"}, "reason": "ticket 7"}
NAMES = Decider(initial=str, evolve=lambda state, named: state + named.json()["name"], version=1)


@pytest.fixture
def database(tmp_path: Path) -> Iterator[pyesdb.Database]:
    with pyesdb.open(tmp_path / "db", durability="os") as opened:
        yield opened


@pytest.fixture
def shop(database: pyesdb.Database) -> pyesdb.Store:
    store = database.create_store("shop", allow_redaction=True)
    store.append("a", [NewEvent("Named", {"name": MARKER}) for _ in range(3)])
    return store


def test_a_verification_tolerates_a_redaction(shop: pyesdb.Store) -> None:
    def redact(*_: int) -> None:
        shop.redact(1, **MASK)

    assert shop.verify(on_progress=redact).ok
    assert next(shop.read("a")).redacted


def test_a_scavenge_without_a_rewrite_has_not_erased_the_values(shop: pyesdb.Store) -> None:
    shop.redact(1, **MASK)
    assert not shop.scavenge(rewrite=False).erased


def first_name(state: str, recorded: pyesdb.RecordedEvent) -> str:
    return state or recorded.json()["name"]


def test_a_state_from_before_the_redaction_is_not_stored_as_a_snapshot(shop: pyesdb.Store) -> None:
    def decide(_: str) -> NewEvent:
        shop.redact(select.everything, **MASK)
        return NewEvent("Seen")

    decider = Decider(initial=str, evolve=first_name)
    assert shop.handle(decider, "a", decide, snapshot_every=1).state == MARKER
    assert shop.handle(decider, "a", decide, snapshot_every=1).state == "***"
    assert [snapshot.version for snapshot in shop.list_snapshots()] == [3, 4]


@pytest.mark.parametrize(("stream", "max_count"), [("a", 3), ("other", 1)])
def test_the_state_of_a_stream_with_max_count_survives_a_redaction(
    database: pyesdb.Database, stream: str, max_count: int
) -> None:
    store = database.create_store("capped", allow_redaction=True, max_count=max_count)
    named = {"name": MARKER}
    store.append("other", NewEvent("Named", named))
    counter = Decider[int](initial=int, evolve=lambda count, _: count + 1, version=1)
    for count in range(1, 8):
        handled = store.handle(counter, "a", lambda _: NewEvent("Named", named), snapshot_every=1)
        assert handled.state == count
        if count == 3:
            store.redact(select.stream(stream), **MASK)


@pytest.mark.parametrize("interval", [1, 2, 3])
def test_the_state_survives_a_redaction_during_the_decision_that_hides_an_event(
    database: pyesdb.Database, interval: int
) -> None:
    """With the two shorter intervals, the load counts as long."""
    store = database.create_store("capped", allow_redaction=True, max_count=5)
    store.append("a", [NewEvent("Named", {"name": MARKER}) for _ in range(5)])

    def decide(_: str) -> NewEvent:
        store.redact(select.everything, **MASK)
        return NewEvent("Named", {"name": "new"})

    store.handle(NAMES, "a", decide, snapshot_every=interval)
    assert (
        store.handle(NAMES, "a", lambda _: [], snapshot_every=interval).state == "***" * 5 + "new"
    )


def build_named(names: str) -> list[NewEvent]:
    return [NewEvent("Named", {"name": name}) for name in names]


@pytest.mark.parametrize("kept", [1, 2])
def test_the_state_survives_a_redaction_after_a_long_load_from_a_snapshot(
    database: pyesdb.Database, kept: int
) -> None:
    """The redaction drops every snapshot that is newer than the loaded one."""
    store = database.create_store("capped", allow_redaction=True, max_count=5, snapshots_keep=kept)
    store.handle(NAMES, "a", lambda _: build_named("a"), snapshot_every=1)
    store.append("a", build_named("bcde"))

    def decide(_: str) -> list[NewEvent]:
        store.redact(5, **MASK)
        return build_named("f")

    store.handle(NAMES, "a", decide, snapshot_every=1)
    assert store.handle(NAMES, "a", lambda _: [], snapshot_every=1).state == "abcd***f"


@pytest.mark.parametrize("kept", [0, 1, 2])
def test_the_state_survives_a_redaction_in_the_retry_after_a_long_load(
    database: pyesdb.Database, kept: int
) -> None:
    store = database.create_store("capped", allow_redaction=True, max_count=5, snapshots_keep=kept)
    store.append("a", build_named("abcd"))

    def decide(state: str) -> list[NewEvent]:
        if state == "abcd":
            store.append("a", build_named("e"))
        else:
            store.redact(3, **MASK)
        return build_named("f")

    store.handle(NAMES, "a", decide, snapshot_every=1)
    assert store.handle(NAMES, "a", lambda _: [], snapshot_every=1).state == "ab***def"


@pytest.mark.parametrize("change", ["metadata", "truncation"])
def test_a_change_of_the_stream_beside_a_redaction_is_not_taken_for_a_deletion(
    database: pyesdb.Database, change: str
) -> None:
    store = database.create_store("capped", allow_redaction=True, max_count=3)
    store.append("a", build_named("abc"))

    def decide(_: str) -> list[NewEvent]:
        store.redact(1, **MASK)
        if change == "metadata":
            store.set_stream_metadata("a", max_count=3)
        else:
            store.truncate_stream("a", before_version=1)
        return build_named("def")

    store.handle(NAMES, "a", decide, snapshot_every=1)
    assert store.handle(NAMES, "a", lambda _: [], snapshot_every=1).state == "***bcdef"


def test_a_file_with_a_deciders_snapshot_can_be_repaired(
    database: pyesdb.Database, shop: pyesdb.Store, tmp_path: Path
) -> None:
    decider = Decider(initial=str, evolve=first_name)
    shop.handle(decider, "a", lambda _: NewEvent("Seen"), snapshot_every=1)
    database.close()
    with closing(sqlite3.connect(next(tmp_path.rglob("shop/*.db")))) as other_program:
        other_program.execute("VACUUM")
    with pyesdb.open(tmp_path / "db") as reopened:
        assert reopened.store("shop").verify().ok


def test_a_redaction_marker_set_by_the_writer_does_not_hide_a_conflict(shop: pyesdb.Store) -> None:
    mark, new = {"$redacted": ["data.n"]}, pyesdb.StreamState.NO_STREAM
    first = NewEvent("E", {"n": 1}, metadata=mark)
    shop.append("b", first, expected=new)
    with pytest.raises(pyesdb.ConflictError):
        shop.append("b", NewEvent("E", {"n": 2}, metadata=mark, id=first.id), expected=new)


def test_a_truncation_during_a_redaction_aborts_it_and_keeps_the_snapshot(
    shop: pyesdb.Store,
) -> None:
    def truncate(*_: int) -> None:
        shop.truncate_stream("a", before_version=1)

    snapshot = shop.record_snapshot("s", "a", 2, {})
    with pytest.raises(pyesdb.SnapshotConflict):
        shop.redact(2, on_progress=truncate, **MASK)
    assert shop.list_snapshots() == [snapshot]


@pytest.mark.parametrize("keep", [False, True])
def test_a_snapshot_recorded_during_a_redaction_is_kept_only_on_request(
    shop: pyesdb.Store, keep: bool
) -> None:
    def record_later_state(done: int, total: int) -> None:
        if done * 2 == total:  # the search has ended
            shop.record_snapshot("s", "a", 2, {"name": MARKER})

    def redact(**options: Any) -> pyesdb.RedactionResult:
        return shop.redact([2, 3], keep_snapshots=keep, **MASK, **options)

    shop.truncate_stream("a", before_version=1)
    shop.record_snapshot("s", "a", 1, {"name": "***"})
    if not keep:
        for options in {"on_progress": record_later_state}, {}:
            with pytest.raises(pyesdb.SnapshotConflict, match="version 2"):
                redact(**options)
        shop.delete_snapshot("s", "a", 2)
    assert redact(on_progress=record_later_state if keep else None).events == 2


def test_a_consumer_has_the_old_values_until_its_lease_ends(clock: Any, shop: pyesdb.Store) -> None:
    shop.save_subscription("mail", select.everything, order="none", ack_timeout=600)
    with shop.consume("mail") as consumer:
        consumer.ack(next(consumer))
        shop.redact(select.everything, **MASK)
        fetched = next(consumer)
        assert fetched.json() == {"name": MARKER}
        shop.append("copies", NewEvent("Named", fetched.json()))
        consumer.ack(fetched)
        consumer.flush()
        clock.move(seconds=601)
        assert shop.redact(select.everything, **MASK).events == 1
        assert [next(consumer).json() for _ in range(2)] == [{"name": "***"}] * 2


def test_an_interrupted_redaction_is_audited_and_can_be_repeated(
    database: pyesdb.Database, shop: pyesdb.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: int) -> None:
        if next(shop.read("a")).redacted:
            raise InterruptedError

    monkeypatch.setattr(redaction, "STEP_EVENTS", 1)
    with pytest.raises(InterruptedError):
        shop.redact(select.everything, on_progress=interrupt, **MASK)
    assert list(database.audit())[-1].type == "RedactionStarted"
    assert shop.verify().ok
    assert shop.redact(select.everything, **MASK).events == 2


def test_large_events_are_redacted_in_several_steps(shop: pyesdb.Store) -> None:
    for _ in range(5):
        shop.append("a", NewEvent("Named", {"scan": "x" * 300_000, "name": MARKER}))
    before = shop.verify().entries
    assert shop.redact(select.everything, **MASK).events == 8
    assert shop.verify().entries == before + 3


def test_a_redaction_causes_no_redelivery_and_erases_the_reason_of_a_parked_event(
    shop: pyesdb.Store, tmp_path: Path
) -> None:
    shop.save_subscription("mail", select.everything, order="none")
    with shop.consume("mail") as consumer:
        consumer.ack(next(consumer))
        consumer.nack(next(consumer), "park", reason=f"no mailbox {MARKER}")
    shop.redact(select.everything, **MASK)
    assert [parked.reason for parked in shop.parked("mail")] == ["redacted"]
    with shop.consume("mail") as consumer:
        delivered = next(consumer)
        assert (delivered.position, delivered.json()) == (3, {"name": "***"})
    assert shop.scavenge().erased
    assert not found(tmp_path)


def test_copies_contain_no_redacted_values_even_before_a_scavenge(
    database: pyesdb.Database, shop: pyesdb.Store, tmp_path: Path
) -> None:
    shop.append("a", NewEvent("Named", {"name": MARKER * 5000}))
    shop.redact(select.everything, **MASK)
    transfer.export_events(shop, tmp_path / "export.jsonl")
    transfer.import_events(database.create_store("imported"), tmp_path / "export.jsonl")
    database.backup_store("shop", tmp_path / "backup")
    copies = [
        database.store("imported"),
        database.restore_backup(tmp_path / "backup", as_="restored"),
        database.copy_store("shop", "whole"),
        database.copy_store("shop", "earlier", as_of=2),
        database.copy_store("shop", "selected", select=select.stream("a")),
    ]
    for copy in copies:
        assert copy.verify().ok
        assert {recorded.redacted for recorded in copy.read("a")} == {("data.name",)}
    assert {Path(name).parent.name for name in found(tmp_path)} == {"shop"}


@pytest.mark.parametrize("has_header", [True, False])
def test_a_repeated_import_does_not_restore_redacted_values(
    database: pyesdb.Database, shop: pyesdb.Store, tmp_path: Path, has_header: bool
) -> None:
    path, target = tmp_path / "export.jsonl", database.create_store("target", allow_redaction=True)
    lines = [
        f'{{"stream":"a","type":"T","id":"{each.id}","data":{each.data.decode()}}}\n'
        for each in shop.read("a")
    ]
    transfer.export_events(shop, path) if has_header else path.write_text("".join(lines))
    transfer.import_events(target, path)
    target.redact(select.everything, **MASK)
    if not has_header:
        path.write_text("".join(lines[:2]))  # each event of a shorter file is looked up
    transfer.import_events(target, path)
    assert [recorded.json() for recorded in target.read_all()] == [{"name": "***"}] * 3


@pytest.mark.usefixtures("unrecorded")  # a replay would lack the damage
def test_a_redaction_does_not_recompute_the_digest_of_a_damaged_append(tmp_path: Path) -> None:
    lab = Lab(tmp_path / "store.db")
    lab.append("a", [event(data=b'{"name":1}'), event()])
    digests = lab.rows("SELECT digest FROM event")
    lab.tx.run("set_event_content", b"damage", b"", 2)
    assert value(lab.do(c.RedactEvents, (1,), {"data.name": b"0"}, ()))[0] == 1
    assert lab.rows("SELECT digest FROM event") == digests
    lab.close()


def test_a_redaction_respects_a_size_limit_that_the_open_store_has_not_loaded_yet(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """In a cluster, another node may have changed the setting a moment ago."""
    with pyesdb.open(":memory:") as db:
        store = db.create_store("shop", allow_redaction=True)
        store.append("a", NewEvent("E", {"name": "Ada"}))
        monkeypatch.setattr(StoreRuntime, "configure", lambda *_: False)
        db.update_store("shop", max_event_bytes=200)
        with pytest.raises(pyesdb.LimitExceeded):
            store.redact(1, data={"name": "x" * 200}, reason="test")
