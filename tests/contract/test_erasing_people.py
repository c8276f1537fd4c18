"""`Store.erase_person`: what goes, what stays, and what is refused."""

import errno
import logging
import uuid
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Any
from unittest.mock import Mock

import msgspec
import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.embedded import erasing_people
from pyesdb.engine.sqlite.errors import translate
from pyesdb.model import commands as c
from pyesdb.model.calls.outcomes import Refused, error_of
from pyesdb.model.ids import uuid7_bytes
from pyesdb.model.versions import ANY
from tests.support.contract.erasing import MARKER, found

pytestmark = [
    pytest.mark.restarted,
    pytest.mark.not_on(
        "replicated", reason="only real nodes erase their logs, which tests/cluster/periods covers"
    ),
]
patches_the_node = pytest.mark.not_on("siblings", "processes", reason="no patch reaches the server")
ADA: dict[str, Any] = {"person": "c1", "streams": ["customer-c1"], "reason": "request 4711"}
EMAIL: dict[str, Any] = {"person": "customer.id", "personal": {"customer.email": ""}}


@dataclass
class Customer:
    id: str
    email: str
    phone: str | None = None


@dataclass
class Issued:
    customer: Customer
    total: int = 90


def open_shop(db: Any, types: pyesdb.EventTypes | None = None, **settings: Any) -> Any:
    """Ada and Bob each have a stream and an invoice."""
    if types is None:
        types = pyesdb.EventTypes()
        types.add(Issued, **EMAIL)
    store = db.create_store("shop", **settings)
    for id_, email in ("c1", MARKER), ("c2", "bob"):
        store.append(f"customer-{id_}", NewEvent("Registered", {"email": email}))
        data = {"customer": {"id": id_, "email": email}, "total": 90}
        store.append(f"invoice-{id_}", NewEvent("Issued", data))
    return db.store("shop", types=types)


@pytest.fixture
def shop(db: Any) -> Any:
    return open_shop(db, indexed_payload=["customer.email"])


def texts(store: Any) -> str:
    return " ".join(event.data.decode() for event in store.plain().read_all(hidden=True))


def test_one_call_erases_only_this_person(db: Any, shop: Any) -> None:
    shop.append("hidden", Issued(Customer("c1", MARKER)))
    shop.append("longer-id", Issued(Customer("c11", "eve")))
    shop.delete_stream("hidden")
    shop.delete_stream("customer-c2")
    before = texts(shop)
    arguments = ADA | {"streams": ["customer-c1", "cart-c1"]}
    preview = shop.erase_person(**arguments, dry_run=True)
    assert preview == pyesdb.PersonErased(2, 1, {"customer-c1": 1, "cart-c1": 0}, (2, 5), ())
    assert texts(shop) == before

    assert shop.erase_person(**arguments) == preview

    assert MARKER not in texts(shop)
    assert shop.read("invoice-c1").first().body == Issued(Customer("c1", ""))
    assert shop.read("longer-id").first().body.customer.email == "eve"
    shop.recover_stream("customer-c2")
    assert texts(shop).count("bob") == 2
    assert shop.verify().ok
    repeated = shop.erase_person(**arguments)
    assert (repeated.redacted, repeated.removed) == (0, 0)
    assert list(db.audit(store_id="shop"))[-1].json()["reason"] == "request 4711"


def test_no_file_or_log_line_has_a_value_or_a_stream_name(
    shop: Any, data_dir: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "pyesdb")
    own = f"person-{MARKER}"
    shop.append(own, NewEvent("Moved", {"street": MARKER}, tags=[MARKER]))
    shop.record_snapshot("state", "invoice-c1", 0, {"email": MARKER})
    shop.record_snapshot("state", own, 0, {"street": MARKER})
    assert found(data_dir)
    shop.erase_person(**ADA | {"streams": ["customer-c1", own]})
    assert not found(data_dir)
    assert MARKER not in repr([vars(record) for record in caplog.records])


