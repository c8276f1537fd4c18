"""A restore or a recovery repeats what was erased later, unless the caller undoes that."""

import re
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from tests.support.purging import erase_person

pytestmark = pytest.mark.restarted

FIELDS = [{"type": "Issued", "person": "customer", "personal": {"email": ""}}]


def register(db: Any, name: str) -> None:
    db.store("shop").append(f"customer-{name}", NewEvent("Registered", {"email": f"{name}@x.org"}))


def invoice(db: Any, name: str) -> None:
    data = {"customer": name, "email": f"{name}@x.org"}
    db.store("shop").append("invoices", NewEvent("Issued", data))


def erase(db: Any, person: str, *streams: str) -> None:
    erase_person(db.store("shop"), person, streams=streams, fields=FIELDS)


def erase_ada(db: Any) -> None:
    erase(db, "ada", "customer-ada")


def emails(db: Any, store_id: str = "shop") -> list[str]:
    """The addresses in all events, also in hidden ones."""
    store = db.store(store_id)
    assert store.verify().problems == ()
    return [event.json()["email"].removesuffix("@x.org") for event in store.read_all(hidden=True)]


def back_up(db: Any, path: Path) -> Path:
    db.backup_store("shop", path)
    return path


@pytest.fixture
def backup(db: Any, tmp_path: Path) -> Path:
    """A backup of the store "shop": Ada and Bob have a stream each, and Ada has an invoice."""
    db.create_store("shop", allow_redaction=True)
    register(db, "ada")
    register(db, "bob")
    invoice(db, "ada")
    return back_up(db, tmp_path / "shop.backup")


def test_a_set_back_undoes_a_deletion_but_no_erasure(db: Any, backup: Path) -> None:
    db.store("shop").delete_stream("customer-bob")
    db.store("shop").scavenge()
    erase_ada(db)
    db.restore_backup(backup, replace=True)
    assert emails(db) == ["bob", ""]
    content = back_up(db, backup.with_name("after.backup")).read_bytes()
    assert (b"ada@x.org" in content, b"customer-ada" in content) == (False, False)
    (creation,) = [event for event in db.audit(store_id="shop") if "erasures" in event.json()]
    assert creation.json()["erasures"] == {"repeated": 2, "undone": 0}
    audit = [re.sub(rb"[0-9a-f-]{16,}", b"", event.data) for event in db.audit(store_id="shop")]
    assert not any(b"ada" in data for data in audit)  # a random hexadecimal id may have "ada"


def test_the_newest_store_has_the_records_of_all_earlier_ones(db: Any, backup: Path) -> None:
    register(db, "cy")
    later = back_up(db, backup.with_name("later.backup"))
    db.store("shop").tombstone_stream("customer-cy")
    db.restore_backup(backup, replace=True)
    db.erase_from_trash("shop")
    db.restore_backup(later, replace=True)
    assert emails(db) == ["ada", "bob", "ada"]
    assert db.store("shop").stream_info("customer-cy").state == "tombstoned"


def test_a_record_misses_another_person_at_the_same_position(db: Any, backup: Path) -> None:
    register(db, "cy")
    invoice(db, "cy")
    with_cy = back_up(db, backup.with_name("cy.backup"))
    db.restore_backup(backup, replace=True)
    register(db, "dee")
    invoice(db, "dee")
    erase(db, "dee", "customer-dee")
    db.restore_backup(with_cy, replace=True)
    assert emails(db) == ["ada", "bob", "ada", "cy", "cy"]


def test_a_person_s_record_finds_the_events_that_a_set_back_had_undone(
    db: Any, backup: Path
) -> None:
    db.store("shop").append("notes-ada", NewEvent("Noted", {"email": "ada@x.org"}))
    register(db, "ada")
    invoice(db, "ada")
    invoice(db, "bob")
    later = back_up(db, backup.with_name("later.backup"))
    db.restore_backup(backup, replace=True)
    erase(db, "ada", "customer-ada", "notes-ada")
    db.restore_backup(later, replace=True)
    assert emails(db) == ["bob", "", "", "bob"]


