"""An event is refused if its class ignores one of its fields, and uses a default for another."""

import pickle
from collections import deque
from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, TypedDict
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest

import pyesdb
from pyesdb import EventTypes, NewEvent
from pyesdb.testing import given
from pyesdb.types import codecs

CURRENT = {"total": 100, "rebate": 20}
RENAMED = {"total": 100, "discount": 20}
ADDED = {"total": 100}
REMOVED = {"total": 100, "rebate": 0, "discount": 20}


@dataclass(frozen=True)
class Plain:
    total: int
    rebate: int = 0


@attrs.define
class Attrs:
    total: int
    rebate: int = attrs.Factory(int)


class Struct(msgspec.Struct, omit_defaults=True, tag=True):
    total: int
    rebate: int = 0


class Other(msgspec.Struct, tag=True):
    discount: int


class Model(pydantic.BaseModel):
    kind: Literal["model"] = "model"
    total: int
    rebate: int = 0


class OtherModel(pydantic.BaseModel):
    kind: Literal["other"] = "other"
    discount: str


class Untagged(pydantic.BaseModel):
    name: str


@dataclass
class Box[T]:
    value: T


@dataclass
class Tree:
    leaf: Plain | None
    branches: list[Tree]


class Pair(NamedTuple):
    number: int
    order: Plain


class Row(msgspec.Struct, array_like=True, tag=True):
    order: Plain


class Entry(TypedDict):
    order: Plain


def holder(hint: Any) -> Any:
    return make_dataclass("Holder", [("value", hint)])


def model_holder(hint: Any) -> Any:
    return pydantic.create_model("Holder", value=(hint, ...))


def read(cls: Any, data: object, **options: Any) -> Any:
    types = EventTypes()
    types.add(cls, name="Ordered", **options)
    with pyesdb.open(":memory:") as db:
        db.store().append("s", NewEvent("Ordered", data))
        return db.store(types=types).read("s").first().body


def tagged(order: dict[str, int]) -> dict[str, object]:
    return {"kind": "model", **order}


