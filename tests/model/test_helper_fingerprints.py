"""A handler's description covers the helpers that it calls, and not the rest of their modules."""

import sys
from types import ModuleType

import pytest

from pyesdb.model.fingerprints import describe_with_helpers

MONEY = """
RATE = 1
FEES = frozendict(card=5)
def convert(amount): return amount + 2
def unused(): return 3
class Price:
    @classmethod
    def parse(cls, text): return int(text) + 4
"""


def describe(monkeypatch: pytest.MonkeyPatch, money: str, imports: str, expression: str) -> str:
    handlers = f"{imports}\ndef handle(amount): return {expression}"
    for name, source in ("shop_money", money), ("shop_handlers", handlers):
        monkeypatch.setitem(sys.modules, name, ModuleType(name))
        exec(source, vars(sys.modules[name]))
    return describe_with_helpers(sys.modules["shop_handlers"].handle, ())


@pytest.mark.parametrize(
    ("imports", "expression", "digit"),
    [
        ("import shop_money", "amount * shop_money.RATE", "1"),
        ("import shop_money", "shop_money.convert(amount)", "2"),
        ("from shop_money import convert", "convert(amount)", "2"),
        ("from shop_money import Price", "Price.parse(amount)", "4"),
        ("import shop_money", "shop_money.FEES[amount]", "5"),
        ("from shop_money import FEES", "FEES[amount]", "5"),
        ("lazy import shop_money", "shop_money.convert(amount)", "2"),
        ("lazy from shop_money import convert", "convert(amount)", "2"),
        ("lazy from shop_money import RATE", "amount * RATE", "1"),
    ],
)
def test_only_a_used_helper_changes_the_description(
    monkeypatch: pytest.MonkeyPatch, imports: str, expression: str, digit: str
) -> None:
    original = describe(monkeypatch, MONEY, imports, expression)
    assert describe(monkeypatch, MONEY.replace("3", "9"), imports, expression) == original
    assert describe(monkeypatch, MONEY.replace(digit, "9"), imports, expression) != original


def test_a_lazy_import_may_be_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    assert "handle" in describe(monkeypatch, MONEY, "lazy import shop_absent", "shop_absent.RATE")


def test_libraries_are_not_followed(monkeypatch: pytest.MonkeyPatch) -> None:
    imports = "import json\nfrom pytest import approx"
    description = describe(monkeypatch, MONEY, imports, "approx(json.loads(amount))")
    assert "loads" not in description
    assert "approx" not in description
