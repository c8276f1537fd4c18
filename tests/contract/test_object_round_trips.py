"""Objects of registered classes are read with the content they were appended with, or refused."""

import logging
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import InitVar, dataclass, field
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Annotated, Any
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest

import pyesdb
from pyesdb import EventTypes, NewEvent

ID = UUID(int=7)
ZURICH = ZoneInfo("Europe/Zurich")


class Colour(Enum):
    RED = "red"


@dataclass
class Anything:
    value: Any


@dataclass
class Values:
    count: int = 0
    total: Decimal = Decimal(0)
    ratio: float = 0.0
    at: datetime = datetime(2024, 1, 1, tzinfo=UTC)
    took: timedelta = timedelta(0)
    raw: bytes = b""
    id: UUID = ID
    colour: Colour = Colour.RED
    either: int | str | None = None
    unique: set[int] = field(default_factory=set)
    pair: tuple[int, str] = (1, "a")
    many: list[int] = field(default_factory=list)
    some: Sequence[int] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Line:
    sku: str
    _note: str = ""


@dataclass(frozen=True, slots=True)
class Engraved(Line):
    text: str = ""


@dataclass
class Ordered:
    lines: list[Line]


@dataclass
class Collected:
    name: str
    lines: list[str] = field(init=False, default_factory=list)


@dataclass
class Derived:
    cents: int
    francs: float = field(init=False)

    def __post_init__(self) -> None:
        self.francs = self.cents / 100


@dataclass
class Counted:
    count: int

    def __post_init__(self) -> None:
        self.count += 1


@dataclass
class Growing:
    tags: Sequence[str]

    def __post_init__(self) -> None:
        self.tags = [*self.tags, ""]


@dataclass(eq=False)
class Uncompared:
    count: int


@dataclass
class Counts:
    count: int = 0


@dataclass
class Copied:
    count: int = 0


@attrs.define
class Paid:
    total: int
    _by: str = ""
    _late: bool = attrs.field(init=False, default=False)


@attrs.define
class Logged:
    total: int
    _log: Any = attrs.field(factory=lambda: logging.getLogger("shop"))


@attrs.define
class Converted:
    total: int = attrs.field(converter=int, alias="sum")


@dataclass
class Batch:
    payments: list[Paid]


class Boxed[T](msgspec.Struct, rename="camel", omit_defaults=True, tag=True):
    first_value: T
    second: int = 3


class Bill(pydantic.BaseModel):
    net: int = pydantic.Field(alias="total")
    total: int = pydantic.Field(alias="grandTotal")


class Sent(pydantic.BaseModel, serialize_by_alias=True):
    order_id: int = pydantic.Field(serialization_alias="orderId")


class Item(pydantic.BaseModel):
    sku: str


class GiftCard(Item):
    code: str


class Placed(pydantic.BaseModel):
    items: list[Item] = []
    hidden: str = pydantic.Field(default="", exclude=True)
    _seen: int = pydantic.PrivateAttr(default=0)

    @pydantic.computed_field  # type: ignore[prop-decorator]
    @property
    def count(self) -> int:
        return len(self.items)


class Sold(pydantic.BaseModel):
    what: Counts | Copied | None = None
    lines: list[Line] = []


class Strict(pydantic.BaseModel, frozen=True, strict=True):
    at: datetime
    id: UUID


@dataclass
class Outer:
    bill: Bill
    strict: Strict


class Cancelled(pydantic.BaseModel):
    note: str


class Expired(pydantic.BaseModel):
    note: str


class Ended(pydantic.BaseModel):
    why: Cancelled | Expired
    tags: Sequence[str] = ()


def changed(made: Any, **values: Any) -> Any:
    for name, value in values.items():
        setattr(made, name, value)
    return made