def test_a_person_who_returns_after_a_set_back_stays(db: Any, backup: Path) -> None:
    register(db, "ada")
    erase_ada(db)
    db.restore_backup(backup, replace=True)
    register(db, "ada")
    invoice(db, "ada")
    returned = back_up(db, backup.with_name("returned.backup"))
    db.restore_backup(returned, replace=True)
    assert emails(db) == ["bob", "", "ada", "ada"]
    erase_ada(db)
    for undo in True, False:
        db.restore_backup(returned, replace=True, undo_erasures=undo)
        assert emails(db) == ["bob", "", "ada", "ada"]


def test_a_set_back_does_not_shorten_the_erasure_of_a_revived_stream(db: Any, backup: Path) -> None:
    db.store("shop").delete_stream("customer-bob")
    register(db, "bob")
    revived = back_up(db, backup.with_name("revived.backup"))
    db.store("shop").delete_stream("customer-bob")
    db.store("shop").scavenge(rewrite=True)
    db.restore_backup(backup, replace=True)
    db.erase_from_trash("shop")
    db.restore_backup(revived, replace=True)
    assert emails(db) == ["ada", "ada"]


def test_an_erased_deletion_spares_the_events_of_a_revival(db: Any, backup: Path) -> None:
    db.store("shop").delete_stream("customer-bob")
    db.store("shop").append("customer-bob", NewEvent("Registered", {"email": "new@x.org"}))
    revived = back_up(db, backup.with_name("revived.backup"))
    db.store("shop").scavenge(rewrite=True)
    db.restore_backup(revived, replace=True)
    assert emails(db) == ["ada", "ada", "new"]


def test_a_backup_from_between_a_tombstone_and_its_scavenge_loses_the_events(
    db: Any, backup: Path
) -> None:
    db.store("shop").tombstone_stream("customer-bob")
    between = back_up(db, backup.with_name("between.backup"))
    db.restore_backup(between, replace=True)
    assert emails(db) == ["ada", "bob", "ada"]  # consumers may still need the hidden event
    db.store("shop").scavenge()
    db.restore_backup(between, replace=True)
    assert emails(db) == ["ada", "ada"]


def test_an_undo_lasts(db: Any, backup: Path) -> None:
    erase_ada(db)
    for undo in True, False:
        db.restore_backup(backup, replace=True, undo_erasures=undo)
        assert emails(db) == ["ada", "bob", "ada"]
    erase_ada(db)
    db.restore_backup(backup, replace=True)
    assert emails(db) == ["bob", ""]


def test_an_undo_under_another_id_affects_only_that_copy(db: Any, backup: Path) -> None:
    erase_ada(db)
    db.restore_backup(backup, as_="erased")
    db.restore_backup(backup, as_="undone", undo_erasures=True)
    db.restore_backup(backup, replace=True)
    assert emails(db, "undone") == ["ada", "bob", "ada"]
    assert emails(db) == emails(db, "erased") == ["bob", ""]


def test_the_erasures_of_a_copy_or_of_another_tenant_do_not_count(db: Any, backup: Path) -> None:
    db.restore_backup(backup, as_="test").tombstone_stream("customer-bob")
    db.remove_store("shop")
    db.create_store("shop")
    register(db, "ada")
    invoice(db, "ada")
    erase_ada(db)
    db.remove_store("shop")
    db.erase_from_trash("shop")
    db.restore_backup(backup)
    assert emails(db) == ["ada", "bob", "ada"]


def test_a_named_stream_returns_without_its_redacted_values(db: Any, backup: Path) -> None:
    erase_ada(db)
    for name in "invoices", "customer-bob":
        db.store("shop").tombstone_stream(name)
    db.restore_backup(backup, replace=True, undo_erasures=["invoices"])
    assert emails(db) == [""]
    assert db.store("shop").read("invoices").first()


@pytest.mark.parametrize("name", ["customer-ada", "typo"])
def test_a_named_stream_that_would_not_return_is_refused(db: Any, backup: Path, name: str) -> None:
    erase_ada(db)
    with pytest.raises(pyesdb.RequestError, match="would not return"):
        db.restore_backup(backup, replace=True, undo_erasures=[name])
    assert db.trash() == []


@pytest.mark.parametrize("undo", ["invoices", 1, None, [1], [""]])
def test_a_wrong_argument_is_refused(db: Any, backup: Path, undo: object) -> None:
    with pytest.raises(pyesdb.RequestError):
        db.restore_backup(backup, replace=True, undo_erasures=undo)


