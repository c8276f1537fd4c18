"""`Store.redact`: what changes, what stays, and what is refused."""

import uuid
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, StreamState, select
from tests.support.contract.erasing import MARKER, found
from tests.support.targets import REPLICATED

pytestmark = pytest.mark.restarted

MASK: dict[str, Any] = {"data": {"customer.email": "***"}, "reason": "ticket 7"}
ADA = select.payload({"customer.email": MARKER})


def invoice(email: str = MARKER, total: bytes = b"1.10", **options: Any) -> NewEvent:
    data = b'{ "total":%b, "customer": {"email" : "%b"} }' % (total, email.encode())
    return NewEvent("Issued", data, content_type="application/json", **options)


@pytest.fixture
def shop(db: Any) -> Any:
    return db.create_store("shop", allow_redaction=True, indexed_payload=["customer.email"])


def fill_and_scavenge(shop: Any) -> None:
    shop.append("a", [invoice("bob"), invoice(metadata={"by": MARKER, "n": 1}, tags=["t"])])
    shop.append("b", [invoice("bob"), invoice(), invoice("bob")])
    shop.truncate_stream("b", before_version=1)
    shop.scavenge()  # the append has lost its first event, and the file is clean


def test_a_redaction_changes_only_the_given_values(shop: Any) -> None:
    fill_and_scavenge(shop)
    before = list(shop.read_all(hidden=True))

    result = shop.redact(ADA, metadata={"by": None, "typo": 0}, missing_ok=True, **MASK)

    assert (result.events, result.selected) == (2, 2)
    assert result.paths == {"data.customer.email": 2, "metadata.by": 1, "metadata.typo": 0}
    after = list(shop.read_all(hidden=True))
    for name in "id", "type", "tags", "stream", "version", "position", "created":
        assert [getattr(event, name) for event in after] == [getattr(e, name) for e in before]
    assert (after[0], after[3], after[0].redacted) == (before[0], before[3], ())
    assert after[1].data == result.preview[0].data == invoice("***").data
    assert after[1].redacted == ("data.customer.email", "metadata.by")
    assert after[1].metadata == {"by": None, "n": 1, "$redacted": list(after[1].redacted)}
    assert (
        list(shop.read_all(select=select.payload({"customer.email": "***"}), hidden=True))
        == after[1:3]
    )
    assert not list(shop.read_all(select=ADA, hidden=True))
    assert shop.verify().ok


@pytest.mark.not_on("cluster", reason="it changes or compares files while no server has them open")
def test_a_scavenge_erases_the_old_values(shop: Any, data_dir: Path) -> None:
    fill_and_scavenge(shop)
    shop.redact(ADA, metadata={"by": None}, **MASK)
    scavenged = shop.scavenge()
    assert scavenged.kept_by_cluster if REPLICATED else scavenged.erased
    assert not found(data_dir)


def test_hidden_events_are_redacted_and_audited(db: Any, shop: Any) -> None:
    shop.append("a", [invoice(), invoice()])
    shop.delete_stream("a")
    preview = shop.redact([2, 1, 2, 99], data=MASK["data"], dry_run=True)
    assert (preview.events, len(list(shop.read_all(select=ADA, hidden=True)))) == (2, 2)
    assert shop.redact([1, 2], **MASK) == preview
    assert shop.redact([1, 2], **MASK).events == 0
    entries = [event for event in db.audit(store_id="shop") if event.type.startswith("Redaction")]
    assert [event.type for event in entries] == ["RedactionStarted", "RedactionFinished"]
    assert entries[1].json().items() >= {"events": 2, "reason": "ticket 7"}.items()
    assert entries[1].metadata["actor"]["user"]


