"""Deleted and scavenged data is in no file of the database, and in no later backup or copy."""

import sqlite3
import uuid
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations, select
from pyesdb.engine.node import scavenging, trash
from pyesdb.engine.store import leftovers
from tests.support.contract.erasing import MARKER, found
from tests.support.targets import REPLICATED

pytestmark = [
    pytest.mark.restarted,
    pytest.mark.not_on(
        "cluster", reason="it changes or compares files while no server has them open"
    ),
]


def is_clean(result: pyesdb.ScavengeResult) -> bool:
    """True if the store's files have no trace. A shared log still has, so it is not `erased`."""
    assert not (result.erased if REPLICATED else result.kept_by_cluster)
    return result.kept_by_cluster if REPLICATED else result.erased


def others(store: Any, number: int) -> None:
    """Events of other customers between those of Ada, so that pages are moved."""
    for n in range(20):
        new = NewEvent("Seen", {"by": f"other-{number}-{n}", "pad": "x" * (n * 37 % 400)})
        store.append(f"other-{(number * 7 + n) % 40}", new)


def fill(store: Any) -> None:
    for number in range(30):
        others(store, number)
        new = NewEvent(
            f"Type-{MARKER}" if number == 7 else "Moved",
            {"street": f"{MARKER} street {number}", "customer": {"name": MARKER}},
            tags=[f"customer:{MARKER}", "all"],
            metadata={"by": MARKER},
        )
        store.append(f"customer-{MARKER}", new)


@pytest.fixture
def shop(db: Any) -> Any:
    return db.create_store("shop", indexed_payload=["customer.name"])


@pytest.mark.parametrize("tombstone", [True, False])
def test_an_erased_customer_is_in_no_file(
    db: Any, shop: Any, data_dir: Path, tmp_path: Path, tombstone: bool
) -> None:
    stream = f"customer-{MARKER}"
    fill(shop)
    shop.set_stream_metadata(stream, custom={"name": MARKER})
    shop.record_snapshot("Customer", stream, 3, {"name": MARKER})
    shop.append(stream, NewEvent("Big", {"scan": MARKER * 2000}))
    with suppress(pyesdb.WrongExpectedVersion):  # its refusal is recorded, with the name in it
        shop.append(stream, NewEvent("Late"), expected=3)
    assert found(data_dir)
    (shop.tombstone_stream if tombstone else shop.delete_stream)(stream)
    with suppress(pyesdb.StreamTombstoned, pyesdb.StreamDeleted):
        shop.truncate_stream(stream, before_version=1)
    result = shop.scavenge()
    assert (result.events, is_clean(result), result.held_by) == (31, True, ())
    assert found(data_dir) == {}
    db.backup_store("shop", tmp_path / "after.backup")
    db.copy_store("shop", "copy")
    db.copy_store("shop", "fork", as_of=100)
    db.copy_store("shop", "split", select=select.everything)
    assert found(data_dir, tmp_path / "after.backup") == {}
    assert len(shop.read_all(hidden=True).to_list()) == 600
    assert shop.verify().ok
    assert db.store("copy").verify().ok


def test_erasing_the_name_of_a_stream_does_not_change_the_results_of_calls(shop: Any) -> None:
    """Its name is gone from the file, but calls with the name give the same results as before."""
    for name in ("dead", "gone"):
        shop.append(name, [NewEvent("E")] * 3)
    shop.tombstone_stream("dead")
    shop.delete_stream("gone")
    before = {name: shop.stream_info(name) for name in ("dead", "gone")}
    assert shop.scavenge().events == 6
    for name, info in before.items():
        now = shop.stream_info(name)
        assert (now.stream, now.state, now.version) == (name, info.state, info.version)
    with pytest.raises(pyesdb.StreamTombstoned):
        shop.append("dead", NewEvent("E"))
    with pytest.raises(pyesdb.StreamTombstoned):
        shop.read("dead").to_list()
    with pytest.raises(pyesdb.StreamDeleted):
        shop.read("gone").to_list()
    assert shop.append("gone", NewEvent("E"), expected=2).version == 3
    assert list(shop.streams()) == ["gone"]
    shop.delete_stream("gone")
    shop.scavenge()
    assert shop.append("gone", NewEvent("E")).version == 4
    assert shop.verify().ok