@pytest.mark.parametrize("kind", ["person", "redaction", "tombstone", "deletion"])
def test_a_restore_is_refused_if_a_record_is_lost(db: Any, backup: Path, kind: str) -> None:
    store = db.restore_backup(backup, replace=True)  # so the backup does not name this incarnation
    if kind == "person":
        erase_ada(db)
    elif kind == "redaction":
        store.redact(1, data={"email": ""}, reason="t 7")
    elif kind == "tombstone":
        store.tombstone_stream("customer-ada")
    else:
        store.delete_stream("customer-ada")
        store.scavenge(rewrite=True)
    later = back_up(db, backup.with_name("later.backup"))
    db.remove_store("shop")
    db.erase_from_trash("shop")
    for undo in False, ["customer-ada"]:
        with pytest.raises(pyesdb.ConflictError, match="no readable store"):
            db.restore_backup(backup, undo_erasures=undo)
    db.restore_backup(later, as_="later")
    db.restore_backup(backup, undo_erasures=True)
    db.restore_backup(backup, replace=True)
    assert emails(db) == ["ada", "bob", "ada"]


def test_a_recovery_repeats_the_erasures_of_the_successor(db: Any, backup: Path) -> None:
    invoice(db, "ada")
    db.update_store("shop", description="before")
    old = db.store("shop").info().incarnation
    db.restore_backup(backup, replace=True)
    erase_ada(db)
    with pytest.raises(pyesdb.StoreAlreadyExists, match="under another id"):
        db.recover_store("shop")
    recovered = db.recover_store("shop", as_="before")
    assert emails(db, "before") == ["bob", "", ""]
    assert recovered.info().incarnation != old
    assert (db.get_store_config("before").description, db.trash()) == ("before", [])
    recovered.append("customer-cy", NewEvent("Registered"))


def test_a_recovery_undoes_erasures_on_request(db: Any, backup: Path) -> None:
    db.restore_backup(backup, replace=True)
    erase_ada(db)
    db.recover_store("shop", as_="before", undo_erasures=True)
    assert (emails(db, "before"), emails(db)) == (["ada", "bob", "ada"], ["bob", ""])


def test_a_store_that_lacks_no_record_keeps_its_incarnation(db: Any, backup: Path) -> None:
    erase_ada(db)
    old = db.store("shop").info().incarnation
    db.restore_backup(backup, replace=True)
    assert db.recover_store("shop", as_="before").info().incarnation == old


def test_a_recovery_is_refused_if_the_successor_s_records_are_lost(db: Any, backup: Path) -> None:
    successor = db.restore_backup(backup, replace=True).info().incarnation
    erase_ada(db)
    db.remove_store("shop")
    db.erase_from_trash("shop", incarnation=successor)
    with pytest.raises(pyesdb.ConflictError, match="no readable store"):
        db.recover_store("shop")
    db.recover_store("shop", undo_erasures=True)
    assert emails(db) == ["ada", "bob", "ada"]


def test_consumers_get_the_other_events_but_no_erased_one(db: Any, backup: Path) -> None:
    store = db.store("shop")
    store.save_subscription("mail", select.event_type("Registered"))
    with store.consume("mail") as consumer:
        consumer.nack(next(iter(consumer)), "park", reason="ada@x.org bounces")
    parked = back_up(db, backup.with_name("parked.backup"))
    store.tombstone_stream("customer-ada")
    store = db.restore_backup(parked, replace=True)
    assert list(store.parked("mail")) == []
    with store.consume("mail") as consumer:
        assert next(iter(consumer)).stream == "customer-bob"
    assert emails(db) == ["bob", "ada"]


@pytest.mark.parametrize("state", ["ada@x.org", "nobody"])
def test_an_old_value_in_a_stream_s_only_state_is_refused(
    db: Any, backup: Path, state: str
) -> None:
    store = db.store("shop")
    invoice(db, "ada")
    store.record_snapshot("total", "invoices", 1, {"last": state})
    store.truncate_stream("invoices", before_version=1)
    truncated = back_up(db, backup.with_name("truncated.backup"))
    store.redact(4, data={"email": ""}, reason="t 7", keep_snapshots=True)
    if state == "nobody":
        db.restore_backup(truncated, replace=True)
        assert emails(db)[-1] == ""
    else:
        with pytest.raises(pyesdb.ConflictError, match="only state"):
            db.restore_backup(truncated, replace=True)