def test_wrong_arguments_change_nothing(db: Any, shop: Any) -> None:
    shop.append("a", invoice())
    before = list(shop.read_all())
    assert shop.redact(select.stream("b"), **MASK).selected == 0
    for target in "a", None, 0, [True], ["1"], range(1, 10**12):
        with pytest.raises(pyesdb.RequestError):
            shop.redact(target, **MASK)
    wrong: list[dict[str, Any]] = [
        *({"data": data} for data in ({}, ["a"], {"": 1}, {"a..b": 1}, {"a": 1, "a.b": 1})),
        {"data": {"total": float("nan")}},
        {"metadata": {"$redacted": []}},
        {"whole_data": {}},
        {"data": None, "whole_data": b"not JSON"},
        {"reason": ""},
        {"dry_run": "no"},
    ]
    for options in wrong:
        with pytest.raises(pyesdb.RequestError):
            shop.redact(1, **MASK | options)
    with pytest.raises(pyesdb.RequestError, match="one position"):
        shop.redact(ADA, whole_data={}, reason="r")
    db.update_store("shop", max_event_bytes=200)
    with pytest.raises(pyesdb.LimitExceeded):
        shop.redact(1, data={"total": "x" * 200}, reason="r")
    db.freeze_store("shop")
    with pytest.raises(pyesdb.StoreFrozen):
        shop.redact(1, **MASK)
    assert list(shop.read_all()) == before
    assert not any(event.type == "RedactionStarted" for event in db.audit())


def test_redaction_must_be_enabled_for_the_store(store: Any) -> None:
    store.append("a", invoice())
    with pytest.raises(pyesdb.InvalidConfig, match="allow_redaction"):
        store.redact(ADA, **MASK)


def test_the_whole_data_of_one_event_can_be_replaced(shop: Any) -> None:
    shop.append("a", NewEvent("Scanned", b"\xff secret", content_type="image/png"))
    assert shop.redact(1, missing_ok=True, **MASK).events == 0
    assert shop.redact(1, whole_data=b"", reason="r").events == 1
    (event,) = shop.read("a")
    assert (event.data, event.content_type, event.redacted) == (b"", "image/png", ("data",))


def test_a_repeated_append_does_not_restore_redacted_values(shop: Any) -> None:
    event, command_id = invoice(id=uuid.uuid4()), uuid.uuid4()
    shop.append("a", event, command_id=command_id)
    shop.redact(ADA, **MASK)
    assert shop.append("a", event, command_id=command_id).duplicate
    assert shop.append("a", event).duplicate
    assert shop.append("a", event, expected=StreamState.NO_STREAM).duplicate
    assert not list(shop.read_all(select=ADA))
    assert not shop.append("a", invoice(total=b"2", id=event.id)).duplicate


def test_snapshots_that_cover_a_changed_event_are_dropped(shop: Any) -> None:
    shop.append("a", [invoice("bob"), invoice(), invoice("bob")])
    for version in range(3):
        shop.record_snapshot("s", "a", version, {})
    assert shop.redact(ADA, **MASK).snapshots_dropped == 2
    assert [snapshot.version for snapshot in shop.list_snapshots()] == [0]


@pytest.mark.parametrize("keep", [True, False])
def test_a_redaction_never_drops_a_snapshot_that_cannot_be_rebuilt_from_events(
    shop: Any, keep: bool
) -> None:
    shop.append("earlier", [invoice() for _ in range(70)])  # more than one step
    shop.append("a", [invoice("bob"), invoice()])
    shop.truncate_stream("a", before_version=1)
    for state in {"to": f"<{MARKER.upper()}>", "cc": "***"}, {"to": MARKER[::-1]}, b"\xff":
        shop.record_snapshot("s", "a", 1, state)
        with pytest.raises(pyesdb.SnapshotConflict, match="'a' by 's' at version 1"):
            shop.redact(ADA, **MASK)
        shop.delete_snapshot("s", "a")
    snapshot = shop.record_snapshot("s", "a", 1, {"count": 2} if keep else {"to": "***"})
    result = shop.redact(ADA, keep_snapshots=keep, **MASK)
    assert (result.events, result.snapshots_kept, shop.list_snapshots()) == (71, 1, [snapshot])


def test_a_near_miss_is_refused_and_a_dry_run_reports_it(shop: Any) -> None:
    shop.append("a", [NewEvent("Issued", {"id": id_, "email": MARKER}) for id_ in (7, "7")])
    number = select.payload({"id": 7})
    result = shop.redact(number, data={"email": "", "$.id": 0}, dry_run=True)
    skipped, absent = result.warnings
    assert (result.events, 'id="7"' in skipped, "Write it as id." in absent) == (1, True, True)
    with pytest.raises(pyesdb.RequestError, match=r'Nothing was changed.*id="7"'):
        shop.redact(number, data={"email": ""}, reason="7", missing_ok=True, elsewhere_ok=True)
    assert not any(event.redacted for event in shop.read("a"))
    both = number | select.payload({"id": "7"})
    assert shop.redact(both, data={"email": ""}, reason="7").events == 2