def test_streams_need_no_types_and_may_be_gone_already(db: Any) -> None:
    shop = open_shop(db, allow_redaction=False).plain()
    shop.tombstone_stream("customer-c1")
    shop.scavenge()
    assert shop.erase_person(**ADA).removed == 0
    assert shop.erase_person("c2", streams=["customer-c2"], reason="asked").removed == 1


@pytest.mark.parametrize("id_", [7, -7, "user-7", uuid.UUID(int=7), 'zoë "7"', "<[*]>"])
def test_an_id_is_found_in_each_of_its_stored_forms(db: Any, id_: Any) -> None:
    store = db.create_store("shop")
    escaped = "".join(
        s if s.isascii() and (s.isalnum() or s == "-") else f"\\u{ord(s):04x}" for s in str(id_)
    )
    for stored in id_, str(id_), msgspec.Raw(f'"{escaped}"'.encode()), 77:
        store.append("a", NewEvent("Issued", {"customer": {"id": stored, "email": MARKER}}))
    result = store.erase_person(id_, fields=[{"type": "Issued", **EMAIL}], reason="asked")
    assert result.positions == (1, 2, 3)


def test_each_role_and_each_version_has_its_own_paths(db: Any) -> None:
    @dataclass
    class Sent:
        sender: Customer
        receiver: Customer

    types = pyesdb.EventTypes()
    for role in "sender", "receiver":
        types.add(Sent, version=2, person=f"{role}.id", personal={f"{role}.email": ""})

    @types.upcast("Sent", from_version=1, person="id", personal={"email": ""})
    def add_roles(data: dict[str, Any]) -> dict[str, Any]:
        return {"sender": data, "receiver": data}

    db.create_store("shop").append("a", NewEvent("Sent", {"id": "c1", "email": MARKER}))
    store = db.store("shop", types=types)
    ada, bob = Customer("c1", MARKER), Customer("c2", "bob")
    store.append("a", [Sent(ada, bob), Sent(bob, ada), Sent(ada, ada), Sent(bob, bob)])
    assert store.erase_person("c1", reason="asked").positions == (1, 2, 3, 4)
    assert (texts(store).count(MARKER), texts(store).count("bob")) == (0, 4)


def test_events_may_lack_an_optional_field(db: Any) -> None:
    types = pyesdb.EventTypes()
    types.add(Issued, person="customer.id", personal={"customer.email": "", "customer.phone": None})
    assert open_shop(db, types).erase_person(**ADA).redacted == 1


def test_an_unknown_person_is_not_found(shop: Any) -> None:
    for _ in range(2):  # the refusal leaves no record
        with pytest.raises(pyesdb.NotFound, match="no event and no stream"):
            shop.erase_person("c 1", streams=["customer-c 1"], reason="asked")


@pytest.mark.parametrize("has_classes", [False, True])
@pytest.mark.parametrize("loss", ["set-back", "restore", "scavenge"])
def test_a_person_whom_only_a_backup_has_is_erased_from_its_restore(
    db: Any, shop: Any, tmp_path: Path, loss: str, has_classes: bool
) -> None:
    db.backup_store("shop", tmp_path / "without")
    shop.append("invoice-c3", Issued(Customer("c3", "cy@example.org")))
    db.backup_store("shop", tmp_path / "with")
    if loss == "scavenge":
        shop.delete_stream("invoice-c3")
        shop.scavenge()
    else:
        if loss == "restore":
            db.remove_store("shop")
        db.restore_backup(tmp_path / "without", replace=loss == "set-back")
    types = pyesdb.EventTypes()
    types.add(Issued, **EMAIL)
    store = db.store("shop", types=types if has_classes else None)
    arguments = {"fields": [] if has_classes else FIELDS, "reason": "asked"}
    with pytest.raises(pyesdb.NotFound, match="would be recorded"):
        store.erase_person("c3", **arguments, dry_run=True)
    for _ in range(2):  # the record does not prove that the id is right
        with pytest.raises(pyesdb.NotFound, match="restores will repeat it"):
            store.erase_person("c3", streams=["customer-c3"], **arguments)
    restored = texts(db.restore_backup(tmp_path / "with", replace=True))
    assert ("cy@" in restored, restored.count(MARKER)) == (False, 2)