MADE_BILL = Bill(total=100, grandTotal=108)
COMES_BACK: dict[str, Any] = {
    "plain values": Values(
        -(2**70), Decimal("0.12345678901234567890123"), 0.1 + 0.2, datetime(2024, 1, 1),  # noqa: DTZ001
        timedelta(microseconds=1), b"\xff", ID, Colour.RED, "1", {3, 1}, (2, "b"), [1], [2],
    ),
    "another zone": Values(at=datetime(2024, 7, 1, 12, tzinfo=ZURICH)),
    "anything that JSON has": Anything({"a": [1, 2.5, None, {"b": True}]}),
    "private and frozen": Line("a", "b"),
    "a field that is filled later": changed(Collected("a"), lines=["x"]),
    "a derived field": Derived(250),
    "private attributes of attrs": changed(Paid(5, by="ada"), _late=True),
    "private attributes inside": Batch([Paid(5, by="ada")]),
    "a converter and an alias": Converted(sum="5"),
    "a Struct that renames": Boxed([1, 2]),
    "an alias that is another field's name": MADE_BILL,
    "written by an alias that is not read": Sent(order_id=7),
    "pydantic": Placed(items=[Item(sku="a")]),
    "pydantic inside": Outer(MADE_BILL, Strict(at=datetime(2024, 1, 1, tzinfo=UTC), id=ID)),
}  # fmt: skip
SAME_CONTENT: dict[str, Any] = {
    "the hour that comes twice": Values(at=datetime(2024, 10, 27, 2, 30, tzinfo=ZURICH, fold=1)),
    "not a number": Values(total=Decimal("NaN")),
    "a class without comparison": Uncompared(3),
    "such a class inside": Boxed(3, 4),
}
REFUSED: dict[str, tuple[Any, str]] = {
    "text for a number": (Values(count="1"), "count"),  # type: ignore[arg-type]
    "text for bytes": (
        Values(raw="abcd"),
        "annotate raw with str, or give it a value of type bytes",
    ),  # type: ignore[arg-type]
    "bytes as anything": (
        Anything([b"abcd"]),
        r"value\[0\] would be 'YWJjZA==' instead of b'abcd'",
    ),
    "keys that are one in JSON": (
        Anything({1: 2, "1": 3}),
        "two keys of one mapping become the text '1'",
    ),
    "a subclass in a field": (
        Ordered([Engraved("a", text="to Ada")]),
        r"lines\[0\].text would be lost.* annotate lines\[0\] with Engraved",
    ),
    "a subclass in pydantic": (Placed(items=[GiftCard(sku="a", code="X1")]), r"items\[0\].code"),
    "another class with the same fields": (
        Ended(why=Expired(note="")),
        "annotate why with Expired; among several classes, give each a discriminator",
    ),
    "a dataclass with the same fields, in pydantic": (
        Sold(what=Copied(1)),
        r"what would be Counts.* instead of Copied",
    ),
    "a subclass of a dataclass, in pydantic": (
        Sold(lines=[Engraved("a", text="to Ada")]),
        r"lines\[0\].text would be lost",
    ),
    "a zone with seconds": (
        Values(at=datetime(1890, 1, 1, tzinfo=ZURICH)),
        "give at in UTC",
    ),
    "a list that grows": (Growing(("a",)), r"tags would be \['a', '', ''\] instead of \['a', ''\]"),
    "a number that is none": (Values(ratio=float("nan")), "nan"),
    "a constructor that counts": (Counted(1), "count would be 3 instead of 2"),
    "an assignment that nobody checked": (changed(Item(sku="a"), sku=5), "sku"),
}


@dataclass(frozen=True)
class Fields:
    """One that this module's table fills with values of other types than the annotated ones."""

    some: Sequence[Any] = ()
    many: list[str] = field(default_factory=list)
    pair: tuple[str, ...] = ()
    unique: set[int] = field(default_factory=set)
    names: dict[int, str] = field(default_factory=dict)
    total: Decimal = Decimal(0)
    text: str = ""
    id: UUID = ID
    at: datetime | None = None
    colour: Colour = Colour.RED
    line: Line | None = None
    anything: Any = None


