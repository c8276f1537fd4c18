"""`Store.erase_person` beside copies under other ids, and in frozen stores."""

from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import pyesdb
from pyesdb import NewEvent, select
from tests.support.contract.erasing import MARKER, found

pytestmark = [
    pytest.mark.restarted,
    pytest.mark.not_on("replicated", reason="only real nodes erase their logs"),
]
patches_the_node = pytest.mark.not_on("siblings", "processes", reason="no patch reaches the server")
FIELDS = [{"type": "Issued", "person": "id", "personal": {"email": ""}}]
ADA: dict[str, Any] = {"person": 7, "streams": ["customer-7"], "fields": FIELDS, "reason": "asked"}
KINDS = ["live", "frozen", "restored", "selection", "copy of a copy"]


def register(store: Any, email: str = MARKER) -> None:
    store.append("customer-7", NewEvent("Registered", {"email": email}))
    store.append("invoices", NewEvent("Issued", {"id": 7, "email": email}))


def count(db: Any, store_id: str, email: str = MARKER) -> int:
    return sum(email.encode() in event.data for event in db.store(store_id).read_all(hidden=True))


@pytest.fixture
def shop(db: Any) -> Any:
    store = db.create_store("shop")
    store.append("prices", [NewEvent("PriceSet") for _ in range(3)])
    return store


def create_copy(db: Any, kind: str, folder: Path) -> None:
    if kind == "restored":
        db.backup_store("shop", folder / "backup")
        db.restore_backup(folder / "backup", as_="copy")
    elif kind == "selection":
        db.copy_store("shop", "copy", select=select.event_type("Registered", "Issued"))
    elif kind == "copy of a copy":
        db.copy_store("shop", "between")
        db.copy_store("between", "copy")
        db.remove_store("between", purge=True, with_copies=False)
    else:
        db.copy_store("shop", "copy", frozen=kind == "frozen")


@pytest.mark.parametrize("kind", KINDS)
def test_a_copy_that_has_the_person_needs_a_choice(
    db: Any, shop: Any, tmp_path: Path, kind: str
) -> None:
    register(shop)
    create_copy(db, kind, tmp_path)
    status = db.get_store_status("copy")
    for dry_run in True, False:
        with pytest.raises(pyesdb.ConflictError, match=r"have the person: copy\. .*with_copies"):
            shop.erase_person(**ADA, dry_run=dry_run)
    preview = shop.erase_person(**ADA, with_copies=True, dry_run=True)
    assert (preview.erased_in, count(db, "shop"), count(db, "copy")) == (("copy",), 2, 2)

    assert shop.erase_person(**ADA, with_copies=True) == preview

    assert (preview.copies, count(db, "shop"), count(db, "copy")) == ((), 0, 0)
    assert db.get_store_status("copy") == status
    assert db.store("copy").verify().ok
    assert shop.erase_person(**ADA).erased_in == ()


@pytest.mark.parametrize("with_copies", [None, True])
@pytest.mark.parametrize("kind", ["live", "restored", "selection", "copy of a copy"])
def test_a_seeded_tenant_keeps_its_own_customer_with_that_id(
    db: Any, shop: Any, tmp_path: Path, kind: str, with_copies: bool | None
) -> None:
    shop.append("invoices", NewEvent("Issued", {"id": 8, "email": "eve"}))
    create_copy(db, kind, tmp_path)
    register(shop)
    register(db.store("copy"), "bob")
    assert shop.erase_person(**ADA, with_copies=with_copies).erased_in == ()
    assert (count(db, "shop"), count(db, "copy", "bob")) == (0, 2)


def test_a_kept_copy_is_named_and_can_be_erased_later(db: Any, shop: Any) -> None:
    register(shop)
    db.copy_store("shop", "copy")
    (note,) = shop.erase_person(**ADA, with_copies=False).copies
    assert ("copy" in note, count(db, "copy")) == (True, 2)
    assert shop.erase_person(**ADA, with_copies=True).erased_in == ("copy",)
    assert count(db, "copy") == 0


def test_a_copy_may_have_the_events_that_a_set_back_has_undone(
    db: Any, shop: Any, tmp_path: Path
) -> None:
    db.backup_store("shop", tmp_path / "backup")
    register(shop)
    shop = db.restore_backup(tmp_path / "backup", replace=True)
    db.recover_store("shop", as_="undone")
    with pytest.raises(pyesdb.ConflictError, match="undone"):
        shop.erase_person(**ADA)
    with pytest.raises(pyesdb.NotFound, match=r"would be recorded.*these copies: undone"):
        shop.erase_person(**ADA, with_copies=True, dry_run=True)
    with pytest.raises(pyesdb.NotFound, match=r"restores will repeat it.*these copies: undone"):
        shop.erase_person(**ADA, with_copies=True)
    assert count(db, "undone") == 0


