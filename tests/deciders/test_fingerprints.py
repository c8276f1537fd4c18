"""The names of snapshots are the same on every version of Python; each is tested by this file."""

from __future__ import annotations

import linecache
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache, partial, singledispatchmethod
from hashlib import sha256
from typing import Any

import attrs
import msgspec
import pytest

from pyesdb import Decider
from pyesdb.deciders import legacy
from pyesdb.deciders.decider import get_codec
from pyesdb.deciders.legacy import legacy_schema
from pyesdb.model.fingerprints import describe_shape, describe_value, digest
from tests.support.model import accounts, states

DESCRIBED: dict[str, tuple[Any, str]] = {
    "evolve": (accounts.evolve, "6bf19983e22187d4"),
    "with an enclosed value": (accounts.times(3), "903cf3189f1228f4"),
    "with a function and a constant of its module": (accounts.in_cents, "4f87052e950292de"),
    "a partial": (partial(accounts.evolve, accounts.Account(3)), "1c8271afec67cdee"),
}


@pytest.mark.parametrize("name", DESCRIBED)
def test_the_fingerprint_of_a_function_is_the_same_on_every_python(name: str) -> None:
    function, expected = DESCRIBED[name]
    assert digest(describe_value(function, code=True)) == expected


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
    assert [digest(describe_value(method, code=True)) for method in methods] == [
        "25ba5f1225eb6966",
        "eba2c1e483f36fb5",
        "4c4d3e3c790b6430",
    ]


FORMER = {
    (3, 11): ("6659f85ea5512010", "bbee043c90b65b54"),
    (3, 12): ("db3164e4211ae6f7", "bbee043c90b65b54"),
    (3, 13): ("58b0075bafc46965", "97c300fbeca4f5b2"),
}
"""What 0.1.0 called the snapshots of these deciders."""


@pytest.mark.skipif(sys.version_info[:2] not in FORMER, reason="0.1.0 was not for this Python")
def test_snapshots_of_0_1_0_are_found_by_their_names() -> None:
    deciders: list[Decider[Any]] = [
        Decider(initial=accounts.Account, evolve=accounts.evolve),
        Decider(initial=int, evolve=accounts.times(3)),
    ]
    found = [get_codec(decider, None).legacy_sources[0].rpartition("/")[2] for decider in deciders]
    assert tuple(found) == FORMER[sys.version_info[:2]]


def test_legacy_snapshot_names_use_the_same_schema_as_msgspec_0_22() -> None:
    written = msgspec.json.encode(legacy_schema(states.Order))
    assert sha256(written).hexdigest()[:16] == "0f520fa456b18c27", written


def test_snapshots_that_0_1_0_made_with_a_later_msgspec_are_found_too(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    kinds = {"Account": accounts.Account}
    earlier, later = legacy.legacy_sources(accounts.evolve, kinds)
    monkeypatch.setattr(legacy, "legacy_schema", msgspec.json.schema)
    assert legacy.legacy_sources(accounts.evolve, kinds)[0] == later != earlier


def made(text: str, name: str = "made.py") -> Callable[..., Any]:
    """The function `f` of a module whose source is known."""
    linecache.cache[name] = (len(text), None, text.splitlines(keepends=True), name)
    space: dict[str, Any] = {"__name__": "made"}
    exec(compile(text, name, "exec", dont_inherit=True), space)
    return space["f"]


ONE = "RATE = 2\ndef g(x):\n    return x + 1\ndef f(x):\n    return g(x) * RATE\n"
SAME = {
    "comments and layout": ONE.replace("g(x) *", "(g( x )  # one more\n        ) *"),
    "annotations": ONE.replace("f(x)", "f(x: int) -> int"),
    "a docstring": ONE.replace("    return g", '    """One more."""\n    return g'),
    "another function beside it": "def h(x):\n    return x\n" + ONE,
}
OTHER = {
    "its own code": ONE.replace("g(x) *", "g(x) **"),
    "a function that it calls": ONE.replace("x + 1", "x + 2"),
    "a constant": ONE.replace("RATE = 2", "RATE = 3"),
    "a default": ONE.replace("f(x)", "f(x, y=1)"),
}


def text_of(source: str) -> str:
    return describe_value(made(source), code=True)


@pytest.mark.parametrize("change", SAME)
def test_irrelevant_changes_keep_the_fingerprint(change: str) -> None:
    assert text_of(SAME[change]) == text_of(ONE)


@pytest.mark.parametrize("change", OTHER)
def test_changes_that_affect_a_result_change_the_fingerprint(change: str) -> None:
    assert text_of(OTHER[change]) != text_of(ONE)


def test_a_source_file_that_was_replaced_at_run_time_is_not_trusted() -> None:
    running = made(ONE)
    known = text_of(ONE)
    made(OTHER["its own code"])
    assert describe_value(running, code=True) not in (known, text_of(OTHER["its own code"]))


def test_functions_on_one_line_are_distinguished() -> None:
    one, two, three = (lambda x: x, lambda x: x + 1, lambda x: lambda: x)
    texts = {describe_value(function, code=True) for function in (one, two, three, three(1))}
    assert len(texts) == 4


def test_a_recursive_cached_function_has_a_stable_fingerprint() -> None:
    @lru_cache
    def fib(n: int) -> int:
        return n if n < 2 else fib(n - 1) + fib(n - 2)

    assert describe_value(fib, code=True) == describe_value(fib, code=True)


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