class Express(Line):
    """Adds nothing."""


@attrs.frozen
class AttrsFields:
    some: Sequence[str] = ()
    _many: list[str] = attrs.field(factory=list)
    id: UUID = ID


class StructFields(msgspec.Struct, frozen=True):
    some: Sequence[str] = ()
    many: list[str] = []
    id: UUID = ID


class ModelFields(pydantic.BaseModel):
    some: Sequence[str] = ()
    data: dict[str, Any] = {}


class Session:
    """A value that only pydantic can store, and Python cannot compare."""

    def __init__(self, name: str) -> None:
        self.name = name


class Seconds(pydantic.BaseModel):
    at: Annotated[
        datetime, pydantic.PlainSerializer(lambda found: found.isoformat(timespec="seconds"))
    ]


class OwnFields(pydantic.BaseModel, arbitrary_types_allowed=True):
    session: Annotated[
        Session,
        pydantic.BeforeValidator(lambda found: Session(found) if isinstance(found, str) else found),
        pydantic.PlainSerializer(lambda session: session.name),
    ]


MOMENT = datetime(2024, 1, 1, tzinfo=UTC)
TOOK_ITS_TYPE: dict[str, tuple[Any, str, Any]] = {
    "a tuple for a Sequence": (Fields(some=("a",)), "some", ["a"]),
    "a tuple for a list": (Fields(many=("a",)), "many", ["a"]),  # type: ignore[arg-type]
    "a list for a tuple": (Fields(pair=["a"]), "pair", ("a",)),  # type: ignore[arg-type]
    "a set for a list": (Fields(many={"a"}), "many", ["a"]),  # type: ignore[arg-type]
    "a list for a set": (Fields(unique=[2, 1]), "unique", {1, 2}),  # type: ignore[arg-type]
    "a frozenset for a set": (Fields(unique=frozenset({1})), "unique", {1}),  # type: ignore[arg-type]
    "text for numbers as keys": (Fields(names={"1": "a"}), "names", {1: "a"}),  # type: ignore[dict-item]
    "a float for a Decimal": (Fields(total=0.1), "total", Decimal("0.1")),  # type: ignore[arg-type]
    "a large float for a Decimal": (Fields(total=1e30), "total", Decimal("1e30")),  # type: ignore[arg-type]
    "text for an id": (Fields(id=ID.hex), "id", ID),  # type: ignore[arg-type]
    "an id for text": (Fields(text=ID), "text", str(ID)),  # type: ignore[arg-type]
    "text for a moment": (Fields(at="2024-01-01T00:00:00+00:00"), "at", MOMENT),  # type: ignore[arg-type]
    "text for an Enum": (Fields(colour="red"), "colour", Colour.RED),  # type: ignore[arg-type]
    "an Enum for text": (Fields(text=Colour.RED), "text", "red"),  # type: ignore[arg-type]
    "a dictionary for an object": (Fields(line={"sku": "a"}), "line", Line("a")),  # type: ignore[arg-type]
    "a subclass that adds nothing": (Fields(line=Express("a")), "line", Line("a")),
    "an object as anything": (Fields(anything=Line("a")), "anything", {"sku": "a", "_note": ""}),
    "values as anything": (
        Fields(anything={1: MOMENT, "b": (ID, Colour.RED)}),
        "anything",
        {"1": "2024-01-01T00:00:00Z", "b": [str(ID), "red"]},
    ),
    "objects in a tuple": (Fields(some=(Line("a"),)), "some", [{"sku": "a", "_note": ""}]),
    "attrs": (AttrsFields(("a",), ("b",), str(ID)), "_many", ["b"]),  # type: ignore[arg-type]
    "msgspec": (StructFields(("a",), ("b",), str(ID)), "many", ["b"]),  # type: ignore[arg-type]
    "pydantic": (ModelFields(some=("a",)), "some", ["a"]),
    "pydantic, as anything": (
        ModelFields(data={"at": MOMENT, "took": timedelta(hours=1), "path": Path("/a")}),
        "data",
        {"at": "2024-01-01T00:00:00Z", "took": "PT1H", "path": str(Path("/a"))},
    ),
    "as its serializer says": (Seconds(at=MOMENT.replace(microsecond=5)), "at", MOMENT),
    "bytes that pydantic makes text": (ModelFields(data={"raw": b"abc"}), "data", {"raw": "abc"}),
    "one of several classes": (Ended(why=Cancelled(note="")), "tags", []),
    "an excluded field": (Placed(hidden="x"), "hidden", ""),
    "a private attribute of pydantic": (changed(Placed(), _seen=5), "_seen", 0),
}