@patches_the_node
@pytest.mark.parametrize("kind", ["live", "frozen", "selection", "copy of a copy"])
def test_a_repetition_finishes_the_erasure_in_a_copy(
    db: Any, shop: Any, data_dir: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    register(shop)
    create_copy(db, kind, data_dir.parent)
    with monkeypatch.context() as patch:
        rewrite = "pyesdb.engine.sqlite.compacting.Compactor.rewrite"
        patch.setattr(rewrite, Mock(side_effect=pyesdb.DiskFull()))
        with pytest.raises(pyesdb.DiskFull, match="In the copy 'copy'"):
            shop.erase_person(**ADA, with_copies=True)
    result = shop.erase_person(**ADA, with_copies=True)
    assert not found(data_dir)
    assert (result.erased_in, result.copies) == (("copy",), ())


def test_a_tenant_that_was_seeded_after_an_erasure_keeps_its_own_customer(
    db: Any, shop: Any
) -> None:
    register(shop)
    shop.erase_person(**ADA)
    register(db.copy_store("shop", "copy", frozen=False), "bob")
    result = shop.erase_person(**ADA, with_copies=True)
    assert (result.erased_in, count(db, "copy", "bob")) == ((), 2)
    (note,) = result.copies  # these events may also be the rest of an interrupted erasure
    assert "Store copy" in note


@pytest.mark.parametrize("refusing", ["shop", "copy-1", "copy-2"])
def test_a_refusal_in_any_store_changes_none(db: Any, shop: Any, refusing: str) -> None:
    register(shop)
    ids = ["shop", *(db.copy_store("shop", name).id for name in ("copy-1", "copy-2"))]
    db.update_store(refusing, allow_redaction=False)
    with pytest.raises(pyesdb.InvalidConfig, match=refusing):
        shop.erase_person(**ADA, with_copies=True)
    assert [count(db, store_id) for store_id in ids] == [2, 2, 2]


def subscribe(shop: Any, state: str) -> None:
    """Leave the first registration in this state."""
    shop.save_subscription("welcome", select.event_type("Registered"))
    register(shop)
    shop.append("customer-8", NewEvent("Registered", {"email": "bob"}))
    if state != "unread":
        with shop.consume("welcome", window=1) as consumer:
            if state == "parked":
                consumer.nack(consumer.get(60), "park", reason=MARKER)
            else:
                consumer.defer(consumer.get(60), until=timedelta(days=1))


@patches_the_node
@pytest.mark.parametrize("state", ["unread", "parked"])
@pytest.mark.parametrize("past", ["none", "seeded", "set back from a copy", "renamed"])
def test_a_frozen_store_drops_no_delivery_of_its_own(
    db: Any, shop: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, state: str, past: str
) -> None:
    monkeypatch.setattr("pyesdb.embedded.erasing_people.CONSUMERS_WAIT_S", 0)
    if past == "seeded":
        shop = db.copy_store("shop", "tenant")
    elif past == "renamed":
        db.remove_store("shop")
        shop = db.recover_store("shop", as_="tenant")
    subscribe(shop, state)
    if past == "set back from a copy":
        db.backup_store(db.copy_store("shop", "copy").id, tmp_path / "backup")
        db.remove_store("copy", purge=True)
        db.remove_store("shop")
        shop = db.restore_backup(tmp_path / "backup", as_="shop")
    db.freeze_store(shop.id)
    with pytest.raises(pyesdb.Unavailable, match=r"events: welcome\. Thaw"):
        shop.erase_person(**ADA)
    db.thaw_store(shop.id)
    if state == "parked":
        assert len(list(shop.parked("welcome"))) == 1
        shop.reset_subscription("welcome", after="end")
    else:
        with shop.consume("welcome") as consumer:
            event = consumer.get(60)
            assert event.stream == "customer-7"
            consumer.ack(event)
    db.freeze_store(shop.id)
    assert shop.erase_person(**ADA).removed == 1


@pytest.mark.parametrize("is_frozen", [False, True])
def test_a_deferred_event_blocks_no_erasure(db: Any, shop: Any, is_frozen: bool) -> None:
    subscribe(shop, "deferred")
    if is_frozen:
        db.freeze_store("shop")
    assert shop.erase_person(**ADA).removed == 1


@pytest.mark.parametrize("state", ["unread", "deferred", "parked"])
@pytest.mark.parametrize("kind", ["copied", "recovered"])
def test_a_frozen_copy_drops_the_deliveries_that_it_got_from_its_source(
    db: Any, shop: Any, data_dir: Path, state: str, kind: str
) -> None:
    subscribe(shop, state)
    if kind == "copied":
        shop = db.copy_store("shop", "copy")
        db.remove_store("shop", purge=True, with_copies=False)
    else:
        db.remove_store("shop")
        shop = db.recover_store("shop", as_="copy")
    assert shop.erase_person(**ADA).removed == 1
    assert not found(data_dir)
    assert shop.verify().ok
    db.update_store("copy", allow_redaction=True)
    for change in (
        lambda: register(shop),
        shop.scavenge,
        lambda: shop.redact(6, data={"email": ""}, reason="asked"),
    ):
        with pytest.raises(pyesdb.StoreFrozen):
            change()
    db.thaw_store("copy")
    with shop.consume("welcome") as consumer:
        assert consumer.get(60).stream == "customer-8"
    assert not list(shop.parked("welcome"))