def test_a_seeded_store_records_no_unknown_person(db: Any, shop: Any) -> None:
    with pytest.raises(pyesdb.NotFound, match="Nothing was changed"):
        db.copy_store("shop", "seeded").erase_person("c3", fields=FIELDS, reason="asked")


def test_a_misspelled_path_of_the_id_is_refused(shop: Any) -> None:
    fields = [{"type": "Issued", **EMAIL, "person": "customer.key"}]
    with pytest.raises(pyesdb.RequestError, match="position 2 has the person's id"):
        shop.plain().erase_person(**ADA, fields=fields)


@pytest.mark.parametrize("default", [None, msgspec.NODEFAULT])
def test_an_event_without_a_person_may_have_the_number_by_chance(db: Any, default: Any) -> None:
    fields = [("count", int), ("email", str), ("buyer", int | None, default)]
    sold = msgspec.defstruct("Sold", fields, omit_defaults=True)
    types = pyesdb.EventTypes()
    types.add(sold, person="buyer", personal={"email": ""})
    db.create_store("shop")
    store = db.store("shop", types=types)
    store.append("a", [sold(7, "guest", None), sold(7, "bob", 8), sold(1, MARKER, 7)])
    assert store.erase_person(7, reason="asked").positions == (3,)


def issued(**options: Any) -> NewEvent:
    return NewEvent("Issued", {"customer": {"id": "c1", "email": MARKER}}, **options)


@pytest.mark.parametrize(
    ("stream", "event", "cause", "option"),
    [
        ("a", issued(tags=[f"mail:{MARKER}"]), "stays in a tag", "elsewhere_ok"),
        (f"mail-{MARKER}", issued(), "stays in the stream name", "elsewhere_ok"),
        ("a", issued(metadata={"by": MARKER}), "stays in the metadata", "elsewhere_ok"),
        ("a", NewEvent("Issued", {"buyer": "c1"}), "not at a path", "missing_ok"),
        ("a", issued(metadata={"schema_version": 2}), "not at a path", "missing_ok"),
    ],
)
def test_an_erasure_that_would_leave_a_value_needs_permission(
    shop: Any, stream: str, event: NewEvent, cause: str, option: str
) -> None:
    shop.plain().append(stream, event)
    before = texts(shop)
    for dry_run in True, False:
        with pytest.raises(pyesdb.RequestError, match=cause) as caught:
            shop.erase_person(**ADA, dry_run=dry_run)
        assert MARKER not in str(caught.value)
    assert (texts(shop), shop.exists("customer-c1")) == (before, True)
    assert shop.erase_person(**ADA, **{option: True}).removed == 1


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ({"fields": [{"type": "Isued", **EMAIL}]}, "no event of the type 'Isued'"),
        (
            {"fields": [{"type": "Issued", **EMAIL, "personal": {"mail": ""}}]},
            "type 'Issued'.* path mail",
        ),
        ({"fields": [{"type": "shop.Issued", **EMAIL}]}, "but of 'Issued'"),
        ({"fields": [{"type": "Issued"}]}, "must have the keys"),
        ({"fields": [{"type": 7, **EMAIL}]}, "Event type"),
        ({"reason": f"{MARKER} has asked"}, "reason contains a personal value"),
        ({"reason": ""}, "needs a reason"),
        ({"streams": "customer-c1"}, "must be a list"),
        ({"streams": ["$all"]}, "reserved"),
        ({"streams": [f"stream-{number}" for number in range(9000)]}, "several calls"),
        ({"person": None}, "is a str"),
        ({"person": ""}, "person's id"),
    ],
)
def test_a_mistake_changes_nothing(shop: Any, arguments: dict[str, Any], cause: str) -> None:
    with pytest.raises(pyesdb.RequestError, match=cause):
        shop.erase_person(**ADA | arguments)
    assert (texts(shop).count(MARKER), shop.exists("customer-c1")) == (2, True)