def test_a_path_that_no_selected_event_has_is_refused(shop: Any) -> None:
    shop.append("a", invoice())
    values = {"data": {"customer.Email": "", "total": 0}, "reason": "7"}
    with pytest.raises(pyesdb.RequestError, match=r"Write it as customer\.email.*missing_ok"):
        shop.redact(ADA, **values)
    assert not shop.read("a").first().redacted
    assert shop.redact(ADA, missing_ok=True, **values).events == 1


@pytest.mark.parametrize("new", [{"customer.email": "***"}, {"customer": None}])
@pytest.mark.parametrize(
    ("stream", "fields", "options", "place"),
    [
        ("a", {}, {"tags": ["paid", "who:ada@x.org"]}, "a tag"),
        ("user_ada@x.org", {}, {}, "the stream name"),
        ("a", {"note": "Write to <ada@x.org>"}, {}, "another part of the data"),
        ("a", {"seen": {"ada@x.org": 1}}, {}, "another part of the data"),
        ("a", {}, {"metadata": {"by": "ada@x.org"}}, "the metadata"),
    ],
)
def test_a_value_that_would_stay_elsewhere_in_its_event_is_refused(
    shop: Any, new: Any, stream: str, fields: Any, options: Any, place: str
) -> None:
    shop.append(
        stream, NewEvent("Issued", {"customer": {"email": "Ada@x.org"}} | fields, **options)
    )
    with pytest.raises(pyesdb.RequestError, match=f"stays in {place}.*elsewhere_ok") as refusal:
        shop.redact(1, data=new, reason="7")
    assert not shop.read(stream).first().redacted
    [warning] = shop.redact(1, data=new, reason="7", elsewhere_ok=True).warnings
    assert "events: 1, the first at position 1" in warning
    assert "x.org" not in warning + str(refusal.value)


def test_a_path_may_end_in_an_empty_list_or_a_null(shop: Any) -> None:
    values = {"data": {"guests.*.name": "", "payer.email": "", "id": 0}, "reason": "7"}
    shop.append("a", NewEvent("Booked", {"id": 7, "guests": [], "payer": None}))
    assert shop.redact(select.stream("a"), **values).events == 1
    shop.append("a", NewEvent("Booked", {"id": 7, "guests": [{"Name": "Ada"}], "payer": None}))
    with pytest.raises(pyesdb.RequestError, match=r"path guests\.\*\.name"):
        shop.redact(select.stream("a"), **values)


def test_ordinary_redactions_are_not_refused(shop: Any) -> None:
    customer = {"name": "Ada", "age": 36, "vip": True, "contact": "email", "email": "a@x.org"}
    data = {"customer": customer, "country": "Canada", "items": 36, "paid": True}
    shop.append("a", [NewEvent("Issued", data, tags=["in:canada"]), NewEvent("Paid")])
    values = {f"customer.{key}": "***" for key in ("name", "age", "vip", "contact")}
    for new in values, values, {"customer.name": ""}, {"customer": None}:
        shop.redact(select.stream("a"), data=new, reason="7")
    assert shop.redact(select.stream("a"), data=values, reason="7").events == 0
    assert shop.redact(select.payload({"buyer.id": 7}), data=values, reason="7").selected == 0


@dataclass
class Registered:
    email: str


@pytest.mark.parametrize("target", [select.stream("a"), range(1, 7)])
def test_a_typed_store_refuses_a_redaction_that_its_class_cannot_read(
    db: Any, shop: Any, target: Any
) -> None:
    types = pyesdb.EventTypes()
    types.add(Registered)
    unreadable = NewEvent("Registered", {"email": 1})
    shop.append("a", [*(NewEvent("Other", {"email": MARKER}) for _ in range(4)), unreadable])
    typed = db.store("shop", types=types)
    typed.append("a", Registered(MARKER))
    with pytest.raises(pyesdb.InvalidEvent, match=r"position 6 \(.*email.*Nothing was changed"):
        typed.redact(target, data={"email": None}, reason="7")
    assert not any(event.redacted for event in shop.read("a"))
    assert typed.redact(5, data={"email": None}, reason="7").events == 1
    assert typed.redact(target, data={"email": "***"}, reason="7").events == 6
