"""API "Stores": audit() returns who did what, when, and from where."""

import os
import socket
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from tests.support.contract.tools import types


def test_the_audit_records_the_lifecycle_of_a_store(db: Any) -> None:
    db.create_store("a", description="Acme")
    db.remove_store("a")
    db.create_store("a")
    db.remove_store("a", purge=True)
    seen = types(db.audit(store_id="a"))
    assert [t for t in seen if t in ("StoreCreated", "StoreRemoved")] == [
        "StoreCreated",
        "StoreRemoved",
    ] * 2
    assert seen.count("StoreReady") == 2
    assert seen[-1] == "StoreErased"


def test_audit_is_in_order_and_continues_after_a_position(db: Any) -> None:
    for name in ("a", "b", "c"):
        db.create_store(name)
    whole = list(db.audit())
    positions = [e.position for e in whole]
    assert positions == sorted(set(positions))
    assert len(whole) >= 8
    middle = positions[3]
    assert [e.position for e in db.audit(after=middle)] == positions[4:]


@pytest.mark.parametrize("store_id", [None, "default"])
def test_reading_the_audit_excludes_entries_that_are_added_meanwhile(
    db: Any, store_id: str | None
) -> None:
    before = [e.position for e in db.audit(store_id=store_id)]
    found: list[int] = []
    for event in db.audit(store_id=store_id):
        found.append(event.position)
        assert len(found) <= len(before)
        db.update_store("default", description=str(event.position))
    assert found == before


def test_the_audit_of_one_store_has_only_its_entries(db: Any) -> None:
    for name in ("a", "ab", "b"):
        db.create_store(name)
    about = list(db.audit(store_id="a"))
    assert about
    assert {e.stream for e in about} == {"$store-a"}


@pytest.mark.not_on("processes", reason="it expects its own pid")
def test_an_entry_records_the_time_the_change_the_process_and_the_host(clock: Any, db: Any) -> None:
    clock.move(days=1)
    db.create_store("a", description="Acme")
    created = next(e for e in db.audit(store_id="a") if e.type == "StoreCreated")
    assert created.created == clock.now
    assert "Acme" in str(created.json())
    told = str(dict(created.metadata)) + str(created.json())
    assert str(os.getpid()) in told
    assert socket.gethostname() in told


def test_the_incarnation_is_the_position_of_the_creation_event(db: Any) -> None:
    db.create_store("a")
    created = next(e for e in db.audit(store_id="a") if e.type == "StoreCreated")
    assert db.list_stores()["a"].incarnation == created.position


def test_refused_calls_are_not_in_the_audit_of_a_store(db: Any) -> None:
    db.create_store("a")
    before = types(db.audit(store_id="a"))
    with pytest.raises(pyesdb.StoreAlreadyExists):
        db.create_store("a")
    with pytest.raises(pyesdb.InvalidConfig):
        db.create_store("a", exist_ok=True, description="x")
    assert types(db.audit(store_id="a")) == before


def test_audit_survives_purge_and_restart(open_db: Any, data_dir: Path) -> None:
    db = open_db(data_dir, durability="os")
    db.create_store("a")
    db.remove_store("a", purge=True)
    before = [(e.position, e.type, e.created) for e in db.audit()]
    db.close()
    after = [(e.position, e.type, e.created) for e in open_db(data_dir).audit()]
    assert after[: len(before)] == before


@pytest.mark.parametrize("after", [-1, True, "1", 1.5])
def test_the_after_argument_of_audit_must_be_a_position(db: Any, after: Any) -> None:
    with pytest.raises(pyesdb.RequestError):
        list(db.audit(after=after))