EITHER = Annotated[Model | OtherModel, pydantic.Field(discriminator="kind")]
MIRRORED: dict[str, tuple[Any, Any]] = {
    "dataclass": (Plain, dict),
    "attrs": (Attrs, dict),
    "struct": (Struct, lambda order: {"type": "Struct", **order}),
    "pydantic": (Model, tagged),
    "optional": (holder(Plain | None), lambda order: {"value": order}),
    "list": (holder(list[Attrs]), lambda order: {"value": [CURRENT, order]}),
    "set": (holder(frozenset[Plain]), lambda order: {"value": [order]}),
    "dict": (holder(dict[int, Plain]), lambda order: {"value": {"1": order}}),
    "tuple": (holder(tuple[int, Plain]), lambda order: {"value": [1, order]}),
    "named tuple": (holder(Pair), lambda order: {"value": [1, order]}),
    "array": (Row, lambda order: ["Row", order]),
    "typed dict": (holder(Entry), lambda order: {"value": {"order": order}}),
    "generic": (holder(Box[Plain]), lambda order: {"value": {"value": order}}),
    "union": (holder(Other | Struct), lambda order: {"value": {"type": "Struct", **order}}),
    "model in dataclass": (holder(Model), lambda order: {"value": tagged(order)}),
    "dataclass in model": (model_holder(deque[Plain]), lambda order: {"value": [order]}),
    "union of models": (model_holder(list[EITHER]), lambda order: {"value": [tagged(order)]}),
    "root model": (pydantic.RootModel[list[Model]], lambda order: [tagged(order)]),
}
SHAPES = MIRRORED | {
    "recursive": (
        Tree,
        lambda order: {"leaf": None, "branches": [{"leaf": order, "branches": []}]},
    ),
    "untagged union": (model_holder(Untagged | Plain), lambda order: {"value": order}),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_only_an_ignored_field_together_with_a_default_is_refused(shape: str) -> None:
    cls, wrap = SHAPES[shape]
    with pytest.raises(pyesdb.InvalidEvent, match="'discount', and uses the default of 'rebate'"):
        read(cls, wrap(RENAMED))
    assert "rebate=20" in repr(read(cls, wrap(CURRENT)))
    expected = read(cls, wrap(ADDED))
    assert read(cls, wrap(REMOVED)) == expected
    assert read(cls, wrap(RENAMED), ignore=["discount"]) == expected


@pytest.mark.parametrize("shape", MIRRORED)
def test_ordinary_events_are_not_compared_in_python(
    shape: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    comparisons: list[object] = []
    monkeypatch.setattr(codecs, "check_fields", lambda *arguments: comparisons.append(arguments))
    cls, wrap = SHAPES[shape]
    for order in CURRENT, ADDED, REMOVED:
        read(cls, wrap(order))
    read(cls, wrap(RENAMED), ignore=["discount"])
    assert not comparisons


def test_the_verdict_does_not_depend_on_the_previous_event() -> None:
    types = EventTypes()
    types.add(Plain, name="Ordered", ignore=["fax"])
    with pyesdb.open(":memory:") as db:
        for number, previous in enumerate([ADDED, REMOVED, CURRENT, ADDED]):
            db.store().append(f"s{number}", [NewEvent("Ordered", d) for d in (previous, RENAMED)])
            harmless, renamed = db.store(types=types).read(f"s{number}")
            assert harmless.body.total == 100
            with pytest.raises(pyesdb.InvalidEvent, match=r"ignore=\['discount', 'fax'\]") as error:
                _ = renamed.body
            assert not error.value.retryable


def test_a_field_that_has_moved_into_a_nested_class_is_refused() -> None:
    with pytest.raises(pyesdb.InvalidEvent, match="ignores the field 'rebate'"):
        read(holder(Plain), {"value": ADDED, "rebate": 20})


def test_a_dictionary_with_a_misspelled_field_is_not_appended() -> None:
    types = EventTypes()
    types.add(Plain, name="Ordered")
    with pyesdb.open(":memory:", types=types) as db:
        with pytest.raises(pyesdb.InvalidEvent, match="'discount'"):
            db.store().append("s", NewEvent("Ordered", RENAMED))
        assert not db.store().exists("s")


class Aliased(pydantic.BaseModel):
    total: int
    rebate: int = pydantic.Field(0, validation_alias=pydantic.AliasChoices("rebate", "discount"))
    note: str = ""


class Converted(pydantic.BaseModel):
    total: int
    rebate: int = 0
    note: str = ""

    @pydantic.model_validator(mode="before")
    @classmethod
    def rename(cls, data: Any) -> Any:
        return {"rebate": data["discount"], **data} if "discount" in data else data


class Computed(pydantic.BaseModel):
    total: int
    rebate: int = 20

    @pydantic.computed_field  # type: ignore[prop-decorator]
    @property
    def discount(self) -> int:
        return self.rebate


class Open(pydantic.BaseModel, extra="allow"):
    total: int
    rebate: int = 20


class Unstored(pydantic.BaseModel):
    total: int
    rebate: int = pydantic.Field(20, exclude=True)


class Camel(msgspec.Struct):
    total: int
    rebate: int = msgspec.field(default=0, name="discount")
    note: str = ""


@dataclass
class Derived:
    total: int
    discount: int = field(init=False, default=0)
    rebate: int = 20


@pytest.mark.parametrize("cls", [Aliased, Converted, Computed, Open, Unstored, Camel, Derived])
def test_a_class_that_accounts_for_each_field_is_not_refused(cls: Any) -> None:
    assert read(cls, RENAMED).rebate == 20


def test_an_upcast_event_may_keep_its_old_field() -> None:
    types = EventTypes()
    types.add(Plain, name="Ordered", version=2)
    types.upcast("Ordered", from_version=1)(dict)
    with pyesdb.open(":memory:") as db:
        db.store().append("s", NewEvent("Ordered", RENAMED))
        assert db.store(types=types).read("s").first().body == Plain(100)


def test_ignore_and_untyped_survive_pickling() -> None:
    types = EventTypes()
    types.add(Plain, name="Ordered", ignore=["discount"])
    types.untyped("Noted")
    decider = pyesdb.Decider(initial=list[object], evolve=lambda seen, event: [*seen, event])
    with pyesdb.open(":memory:") as db:
        db.store().append("s", [NewEvent("Ordered", RENAMED), NewEvent("Noted")])
        store = db.store(types=pickle.loads(pickle.dumps(types)))
        ordered, noted = pickle.loads(pickle.dumps(store.read("s").to_list()))
        assert store.state(decider, "s").state == [Plain(100), noted]
    assert given(decider, ordered, noted).state == [Plain(100), noted]


@pytest.mark.parametrize("ignore", ["discount", [1], None])
def test_ignore_takes_a_list_of_names(ignore: Any) -> None:
    with pytest.raises(pyesdb.RequestError, match="list of field names"):
        EventTypes().add(Plain, ignore=ignore)


def test_a_key_that_no_mirror_can_have_is_compared_in_python() -> None:
    assert read(Plain, {"total": 1, 'a"b': 2}, ignore=['a"b']) == Plain(1)


def with_optional(hint: Any, default: object) -> Any:
    return make_dataclass("Ordered", [("total", int), ("added", hint, field(default=default))])


@pytest.mark.parametrize(
    ("removed", "hint", "default"),
    [
        ("0123", bool, False),
        ("0123", int | None, None),
        (5, bool, False),
        (1.5, Annotated[str, msgspec.Meta(max_length=9)], ""),
        (True, float, 0.0),
        (True, UUID | None, None),
    ],
)
def test_a_scalar_of_another_kind_is_not_a_renamed_field(
    removed: object, hint: Any, default: object
) -> None:
    cls = with_optional(hint, default)
    assert read(cls, {"total": 1, "removed": removed}) == cls(1)
    model = pydantic.create_model("Ordered", total=(int, ...), added=(hint, default))
    assert read(model, {"total": 1, "removed": removed}) == model(total=1)


@pytest.mark.parametrize(
    ("removed", "hint", "default"),
    [
        ("0123", str | None, None),
        ("0123", int | str, 0),
        ("0123", Any, None),
        ("1.5", Decimal, Decimal(0)),
        (1.5, Decimal, Decimal(0)),
        (5, float, 0.0),
        (False, bool, True),
        (None, bool, False),
        ([1], bool, False),
        ("0123", tuple[str, ...], ()),
    ],
)
def test_any_other_value_may_be_a_renamed_field(
    removed: object, hint: Any, default: object
) -> None:
    with pytest.raises(pyesdb.InvalidEvent, match="ignores the field 'removed'"):
        read(with_optional(hint, default), {"total": 1, "removed": removed})


def test_an_unrelated_field_does_not_hide_a_renamed_one() -> None:
    with pytest.raises(pyesdb.InvalidEvent, match="field 'discount', and uses the default"):
        read(Plain, {"fax": "0123", **RENAMED})
