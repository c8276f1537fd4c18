"""`person` and `personal` are checked against the class."""

import pickle
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from typing import Any, Literal, NewType, TypedDict
from uuid import UUID

import msgspec
import pytest

import pyesdb
from pyesdb import NewEvent
from tests.support.programs import library


class Guest(msgspec.Struct, rename="camel"):
    full_name: str
    age: int | None = None


@dataclass
class Booked:
    id: str
    guests: list[Guest]
    extras: dict[str, Any] = field(default_factory=dict)


@pytest.mark.parametrize(
    "personal",
    [{"guests.*.fullName": ""}, {"guests.0.age": None}, {"guests": []}, {"extras.a.b": 0}],
)
def test_a_path_of_the_stored_data_is_accepted(personal: dict[str, Any]) -> None:
    assert pyesdb.EventTypes().add(Booked, person="id", personal=personal) is Booked


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"personal": {"guests.*.full_name": ""}}, "no field at the path"),
        ({"personal": {"guests.fullName": ""}}, "no field at the path"),
        ({"personal": {"id.name": ""}}, "no field at the path"),
        ({"person": "key"}, "no field at the path 'key'"),
        ({"person": "guests.*.fullName"}, "path of one id"),
        ({"person": "guests.0.fullName"}, "path of one id"),
        ({"person": "guests"}, "not one id"),
        ({"person": "extras"}, "not one id"),
        ({"personal": {"guests.*.fullName": None}}, "could not read null"),
        ({"personal": {"guests.*.age": ""}}, "could not read"),
        ({"personal": ["guests"]}, "must map paths"),
        ({"personal": None}, "Pass both"),
        ({"person": None}, "Pass both"),
        ({"write_only": True}, "to its upcast"),
    ],
)
def test_a_mistake_is_refused_at_once(options: dict[str, Any], cause: str) -> None:
    arguments = {"person": "id", "personal": {"guests": []}} | options
    with pytest.raises(pyesdb.RequestError, match=cause):
        pyesdb.EventTypes().add(Booked, **arguments)


def test_the_paths_of_a_pydantic_model_are_checked() -> None:
    model = library("pydantic").create_model("Named", id=(int, ...), name=(str, ...))
    types = pyesdb.EventTypes()
    types.add(model, person="id", personal={"name": ""})
    with pytest.raises(pyesdb.RequestError, match="no field at the path"):
        types.add(model, person="id", personal={"nmae": ""})


class Email(str):
    __slots__ = ()


@pytest.mark.parametrize(
    ("hint", "path", "new"),
    [
        (NewType("Name", str), "value", ""),
        (Literal["f", "m", None], "value", None),  # noqa: PYI061  (users write it)
        (Email, "value", ""),
        (object, "value", None),
        (Decimal, "value", 0),
        (date, "value", date.min),
        (date | None, "value", None),
        (tuple[str, ...], "value.*", ""),
        (tuple[float, float], "value.0", 0),
        (dict[str, Guest] | None, "value.*.fullName", ""),
        (TypedDict("Name", {"first": str}), "value.first", ""),
        (Guest, "value", Guest("")),
    ],
)
def test_ordinary_classes_are_accepted(hint: Any, path: str, new: Any) -> None:
    cls = msgspec.defstruct("Named", [("id", UUID | None), ("value", hint)])
    assert pyesdb.EventTypes().add(cls, person="id", personal={path: new}) is cls


def keep(data: dict[str, Any]) -> dict[str, Any]:
    return data


def test_a_version_has_the_paths_of_the_next_one_unless_it_has_no_personal_data() -> None:
    types = pyesdb.EventTypes()
    types.add(Booked, version=3, person="id", personal={"guests.*.fullName": ""})
    types.upcast("Booked", from_version=1, personal={})(keep)
    types.upcast("Booked", from_version=2)(keep)
    data = {"id": "c1", "guests": [{"fullName": "Ada"}]}
    with pyesdb.open(":memory:", types=pickle.loads(pickle.dumps(types))) as db:
        events = [NewEvent("Booked", data, metadata={"schema_version": n}) for n in (1, 2, 3)]
        db.store().plain().append("a", events)
        assert db.store().erase_person("c1", reason="asked", elsewhere_ok=True).positions == (2, 3)