def test_the_settings_and_the_class_can_refuse(db: Any) -> None:
    class Strict(msgspec.Struct):
        id: str
        email: Annotated[str, msgspec.Meta(min_length=1)]

    class Invoice(msgspec.Struct):
        customer: Strict

    types = pyesdb.EventTypes()
    types.add(Invoice, name="Issued", **EMAIL)
    shop = open_shop(db, types)
    with pytest.raises(pyesdb.InvalidEvent):
        shop.erase_person(**ADA)
    db.update_store("shop", allow_redaction=False)
    with pytest.raises(pyesdb.InvalidConfig, match="allow_redaction"):
        shop.erase_person(**ADA)
    assert texts(shop).count(MARKER) == 2


def test_a_snapshot_that_is_the_only_record_of_a_value_refuses(shop: Any) -> None:
    shop.append("ledger", [Issued(Customer("c1", MARKER)), NewEvent("Closed")])
    shop.record_snapshot("state", "ledger", 1, {"last": MARKER})
    shop.truncate_stream("ledger", before_version=1)
    shop.scavenge()
    with pytest.raises(pyesdb.SnapshotConflict):
        shop.erase_person(**ADA)
    shop.delete_snapshot("state", "ledger")
    assert shop.erase_person(**ADA).redacted == 1