def opened(db: Any, store: Any, cls: type) -> Any:
    types = EventTypes()
    types.add(cls, name="E")
    return db.store(store.id, types=types)


@pytest.mark.parametrize("kind", COMES_BACK)
def test_an_appended_object_is_read_back_equal(db: Any, own_store: Any, kind: str) -> None:
    given = COMES_BACK[kind]
    typed = opened(db, own_store, type(given))
    typed.append("s", [given, NewEvent("E", given)])
    for event in typed.read("s"):
        assert event.body == given
        assert event.decode(type(given)) == given


@pytest.mark.parametrize("kind", SAME_CONTENT)
def test_an_object_with_the_same_content_is_accepted_although_it_is_unequal(
    db: Any, own_store: Any, kind: str
) -> None:
    given = SAME_CONTENT[kind]
    typed = opened(db, own_store, type(given))
    typed.append("s", given)
    typed.append("s", typed.read("s").first().body)
    first, second = typed.read("s")
    assert first.data == second.data


@pytest.mark.parametrize("kind", TOOK_ITS_TYPE)
def test_a_value_is_read_back_with_the_type_of_its_field(
    db: Any, own_store: Any, kind: str
) -> None:
    given, name, expected = TOOK_ITS_TYPE[kind]
    typed = opened(db, own_store, type(given))
    typed.append("s", [given, NewEvent("E", given)])
    for event in typed.read("s"):
        found = getattr(event.body, name)
        assert (found, type(found)) == (expected, type(expected))


def test_values_without_equality_are_compared_by_their_attributes(db: Any, own_store: Any) -> None:
    typed = opened(db, own_store, OwnFields)
    typed.append("s", OwnFields(session=Session("a")))
    assert typed.read("s").first().body.session.name == "a"


@pytest.mark.parametrize("data", [msgspec.Raw(b'{"count":1}'), OrderedDict(count=1), Copied(1)])
def test_plain_data_for_a_registered_type_is_accepted_if_it_decodes(
    db: Any, own_store: Any, data: Any
) -> None:
    types = EventTypes()
    types.add(Counts, name="E")
    typed = db.store(own_store.id, types=types)
    typed.append("s", NewEvent("E", data))
    assert isinstance(typed.read("s").first().body, Counts)


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@pytest.mark.parametrize("kind", REFUSED)
def test_an_object_that_would_not_round_trip_is_refused(db: Any, own_store: Any, kind: str) -> None:
    given, said = REFUSED[kind]
    typed = opened(db, own_store, type(given))
    for event in (lambda: given, lambda: NewEvent("E", given)):
        with pytest.raises(pyesdb.InvalidEvent, match=said):
            typed.append("s", event())
    assert not own_store.exists("s")


def test_data_of_a_registered_type_must_fit_its_class(db: Any, own_store: Any) -> None:
    typed = opened(db, own_store, Uncompared)
    with pytest.raises(pyesdb.InvalidEvent, match="nothing was stored") as caught:
        typed.append("s", [NewEvent("E", {"count": 1}), NewEvent("E", {"count": "many"})])
    assert (caught.value.type, caught.value.schema_version) == ("E", 1)
    assert not own_store.exists("s")


