"""Without a version, a snapshot belongs to the source of the application's modules."""

import compileall
import importlib
import subprocess
import sys
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import pytest

from pyesdb import Decider
from pyesdb.deciders.decider import get_codec
from pyesdb.model.module_sources import describe_modules

APPLICATION = {
    "bank/__init__.py": "",
    "bank/account.py": """
import json
import bank_rules.interest
from bank import limits
from bank_library import ROUNDING
from .fees import FEE
lazy import bank.bonus
lazy from .discounts import DISCOUNT

class Account:
    def apply(self):
        from .late import RATE
        return 1

def evolve(balance: int, event) -> int:
    return balance + Account().apply()
""",
    "bank/fees.py": "from bank.taxes import *\nFEE = 1\n",
    "bank/taxes.py": "import bank.fees\nTAX = 1\n",
    "bank/bonus.py": "BONUS = 1\n",
    "bank/discounts.py": "DISCOUNT = 1\n",
    "bank/late.py": "RATE = 1\ndef compute(): from . import native\n",
    f"bank/native{EXTENSION_SUFFIXES[0]}": "1",
    "bank/limits.py": "try:\n    import absent_module\nexcept ImportError:\n    LIMIT = 1\n",
    "bank/views.py": "from bank import account\nTITLE = 1\n",
    "bank_rules/interest.py": "INTEREST = 1\n",
    "site-packages/bank_library/__init__.py": "ROUNDING = 1\n",
    "site-packages/library-0.dist-info/RECORD": "bank_library/__init__.py,sha256=1,13\n",
}


@pytest.fixture
def deploy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Writes the application with one changed file to a new folder, and imports it from there."""
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def forget() -> None:
        for name in [name for name in sys.modules if name.startswith("bank")]:
            del sys.modules[name]

    def write_and_import(changed: str = "", place: str = ""):
        forget()
        monkeypatch.setattr("pyesdb.model.module_sources._modules", {})
        monkeypatch.setattr("pyesdb.model.module_sources._descriptions", {})
        root = tmp_path / str(len(list(tmp_path.iterdir())))
        for name, text in APPLICATION.items():
            path = root / (place if name.startswith("bank/") else "") / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text.replace("1", "2") if name == changed else text)
        monkeypatch.syspath_prepend(root)
        monkeypatch.syspath_prepend(root / "site-packages")
        return importlib.import_module("bank.account")

    yield write_and_import
    forget()


def source_of(module) -> str:
    return get_codec(Decider(initial=int, evolve=module.evolve), None).source


@pytest.mark.parametrize("place", ["", "site-packages"], ids=["checkout", "installed"])
@pytest.mark.parametrize(
    "changed",
    [
        *(f"bank/{name}.py" for name in ("account", "fees", "taxes", "late", "limits")),
        *(f"bank/{name}.py" for name in ("bonus", "discounts")),
        f"bank/native{EXTENSION_SUFFIXES[0]}",
        "bank_rules/interest.py",
        "site-packages/library-0.dist-info/RECORD",
    ],
)
def test_a_change_of_an_imported_module_outdates_a_snapshot(deploy, changed, place) -> None:
    assert source_of(deploy(place=place)) != source_of(deploy(changed, place))


def test_other_modules_and_the_folder_do_not_matter(deploy) -> None:
    assert source_of(deploy()) == source_of(deploy("bank/views.py"))


def test_it_does_not_matter_which_modules_are_loaded(deploy) -> None:
    module = deploy()
    before = source_of(module)
    assert "bank.late" not in sys.modules
    importlib.import_module("bank.late")
    importlib.import_module("bank.views")
    assert source_of(module) == before


def test_a_file_that_is_replaced_under_a_running_program_is_not_read_again(deploy) -> None:
    expected = source_of(deploy())
    module = deploy()
    decider = Decider(initial=int, evolve=module.evolve)
    fees = sys.modules["bank.fees"]
    Path(fees.__file__).write_text("FEE = 22\n")
    assert get_codec(decider, None).source == expected
    assert source_of(module) == expected
    importlib.reload(fees)
    assert source_of(module) != expected


@pytest.mark.parametrize(
    "statement",
    [
        "import json, bank.views as views",
        "from . import (  # the (two) modules\n    fees,\n    views,\n)",
        "from bank \\\n    import fees, \\\n    views",
        "from bank import \\\r\n    views\r\n",
        "# C:\\\nimport bank.views",
        "TEXT = '#'; import bank.views; COUNT = 2",
        "if not __name__: from .views import TITLE",
        "'''\nimport (\n'''\nimport bank.views\nCOUNT = int()",
    ],
)
def test_every_form_of_an_import_counts(deploy, monkeypatch, statement: str) -> None:
    monkeypatch.setitem(APPLICATION, "bank/late.py", statement)
    assert source_of(deploy()) != source_of(deploy("bank/views.py"))


def test_a_library_beside_the_application_is_not_searched(deploy, monkeypatch) -> None:
    """`pip install --target` creates this layout."""
    monkeypatch.setitem(APPLICATION, "bank/late.py", "import bank_vendor")
    monkeypatch.setitem(APPLICATION, "bank_vendor/__init__.py", "import bank.views")
    monkeypatch.setitem(APPLICATION, "v-0.dist-info/RECORD", "bank_vendor/__init__.py,sha256=1,17")
    assert source_of(deploy()) == source_of(deploy("bank/views.py"))
    assert source_of(deploy()) != source_of(deploy("v-0.dist-info/RECORD"))


def test_the_deciders_of_a_compiled_program_share_their_snapshots(deploy) -> None:
    path = Path(deploy().__file__)
    compileall.compile_file(path, legacy=True, quiet=1)
    path.unlink()
    del sys.modules["bank.account"]
    importlib.invalidate_caches()
    module = importlib.import_module("bank.account")
    before = source_of(module)
    assert source_of(module) == before
    assert source_of(importlib.reload(module)) != before


def test_code_without_a_source_shares_no_snapshots() -> None:
    assert describe_modules(["a_notebook"]) != describe_modules(["a_notebook"])


SCRIPT = """
import pyesdb
from dataclasses import dataclass

@dataclass
class Account:
    balance: int = 0

    def apply(self, event):
        self.book(event.json())
        return self

    def book(self, amount):
        self.balance SIGN= amount

accounts = pyesdb.Decider(initial=Account, evolve=Account.apply)
with pyesdb.open("data", durability="os") as db:
    store = db.store()
    handled = store.handle(accounts, "a", lambda _: pyesdb.NewEvent("E", 5), snapshot_every=1)
    print(handled.state.balance, len({snapshot.source for snapshot in store.list_snapshots()}))
"""


@pytest.mark.slow
def test_a_script_keeps_its_snapshots_until_a_method_is_corrected(tmp_path: Path) -> None:
    def run(sign: str) -> str:
        (tmp_path / "app.py").write_text(SCRIPT.replace("SIGN", sign))
        return subprocess.check_output([sys.executable, "app.py"], cwd=tmp_path, text=True).strip()

    assert [run(sign) for sign in "++-"] == ["5 1", "10 1", "-15 2"]
