"""A repaired store decides as its source did, or the repair is refused."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import Decider, EventTypes, NewEvent, RecordedEvent, select, to_command_id
from pyesdb.transfer import copy_events
from tests.support.transfer.fixtures import Two


@dataclass
class Redeemed:
    code: str


TYPES = EventTypes()
TYPES.add(Redeemed, tags=lambda event: [f"voucher:{event.code}"])
USES = Decider(initial=int, evolve=lambda count, _: count + 1)
WEBHOOK = to_command_id("webhook:1")


def redeemed(code: str) -> NewEvent:
    return NewEvent("Redeemed", {"code": code})


def add_tag(event: RecordedEvent) -> NewEvent:
    return NewEvent(event.type, event.json(), tags=[f"voucher:{event.json()['code']}"])


@pytest.mark.parametrize("keep_versions", [False, True])
@pytest.mark.parametrize("case", ["some", "all", "scavenged", "expired"])
def test_a_repair_that_would_drop_selected_events_is_refused(
    tmp_path: Path, case: str, *, keep_versions: bool
) -> None:
    with pyesdb.open(tmp_path, durability="os") as db:
        source = db.create_store("source")
        source.append("orders", [redeemed("A"), redeemed("B")])
        if case == "expired":
            source.set_stream_metadata("orders", max_count=1)
        else:
            source.truncate_stream("orders", before_version=2 if case == "all" else 1)
        if case == "scavenged":
            source.scavenge()
    with pyesdb.open(tmp_path, durability="os") as db:
        source = db.store("source", types=TYPES if case == "all" else None)
        target = db.create_store("target")
        options: dict[str, Any] = {"keep_versions": keep_versions, "limits": "keep"}
        with pytest.raises(pyesdb.RequestError, match="events of 'orders'"):
            copy_events(source, target, transform=add_tag, **options)
        assert target.read_all(hidden=True).to_list() == []


def test_deleted_events_refuse_no_repair(two: Two) -> None:
    source, target = two
    for stream in "deleted", "revived":
        source.append(stream, redeemed("A"))
        source.delete_stream(stream)
    source.append("revived", redeemed("B"))
    assert copy_events(source, target, transform=add_tag).warnings == ()


@pytest.mark.parametrize(
    "transform",
    [add_tag, lambda event: event, lambda _: [redeemed("A"), redeemed("B")]],
    ids=["changed", "kept", "split"],
)
def test_a_repair_that_would_lose_effect_ids_is_refused(two: Two, transform: Any) -> None:
    source, target = two
    source.handle(USES, "orders", lambda _: redeemed("A"), command_id=WEBHOOK)
    with pytest.raises(pyesdb.RequestError, match=r"effect ids.*decisions='leave'"):
        copy_events(source, target, transform=transform)
    assert target.read_all().to_list() == []
    assert copy_events(source, target, transform=transform, decisions="leave").warnings == ()
    with pytest.raises(pyesdb.RequestError, match="decisions must be"):
        copy_events(source, target, decisions="keep")  # pyright: ignore[reportArgumentType]


def test_a_nightly_copy_continues(two: Two) -> None:
    source, target = two
    source.append("orders", redeemed("A"))
    copy_events(source, target, transform=add_tag)
    source.append("orders", redeemed("B"), command_id=WEBHOOK)
    source.truncate_stream("orders", before_version=1)
    result = copy_events(source, target, transform=add_tag)
    assert (result.events, result.warnings) == (1, ())


def test_a_selector_by_type_sees_hidden_events_and_keeps_effect_ids(tmp_path: Path) -> None:
    with pyesdb.open(tmp_path, durability="os") as db:
        parts = [pyesdb.Append("orders", redeemed("A"))]
        db.store().handle(USES, select.event_type("Redeemed"), lambda _: parts, command_id=WEBHOOK)
        db.store().truncate_stream("orders", before_version=1)
        store = db.store(types=TYPES)
        with pytest.raises(pyesdb.IncompleteState, match="by type") as caught:
            store.state(USES, select.tags("voucher:A"))
        assert "copy" not in str(caught.value)
        by_type = select.event_type(Redeemed)
        assert store.handle(USES, by_type, lambda _: Redeemed("A"), command_id=WEBHOOK).state == 1


def test_a_repaired_store_takes_the_id_of_its_tenant(tmp_path: Path) -> None:
    """These are the steps of "Repair a history"."""
    with pyesdb.open(tmp_path, durability="os") as db:
        db.create_store("acme").append("orders", [redeemed("A"), redeemed("B")])
        effect_ids = [event.effect_id("mail") for event in db.store("acme").read_all()]
        db.freeze_store("acme")
        repaired = db.create_store("repaired")
        copy_events(db.store("acme"), repaired, transform=add_tag, keep_versions=True)
        db.remove_store("acme")
        db.copy_store("repaired", "acme")
        db.remove_store("repaired", purge=True, with_copies=False)
    with pyesdb.open(tmp_path, durability="os", types=TYPES) as db:
        acme = db.store("acme")
        assert [event.effect_id("mail") for event in acme.read_all()] == effect_ids
        for code, uses in ("A", 1), ("C", 0):
            assert acme.state(USES, select.tags(f"voucher:{code}")).state == uses
        assert acme.handle(USES, select.tags("voucher:C"), lambda _: Redeemed("C")).state == 1
        assert acme.verify().ok
