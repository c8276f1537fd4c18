"""A decision may return an event that `evolve` never sees, because the selector omits it."""

from dataclasses import dataclass

import pytest

from pyesdb import Decider
from pyesdb.testing import given


@dataclass
class PriceSet:
    price: int


@dataclass
class Ordered:
    total: int


PRICED = given(Decider(initial=lambda: 0, evolve=lambda _, event: event.price), PriceSet(30))


def test_then_warns_at_the_line_of_the_test_and_still_compares() -> None:
    result = PRICED.when(lambda price: Ordered(2 * price))
    with pytest.warns(UserWarning, match="evolve has failed.*AttributeError") as caught:
        result.then(Ordered(60))
    assert [warning.filename for warning in caught] == [__file__]
    with pytest.warns(UserWarning, match="evolve"), pytest.raises(AssertionError, match="61"):
        result.then(Ordered(61))
    result.raises(AttributeError, match="price")


def test_an_error_of_the_decision_is_no_warning() -> None:
    with pytest.raises(ZeroDivisionError):
        PRICED.when(lambda price: Ordered(price // 0)).then_nothing()