def test_many_names_are_erased_in_several_steps(
    shop: Any, data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leftovers, "_NAMES", 3)
    for n in range(11):
        tags = [f"{MARKER}-{n}", f"{MARKER}+{n}", "all"]
        shop.append(f"{MARKER}-{n}", NewEvent(f"{MARKER}-{n % 5}", tags=tags))
        shop.append("stays", NewEvent(f"Kept-{n}", tags=[f"kept-{n}"]))
        shop.delete_stream(f"{MARKER}-{n}")
    assert is_clean(shop.scavenge())
    assert found(data_dir) == {}
    assert [e.type for e in shop.read("stays")] == [f"Kept-{n}" for n in range(11)]
    assert len(shop.read_all(select=select.tags("kept-10"), hidden=True).to_list()) == 1
    assert shop.verify().ok


def test_a_scavenge_keeps_types_and_tags_that_other_streams_use(shop: Any) -> None:
    shop.append("a", NewEvent("Shared", tags=["both", "mine"]))
    shop.append("b", NewEvent("Shared", tags=["both"]))
    shop.delete_stream("a")
    shop.scavenge()
    assert [e.stream for e in shop.read_all(select=select.tags("both"), hidden=True)] == ["b"]
    assert [e.type for e in shop.read("b")] == ["Shared"]
    shop.append("c", NewEvent("New", tags=["mine", "newer"]))
    assert [e.stream for e in shop.read_all(select=select.tags("mine"), hidden=True)] == ["c"]
    assert shop.verify().ok


