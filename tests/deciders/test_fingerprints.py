"""Descriptions of functions and classes. Those behind a snapshot's `version=` never change."""

from dataclasses import dataclass
from functools import lru_cache, partial, singledispatchmethod
from typing import Any

import attrs
import msgspec
import pytest

from pyesdb.model.fingerprints import describe_code, describe_shape, describe_value, digest
from tests.support.model import accounts

DESCRIBED: dict[str, tuple[Any, str]] = {
    "evolve": (accounts.evolve, "2012a4446f1ebfe5"),
    "with an enclosed value": (accounts.times(3), "5b29d55d769eaa26"),
    "with a function and a constant of its module": (accounts.in_cents, "f29e527104665917"),
    "a partial": (partial(accounts.evolve, accounts.Account(3)), "f3b2230a480c3a36"),
}


@pytest.mark.parametrize("name", DESCRIBED)
def test_the_fingerprint_of_a_function_is_the_same_on_every_python(name: str) -> None:
    function, expected = DESCRIBED[name]
    assert digest(describe_value(function)) == expected


class Counting:
    __module__ = "tests.model.test_fingerprints"  # part of the recorded descriptions

    def __init__(self, step: int) -> None:
        self.step = step

    @singledispatchmethod
    def evolve(self, state: object) -> int:
        raise TypeError(state)

    @evolve.register
    def _(self, state: int) -> int:
        return state + self.step


def test_the_fingerprint_of_a_dispatching_method_is_the_same_on_every_python() -> None:
    methods = Counting(1).evolve, Counting(2).evolve, Counting.evolve
    assert [digest(describe_value(method)) for method in methods] == [
        "793936f415a7bdef",
        "35eaa3aa2a604177",
        "fc8f75aaa9126481",
    ]


def test_a_constant_that_is_set_at_run_time_is_described(monkeypatch: pytest.MonkeyPatch) -> None:
    before = describe_code(accounts.in_cents)
    assert describe_code(accounts.in_cents) == before
    monkeypatch.setitem(accounts.RATES, "EUR", 0.9)
    assert describe_code(accounts.in_cents) != before


def test_functions_on_one_line_are_distinguished() -> None:
    one, two, three = (lambda x: x, lambda x: x + 1, lambda x: lambda: x)
    texts = {describe_code(function) for function in (one, two, three, three(1))}
    assert len(texts) == 4


def test_a_recursive_cached_function_has_a_stable_fingerprint() -> None:
    @lru_cache
    def fib(n: int) -> int:
        return n if n < 2 else fib(n - 1) + fib(n - 2)

    assert describe_code(fib) == describe_code(fib)


class Struct(msgspec.Struct, rename="camel", tag="s"):
    of_what: int | None = 3
    inside: list[Struct] = []


@dataclass
class Wider(accounts.Account):
    limit: float = 0.5


def test_the_shape_of_a_class_lists_its_fields_and_defaults() -> None:
    assert describe_shape(Wider) == (
        "Wider{balance: int = int 0, notes: list[str], limit: float = float 0.5}"
    )
    assert describe_shape(Struct) == (
        "Struct{type:  = str 's', ofWhat: NoneType | int = int 3, inside: list[Struct]}"
    )


def test_a_changed_converter_changes_the_fingerprint() -> None:
    def converting(factor: int) -> type:
        @attrs.define
        class State:
            total: int = attrs.field(converter=lambda total: int(total) * factor)

        return State

    one, two = converting(1), converting(2)
    assert describe_shape(one, code=True) == describe_shape(converting(1), code=True)
    assert describe_shape(one, code=True) != describe_shape(two, code=True)
    assert describe_shape(one) == describe_shape(two)