def test_a_new_event_is_unaffected_by_later_changes_to_its_object(db: Any, own_store: Any) -> None:
    given = Uncompared(1)
    event = NewEvent("E", given)
    given.count = 2
    typed = opened(db, own_store, Uncompared)
    typed.append("s", event)
    assert typed.read("s").first().body.count == 1


def test_a_class_with_an_init_var_is_refused_at_registration(db: Any, own_store: Any) -> None:
    @dataclass
    class Scaled:
        total: int
        factor: InitVar[int]

    with pytest.raises(pyesdb.RequestError, match="InitVar"):
        opened(db, own_store, Scaled)


@pytest.mark.parametrize(
    "data",
    [
        Paid(5, by="ada"),
        {"payment": Paid(5, by="ada")},
        {"deep": [{"payments": (Paid(5, by="ada"),)}], "at": datetime(2024, 1, 1, tzinfo=UTC)},
        Anything(Paid(5, by="ada")),
        Boxed(Paid(5, by="ada")),
        changed(Collected("a"), lines=["ada"]),
        Ordered([Engraved("a", text="ada")]),
    ],
    ids=lambda data: type(data).__name__,
)
def test_no_field_of_an_object_is_lost_without_registered_types(own_store: Any, data: Any) -> None:
    own_store.append("s", NewEvent("E", data))
    assert b'"ada"' in own_store.read("s").first().data


def test_a_model_is_stored_with_the_fields_of_the_annotated_class(own_store: Any) -> None:
    """As pydantic does it: what a subclass adds may be a password."""
    own_store.append("s", NewEvent("E", Placed(items=[GiftCard(sku="a", code="secret")])))
    assert own_store.read("s").first().json()["items"] == [{"sku": "a"}]


def test_private_attributes_without_a_json_form_are_left_out(db: Any, own_store: Any) -> None:
    typed = opened(db, own_store, Logged)
    typed.append("s", Logged(1))
    assert typed.read("s").first().data == b'{"total":1}'


def test_data_written_with_aliases_is_read_with_aliases(db: Any, own_store: Any) -> None:
    own_store.append("s", NewEvent("E", {"total": 100, "grandTotal": 108}))
    assert opened(db, own_store, Bill).read("s").first().body == MADE_BILL


class Exact(msgspec.Struct):
    amount: Decimal
    large: int
    ratio: float


def test_upcasters_keep_every_digit(db: Any, own_store: Any) -> None:
    data = b'{"amount":1.23456789012345678901,"n":123456789012345678901234567890,"ratio":0.1}'
    own_store.append("s", NewEvent("E", data, content_type="application/json"))
    types = EventTypes()
    types.add(Exact, name="E", version=2)

    @types.upcast("E", from_version=1)
    def renamed(data: dict[str, Any]) -> dict[str, Any]:
        assert isinstance(data["amount"], float)
        assert data["amount"] * 2 == 2.469135780246913578
        return {"amount": data["amount"], "large": data["n"], "ratio": data["ratio"] * 3}

    found = db.store(own_store.id, types=types).read("s").first().body
    assert found == Exact(
        Decimal("1.23456789012345678901"), 123456789012345678901234567890, 0.1 * 3
    )


def test_an_upcaster_can_pass_decoded_numbers_to_msgspec(db: Any, own_store: Any) -> None:
    data = b'{"ratio":1.23456789012345678901}'
    own_store.append("s", NewEvent("E", data, content_type="application/json"))
    types = EventTypes()
    types.add(Anything, name="E", version=2)

    @types.upcast("E", from_version=1)
    def converted(data: dict[str, Any]) -> dict[str, Any]:
        return {"value": msgspec.convert(data, dict[str, float])["ratio"]}

    found = db.store(own_store.id, types=types).read("s").first().body
    assert found == Anything(1.2345678901234567)