@pytest.mark.not_on(
    "processes",
    reason="it patches or inspects the engine in this process, which does not own the store",
)
def test_a_large_file_is_rewritten_on_request(
    db: Any,
    shop: Any,
    data_dir: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A backup is clean all the same."""
    monkeypatch.setattr(scavenging, "REWRITE_BYTES", 1000)
    fill(shop)
    shop.delete_stream(f"customer-{MARKER}")
    assert not shop.stats().needs_rewrite
    assert not is_clean(shop.scavenge())
    db.backup_store("shop", tmp_path / "after.backup")
    assert shop.stats().needs_rewrite
    db.copy_store("shop", "copy")
    assert found(tmp_path / "after.backup", data_dir / "stores" / "copy") == {}
    assert db.restore_backup(tmp_path / "after.backup", as_="again").verify().ok
    db.copy_store("shop", "earlier", as_of=2)
    assert not db.store_stats("earlier").needs_rewrite
    assert is_clean(shop.scavenge(rewrite=True))
    assert found(data_dir) == {}
    assert not shop.stats().needs_rewrite
    assert is_clean(shop.scavenge())  # it knows that nothing was removed since


@pytest.mark.not_on("processes", reason="it patches the engine in this process")
def test_a_copy_needs_a_rewrite_if_its_source_has_not_erased_the_names_yet(
    db: Any, shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scavenging, "_erase_names", lambda *_: None)  # as after an interruption
    shop.append("customer", NewEvent("T", tags=[MARKER]))
    shop.delete_stream("customer")
    assert shop.scavenge(rewrite=False).events == 1
    db.copy_store("shop", "copy")
    assert db.store_stats("copy").needs_rewrite


@pytest.mark.not_on("processes", reason="it patches the engine in this process")
def test_a_copy_of_the_past_does_not_rely_on_a_later_rewrite_of_its_source(
    db: Any, shop: Any, data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The source was rewritten after three removals. The copy removes two events and a name."""
    shop.append("customer", [NewEvent("T", {"scan": MARKER * 2000}), NewEvent("T")])
    shop.append("early", NewEvent("T"))
    shop.append("late", [NewEvent("T") for _ in range(4)])
    shop.truncate_stream("late", before_version=3)
    assert is_clean(shop.scavenge())
    shop.delete_stream("early")
    with monkeypatch.context() as patch:
        patch.setattr(scavenging, "_erase_names", lambda *_: None)  # as after an interruption
        shop.scavenge(rewrite=False)
    db.copy_store("shop", "copy", as_of=3)
    copy = db.store("copy")
    copy.truncate_stream("customer", before_version=1)
    assert not is_clean(copy.scavenge(rewrite=False))
    assert is_clean(copy.scavenge())
    assert found(data_dir / "stores" / "copy") == {}


def test_files_shrink_by_the_reported_number_of_bytes(shop: Any, data_dir: Path) -> None:
    def size() -> int:
        files = [data_dir / "stores" / "shop" / name for name in ("store.db", "store.db-wal")]
        return sum(file.stat().st_size for file in files if file.exists())

    assert shop.scavenge().events == 0  # the restart before the first scavenge changes the sizes
    for _ in range(10):
        shop.append("s", [NewEvent("T", {"p": "x" * 1000})] * 500)
    shop.truncate_stream("s", before_version=4990)
    before = size()
    result = shop.scavenge()
    assert result.events == 4990
    assert 0 <= before - result.bytes - size() < 100_000  # what is committed behind it is small
    assert size() < 500_000


def test_a_large_file_shrinks_in_steps(
    shop: Any, data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scavenging, "REWRITE_BYTES", 1000)
    for _ in range(10):
        shop.append("s", [NewEvent("T", {"p": "x" * 1000})] * 500)
    shop.truncate_stream("s", before_version=4000)
    assert shop.scavenge().bytes > 4_000_000
    file = data_dir / "stores" / "shop" / "store.db"
    assert file.stat().st_size < 2_500_000
    with closing(sqlite3.connect(f"file:{file}?mode=ro", uri=True)) as plain:
        assert plain.execute("PRAGMA freelist_count").fetchone() == (0,)
    assert shop.verify().ok
    assert len(shop.read("s").to_list()) == 1000


def test_the_result_names_the_subscriptions_that_keep_events_from_being_scavenged(
    shop: Any,
) -> None:
    shop.append("a", NewEvent("Test"))
    shop.save_subscription("tried-once", select.event_type("Test", "T"), after=0)
    shop.save_subscription("of-others", select.event_type("Other"), after=0)
    shop.append("s", [NewEvent("T")] * 50)
    shop.append("s", [NewEvent("U")] * 50)
    shop.delete_stream("s")
    result = shop.scavenge()
    assert (result.events, result.held_by, is_clean(result)) == (0, ("tried-once",), False)
    shop.remove_subscription("tried-once")
    result = shop.scavenge()
    assert (result.events, result.held_by, is_clean(result)) == (100, (), True)


def test_a_subscription_that_is_caught_up_does_not_hold_back_a_scavenge(shop: Any) -> None:
    """Also while it is consumed, and others write what it does not select."""
    shop.append("order-1", NewEvent("OrderPlaced"))
    shop.save_subscription("orders", select.event_type("OrderPlaced"), after=0)
    with shop.consume("orders") as consumer:
        consumer.ack(consumer.get(10))
        shop.append("customer-7", [NewEvent("AddressChanged")] * 5)
        while shop.subscription_info("orders").lag:  # its consumer continues to poll while it waits
            assert consumer.get(0.1) is None
        shop.delete_stream("customer-7")
        result = shop.scavenge()
        assert (result.events, result.held_by) == (5, ())


def test_an_erased_tenant_is_in_no_file(db: Any, data_dir: Path, tmp_path: Path) -> None:
    """Neither is what it was before: removed, restored, in the trash, renamed. The audit stays."""
    words: dict[str, Any] = {"description": f"Of {MARKER}", "tags": [MARKER]}
    for number in range(8):  # pages of the catalog split
        db.create_store(f"other-{number}", description=f"Other {number} " * 20)
    acme = db.create_store("acme", trash_keep=365 * 86400, **words)
    acme.append("s", NewEvent("A", {"name": MARKER}))
    db.update_store("acme", description=f"Still of {MARKER}")
    db.backup_store("acme", tmp_path / "b")
    db.remove_store("acme")
    db.recover_store("acme", as_="acme-again")
    db.remove_store("acme-again")
    db.recover_store("acme-again", as_="acme")
    db.remove_store("acme")
    db.restore_backup(tmp_path / "b")
    aside = data_dir / "trash" / f"acme.unknown.{'0' * 32}"
    aside.mkdir()
    (aside / "store.db").write_text(MARKER)
    assert len(found(data_dir)) >= 3
    before = [(event.type, event.position) for event in db.audit(store_id="acme")]
    db.remove_store("acme", purge=True)
    assert found(data_dir) == {}
    assert list(db.trash()) == []
    audit = list(db.audit(store_id="acme"))
    assert [(event.type, event.position) for event in audit][: len(before)] == before
    assert [event.type for event in audit[len(before) :]] == [
        "StoreRemoved",
        "StoreErased",
        "StoreErased",
    ]
    assert db.get_store_config("other-3").description.startswith("Other 3")
    with pyesdb.open(data_dir) as again:
        assert operations.verify_catalog(again).ok


def test_text_that_an_erasure_left_behind_is_removed_at_the_next_open(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As after a crash that followed the erasure, or an erasure by an older version."""
    with monkeypatch.context() as older, pyesdb.open(data_dir) as db:
        older.setattr(trash, "erase_texts", lambda node: None)
        db.create_store("acme", description=MARKER)
        db.create_store("globex", description="Globex")
        db.remove_store("acme", purge=True)
        assert found(data_dir)
    with pyesdb.open(data_dir) as db:
        assert found(data_dir) == {}
        assert db.get_store_config("globex").description == "Globex"
        assert operations.verify_catalog(db).ok


def test_a_stream_name_in_a_late_refusal_is_erased_by_the_next_scavenge(
    shop: Any, data_dir: Path
) -> None:
    """Its refusal is recorded, and quotes the name."""
    shop.append(MARKER, NewEvent("E"))
    shop.tombstone_stream(MARKER)
    assert is_clean(shop.scavenge())
    with pytest.raises(pyesdb.StreamTombstoned):
        shop.append(MARKER, NewEvent("E"))
    assert found(data_dir)
    assert is_clean(shop.scavenge())
    assert found(data_dir) == {}


def test_nack_reasons_are_erased_with_their_events(shop: Any, data_dir: Path) -> None:
    shop.append("c", [NewEvent("Work")] * 3)
    shop.save_subscription("w", select.event_type("Work"), after=0)
    with shop.consume("w") as consumer:
        consumer.nack(consumer.get(10), "retry", reason=f"no {MARKER}")
        consumer.nack(consumer.get(10), "park", reason=f"bad {MARKER}")
    shop.delete_stream("c")
    assert shop.scavenge().held_by == ("w",)
    shop.remove_subscription("w")
    assert shop.scavenge().held_by == ()
    assert found(data_dir) == {}


def test_a_refusal_whose_reason_was_erased_advises_a_new_command_id(shop: Any) -> None:
    """Repeating the same call always gives the recorded refusal."""
    command_id, event = uuid.uuid4(), NewEvent("E")
    first = uuid.uuid4()
    shop.append(MARKER, event, command_id=first)

    def refused(message: str) -> None:
        with pytest.raises(pyesdb.WrongExpectedVersion, match=message):
            shop.append(MARKER, event, expected=5, command_id=command_id)

    refused(MARKER)
    shop.delete_stream(MARKER)
    assert is_clean(shop.scavenge())
    assert shop.outcome(first).stream == ""
    refused("a new command_id")
    assert shop.append(MARKER, event, command_id=uuid.uuid4()).version == 1