@patches_the_node
def test_a_subscription_that_needs_the_events_is_named(
    shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(erasing_people, "CONSUMERS_WAIT_S", 0)
    shop.save_subscription("welcome", select.event_type("Registered"))
    shop.save_subscription("invoices", select.event_type("Issued"))
    with pytest.raises(pyesdb.Unavailable, match=r"person's events: welcome\. "):
        shop.erase_person(**ADA)
    shop.reset_subscription("welcome", after="end")
    assert shop.erase_person(**ADA).removed == 1


def test_a_dry_run_names_the_subscriptions_that_would_keep_an_event(shop: Any) -> None:
    shop.append("customer-c1", NewEvent("Moved"))
    for name, type_ in {"welcome": "Registered", "address": "Moved", "remind": "Moved"}.items():
        shop.save_subscription(name, select.event_type(type_))
    with shop.consume("remind") as consumer:  # the erasure drops a deferred event
        consumer.defer(next(iter(consumer)), until=timedelta(days=1))
    assert shop.erase_person(**ADA, dry_run=True).held_by == ("address", "welcome")
    for name in "address", "welcome":
        shop.reset_subscription(name, after="end")
    assert shop.erase_person(**ADA, dry_run=True).held_by == ()
    assert shop.erase_person(**ADA).removed == 2


def run_after_the_scavenge(patch: pytest.MonkeyPatch, action: Any) -> None:
    """Run `action` once with the store's runtime, and report that nothing was kept."""
    scavenge = erasing_people.scavenge

    def replacement(*arguments: Any, **options: Any) -> pyesdb.ScavengeResult:
        patch.setattr(erasing_people, "scavenge", scavenge)
        result = scavenge(*arguments, **options)
        action(arguments[1])
        return msgspec.structs.replace(result, erased=True, held_by=())

    patch.setattr(erasing_people, "scavenge", replacement)


@patches_the_node
@pytest.mark.parametrize("stream", ["customer-c1", "invoice-9"])
def test_an_event_that_arrives_meanwhile_is_not_overlooked(
    shop: Any, monkeypatch: pytest.MonkeyPatch, stream: str
) -> None:
    part = c.stream_append(
        stream, ANY, [("Issued", uuid7_bytes(), None, None, issued().data, b"", ())]
    )
    command = c.append_events(uuid7_bytes(), [part])
    run_after_the_scavenge(monkeypatch, lambda runtime: runtime.submit(command, 60))
    with pytest.raises(pyesdb.Unavailable, match="appended meanwhile"):
        shop.erase_person(**ADA)
    shop.erase_person(**ADA)
    assert MARKER not in texts(shop)


@patches_the_node
def test_events_that_a_consumer_releases_too_late_are_not_overlooked(
    shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(erasing_people, "CONSUMERS_WAIT_S", 0)
    shop.save_subscription("welcome", select.event_type("Registered"))
    run_after_the_scavenge(monkeypatch, lambda _: None)
    with pytest.raises(pyesdb.Unavailable, match="only just handled"):
        shop.erase_person(**ADA)


# -- data that is easy to overlook

FIELDS: list[Any] = [{"type": "Issued", **EMAIL}]


def test_a_uuid_is_found_in_each_of_its_spellings(db: Any, tmp_path: Path) -> None:
    store = db.create_store("shop")
    ada = uuid.UUID("abcdef01-2345-4678-9abc-def012345678")
    for id_ in str(ada), str(ada).upper(), ada.hex, str(ada)[:-1] + "9":
        store.append("a", NewEvent("Issued", {"customer": {"id": id_, "email": MARKER}}))
    assert store.erase_person(ada.hex, fields=FIELDS, dry_run=True).positions == (1, 2, 3)
    db.backup_store("shop", tmp_path / "backup")
    assert store.erase_person(ada, fields=FIELDS, reason="asked").positions == (1, 2, 3)
    assert texts(db.restore_backup(tmp_path / "backup", replace=True)).count(MARKER) == 1


@pytest.mark.parametrize(
    ("data", "content_type"),
    [
        (msgspec.msgpack.encode({"customer": {"id": "c1"}}), "application/msgpack"),
        (b"<customer id='c1' email='ada'/>", "application/xml"),
    ],
)
def test_an_event_that_has_the_id_and_is_not_json_is_refused(
    shop: Any, data: bytes, content_type: str
) -> None:
    other = NewEvent("Issued", data.replace(b"c1", b"c11"), content_type=content_type)
    shop.plain().append("a", other)
    shop.erase_person(**ADA, dry_run=True)
    shop.plain().append("a", NewEvent("Issued", data, content_type=content_type))
    with pytest.raises(pyesdb.RequestError, match=r"position 6 .* not JSON"):
        shop.erase_person(**ADA)
    assert shop.erase_person(**ADA, missing_ok=True).redacted == 1


def test_the_metadata_of_a_stream_without_events_goes_too(shop: Any, data_dir: Path) -> None:
    shop.set_stream_metadata(f"cart-{MARKER}", custom={"email": MARKER}, missing_ok=True)
    shop.erase_person(**ADA | {"streams": ["customer-c1", f"cart-{MARKER}"]})
    assert not found(data_dir)


def test_a_snapshot_may_have_a_value_that_only_the_own_stream_still_has(shop: Any) -> None:
    shop.append("customer-c1", Issued(Customer("c1", "old@x.org")))
    shop.plain().append("ledger", [NewEvent("Opened"), NewEvent("Closed")])
    shop.record_snapshot("state", "ledger", 1, {}, metadata={"last": "old@x.org"})
    shop.truncate_stream("ledger", before_version=1)
    with pytest.raises(pyesdb.SnapshotConflict):
        shop.erase_person(**ADA)


# -- ordinary programs

ADDRESS: list[Any] = [{"type": "Issued", "person": "id", "personal": {"address": None}}]


def test_another_person_s_snapshot_may_have_the_same_country(db: Any) -> None:
    store = db.create_store("shop")
    for id_, street in ("c1", MARKER), ("c2", "Elm Street"):
        address = {"street": street, "country": "Österreich", "floor": ""}
        store.append(id_, [NewEvent("Opened"), NewEvent("Issued", {"id": id_, "address": address})])
    store.record_snapshot("state", "c2", 1, address)
    store.truncate_stream("c2", before_version=1)
    assert store.erase_person("c1", fields=ADDRESS, reason="asked").redacted == 1


def test_a_short_number_may_occur_elsewhere_by_chance(db: Any) -> None:
    store = db.create_store("shop")
    data = {"id": "c1", "address": {"house": "100", "zip": 2027}, "total": 100, "on": "2027-01-05"}
    store.append("invoice-100", NewEvent("Issued", data))
    assert store.erase_person("c1", fields=ADDRESS, reason="request 2027").redacted == 1


def test_two_people_of_one_event_may_share_a_value(db: Any) -> None:
    fields = [
        {"type": "Sent", "person": f"{role}.id", "personal": {f"{role}.name": ""}}
        for role in ("from", "to")
    ]
    store = db.create_store("shop")
    ada, bob = {"id": "c1", "name": "Smith"}, {"id": "c2", "name": "Smith"}
    store.append("a", NewEvent("Sent", {"from": ada, "to": bob}))
    assert store.erase_person("c1", fields=fields, reason="asked").redacted == 1
    assert store.read("a").first().json()["to"] == bob
    store.append("a", NewEvent("Sent", {"from": ada, "to": {"id": None, "name": "Smith"}}))
    with pytest.raises(pyesdb.RequestError, match="stays in another part"):
        store.erase_person("c1", fields=fields, reason="asked")


@pytest.mark.parametrize("blank", [None, {}])
def test_guests_and_erased_people_may_have_the_id_1_as_a_quantity(db: Any, blank: Any) -> None:
    fields = [{"type": "Sold", "person": "buyer.id", "personal": {"buyer": blank}}]
    store = db.create_store("shop")
    for buyer in None, {"id": 2, "email": "bob"}, {"id": 1, "email": MARKER}:
        store.append("a", NewEvent("Sold", {"buyer": buyer, "quantity": 1}))
    for id_, positions in (2, (2,)), (1, (3,)), (1, ()):
        assert store.erase_person(id_, fields=fields, reason="asked").positions == positions


def test_a_store_need_not_have_each_declared_type(shop: Any) -> None:
    fields = [*FIELDS, {"type": "Refunded", **EMAIL}]
    assert shop.plain().erase_person(**ADA, fields=fields).redacted == 1


def test_a_stopped_consumer_that_has_handled_the_person_keeps_nothing(shop: Any) -> None:
    shop.save_subscription("all", select.event_type("Registered", "Issued"), after=1)
    shop.save_subscription("others", select.stream("customer-c2"))
    assert shop.erase_person(**ADA).removed == 1


# -- values in other events

MAIL = "Ada.Zoë@example.org"


def open_mail_shop(db: Any, other_address: str = "bob@example.org") -> Any:
    store = db.create_store("shop")
    for id_, email in ("c1", MAIL), ("c2", other_address):
        store.append(f"customer-{id_}", NewEvent("Registered", {"email": email}))
        store.append(f"customer-{id_}", NewEvent("Mailed", {"from": "shop@example.org"}))
        store.append(
            f"bill-of-{id_}", NewEvent("Issued", {"customer": {"id": id_, "email": email}})
        )
    return store


@pytest.mark.parametrize(
    ("arguments", "stream"),
    [
        ({"streams": [], "fields": FIELDS}, "customer-c1"),
        ({"streams": ["customer-cl"], "fields": FIELDS}, "customer-c1"),
        ({}, "bill-of-c1"),
    ],
)
def test_a_forgotten_stream_or_declaration_is_refused(db: Any, arguments: Any, stream: str) -> None:
    store = open_mail_shop(db)
    before = texts(store)
    for dry_run in True, False:
        with pytest.raises(pyesdb.RequestError, match=f"stays in stream '{stream}'") as caught:
            store.erase_person(**ADA | arguments, dry_run=dry_run)
        assert "example.org" not in str(caught.value)
    assert (texts(store), store.exists("customer-c1")) == (before, True)
    store.erase_person(**ADA | arguments, elsewhere_ok=True)


@pytest.mark.parametrize(
    ("stream", "event"),
    [
        ("a", NewEvent("Noted", {"about": "c1", "text": f"Write to {MAIL.lower()}."})),
        ("a", NewEvent("Noted", {"to": MAIL}, tags=["customer:c1"])),
        ("a", NewEvent("Noted", metadata={"user": "c1", "login": MAIL})),
        (f"mail-{MAIL}", NewEvent("Noted", {"about": "c1"})),
    ],
)
def test_an_address_is_found_in_each_part_of_an_event(db: Any, stream: str, event: Any) -> None:
    store = open_mail_shop(db)
    store.append(stream, event)
    store.delete_stream(stream)
    with pytest.raises(pyesdb.RequestError, match="position 7") as caught:
        store.erase_person(**ADA, fields=FIELDS)
    assert "example.org" not in str(caught.value)


def test_all_declared_values_identify_a_person_without_an_address(shop: Any) -> None:
    with pytest.raises(pyesdb.RequestError, match="stays in stream 'customer-c1'"):
        shop.erase_person("c1", reason="asked")


@pytest.mark.parametrize("other_address", ["bob@example.org", MAIL])
def test_other_events_may_have_the_id_or_an_address_of_others(db: Any, other_address: str) -> None:
    store = open_mail_shop(db, other_address)
    store.append("order-1", NewEvent("Placed", {"customer": "c1"}))
    store.append("order-1", NewEvent("Confirmed", {"customer": "c1", "from": "shop@example.org"}))
    store.append("order-2", NewEvent("Confirmed", {"customer": "c11", "to": other_address}))
    arguments = ADA | {"streams": ["customer-c1", "cart-c1"], "fields": FIELDS}
    assert [store.erase_person(**arguments).removed for _ in range(2)] == [2, 0]


ESCAPED = msgspec.Raw(b'{"to": "ada.zo\\u00eb@example.org"}')


@pytest.mark.parametrize(
    ("stream", "event"),
    [
        ("bill-1", NewEvent("ReceiptSent", {"to": MAIL})),
        ("bill-1", NewEvent("ReceiptSent", ESCAPED)),
        ("bill-1", NewEvent("Noted", {"text": f"Write to <{MAIL.lower()}>."})),
        ("bill-1", NewEvent("Noted", f"To: {MAIL}".encode(), content_type="text/plain")),
        ("bill-1", NewEvent("Noted", metadata={"login": MAIL})),
        ("bill-1", NewEvent("Noted", tags=[f"mail-{MAIL}"])),
        (f"mail-{MAIL}", NewEvent("Noted")),
    ],
)
@pytest.mark.parametrize("is_declared", [False, True])
def test_an_address_is_found_without_the_id(
    db: Any, stream: str, event: NewEvent, is_declared: bool
) -> None:
    store = db.create_store("shop")
    data = {"customer": {"id": "c1", "email": MAIL}}
    store.append("customer-c1", NewEvent("Issued" if is_declared else "Registered", data))
    store.append(stream, event)
    with pytest.raises(pyesdb.RequestError, match="A personal value stays") as caught:
        store.erase_person(**ADA, fields=FIELDS)
    assert "example.org" not in str(caught.value)
    assert store.erase_person(**ADA | {"streams": ["customer-c1", stream]}, fields=FIELDS).removed


@pytest.mark.parametrize(
    "custom", [{"contact": MAIL}, {"customer": "c1", "to": [MAIL]}, {MAIL: "subscribed"}]
)
@pytest.mark.parametrize("stream", ["bill-of-c2", "without-events"])
def test_an_address_is_found_in_the_metadata_of_a_stream(db: Any, stream: str, custom: Any) -> None:
    store = open_mail_shop(db)
    store.set_stream_metadata(stream, custom=custom, missing_ok=True)
    with pytest.raises(pyesdb.RequestError, match=f"stream '{stream}', in its name or its meta"):
        store.erase_person(**ADA, fields=FIELDS)
    store.set_stream_metadata(stream, custom={"from": "shop@example.org"}, missing_ok=True)
    assert store.erase_person(**ADA, fields=FIELDS).redacted == 1


@pytest.mark.parametrize(
    "address", [f"dr.{MAIL}", f"mary-{MAIL}", f"{MAIL}.uk", f"x{MAIL}", "shop@example.org"]
)
def test_an_event_without_the_id_may_have_a_longer_or_a_shared_address(
    db: Any, address: str
) -> None:
    store = open_mail_shop(db)
    store.append(f"user-{address}", NewEvent("ReceiptSent", {"to": address}))
    assert store.erase_person(**ADA, fields=FIELDS).removed == 2


def test_a_person_s_stream_may_name_another_customer(db: Any) -> None:
    store = open_mail_shop(db)
    store.append("customer-c1", NewEvent("Invited", {"friend": "bob@example.org"}))
    assert store.erase_person(**ADA, fields=FIELDS).removed == 3


@pytest.mark.parametrize("shared", [MAIL, "shop@example.org"])
def test_an_excused_address_hides_no_later_one(db: Any, shared: str) -> None:
    store = open_mail_shop(db, other_address=shared)
    store.append("a", NewEvent("Noted", {"to": shared}))
    store.append("a", NewEvent("Noted", {"about": "c1", "to": MAIL}))
    with pytest.raises(pyesdb.RequestError, match="position 8"):
        store.erase_person(**ADA, fields=FIELDS)


@pytest.mark.parametrize("stream", ["prices", "customer-c2", "order-c1"])
def test_the_address_of_a_clerk_in_the_metadata_is_no_reason_to_refuse(
    db: Any, stream: str
) -> None:
    store, metadata = db.create_store("shop"), {"by": "clerk@example.org"}
    store.append("customer-c1", NewEvent("Registered", {"email": MAIL}, metadata=metadata))
    store.append(stream, NewEvent("Noted", metadata=metadata))
    assert store.erase_person(**ADA).removed == 1


# -- interruptions

ERRORS: dict[str, Any] = {
    "full disk": lambda: translate(OSError(errno.ENOSPC, "full"), "store.db"),
    "bad disk": lambda: translate(OSError(errno.EIO, "bad"), "store.db"),
    "deadline": lambda: error_of(Refused("deadline_exceeded")),
}
CALLS: dict[str, Any] = {
    "erase_person": lambda shop: shop.erase_person(**ADA),
    "scavenge": lambda shop: shop.scavenge(rewrite=True),
    "redact": lambda shop: shop.redact(2, data={"customer.email": ""}, reason="asked"),
}


@patches_the_node
@pytest.mark.parametrize("cause", ERRORS)
@pytest.mark.parametrize(
    ("call", "step"),
    [
        ("erase_person", "pyesdb.engine.sqlite.compacting.Compactor.rewrite"),
        ("erase_person", "pyesdb.engine.node.redaction.RedactionPlan.run"),
        ("scavenge", "pyesdb.engine.sqlite.compacting.Compactor.rewrite"),
        ("redact", "pyesdb.engine.node.redaction.RedactionPlan.run"),
    ],
)
def test_an_interrupted_call_does_not_say_that_nothing_was_stored(
    db: Any, monkeypatch: pytest.MonkeyPatch, call: str, step: str, cause: str
) -> None:
    shop = open_shop(db, allow_redaction=True)
    shop.delete_stream("customer-c2")
    error = ERRORS[cause]()
    assert "nothing was stored" in str(error).lower()
    with monkeypatch.context() as patch:
        patch.setattr(step, Mock(side_effect=error))
        with pytest.raises(type(error), match="already be gone, but their bytes remain") as caught:
            CALLS[call](shop)
    assert "nothing was" not in str(caught.value).lower()
    CALLS[call](shop)
