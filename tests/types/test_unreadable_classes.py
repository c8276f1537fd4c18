"""A class whose objects cannot be created from stored data gives a typed error with a remedy."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypedDict

import attrs
import pytest

import pyesdb
from pyesdb import EventTypes
from pyesdb.model.fingerprints import describe_shape
from pyesdb.model.formats.encoding import decode_as
from pyesdb.projections import Projection
from pyesdb.types.carried import resolve

if TYPE_CHECKING:
    from decimal import Decimal


@attrs.define
class Taxed:
    net: int
    gross: int = attrs.Factory(lambda self: self.net * 2, takes_self=True)


@dataclass
class Invoice:
    lines: list[Taxed]


def problems(cls: type) -> str:
    types = EventTypes()
    types.add(cls, name="Paid")
    types.upcast("Piad", from_version=1)(dict)
    with pytest.raises(pyesdb.RequestError, match="2 problems") as caught:
        resolve(types)
    return str(caught.value)


@pytest.mark.parametrize("cls", [Taxed, Invoice])
def test_an_attrs_default_with_takes_self_is_reported_as_a_problem(cls: type) -> None:
    assert "set it in __attrs_post_init__" in problems(cls)
    with pytest.raises(pyesdb.InvalidEvent, match="takes_self"):
        decode_as(b"{}", cls, "the data")


def test_an_annotation_that_only_type_checkers_know_is_reported() -> None:
    @dataclass
    class Paid:
        amount: Decimal

    class Line(TypedDict):
        amount: Decimal

    assert "'Decimal' is not defined" in problems(Paid)
    with pytest.raises(pyesdb.InvalidEvent, match="'Decimal' is not defined"):
        decode_as(b"{}", Paid, "the data")
    assert pyesdb.NewEvent("Paid", Paid(1)).data == b'{"amount":1}'  # pyright: ignore[reportArgumentType]
    assert describe_shape(Paid).endswith("Paid{amount: Decimal}")
    assert describe_shape(Line).endswith("Line{amount: Decimal}")


def test_a_reset_hook_may_have_an_annotation_that_only_type_checkers_resolve() -> None:
    projection: Any = Projection("totals")

    @projection.reset
    def empty(connection: Decimal, store_id: str) -> None: ...

    assert projection.reset_hook is empty
