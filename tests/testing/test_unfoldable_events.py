"""`given` cannot know a selector, so `evolve` must accept each decided event."""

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


def test_then_fails_if_evolve_fails_for_a_decided_event() -> None:
    result = PRICED.when(lambda price: Ordered(2 * price))
    with pytest.raises(AttributeError, match="price"):
        result.then(Ordered(60))
    result.raises(AttributeError, match="price")
