"""An append goes through few files, and the docs name them."""

import re
import sys
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.runtime.telemetry.tracing import OPENTELEMETRY

SRC = Path(pyesdb.__file__).parent
INTERNALS = Path(__file__).parents[3] / "docs" / "internals.md"


def visited(store: pyesdb.Store, events: Any) -> set[str]:
    """The files of the package whose functions an append calls."""
    found: set[str] = set()

    def called(frame: FrameType, event: str, _: object) -> None:
        path = Path(frame.f_code.co_filename)
        if event == "call" and path.is_relative_to(SRC):
            found.add(path.relative_to(SRC).as_posix())

    sys.setprofile(called)
    try:
        store.append("s", events)
    finally:
        sys.setprofile(None)
    return found - {
        "platform/mutexes.py"
    }  # since Python 3.14; it stands in for the locks of Python


@pytest.mark.parametrize("listed", [False, True])
def test_an_append_calls_code_in_few_modules(
    tmp_path: Path, listed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delitem(sys.modules, OPENTELEMETRY, raising=False)  # other tests import it
    with pyesdb.open(tmp_path / "data") as db:
        store = db.store()
        store.append("s", NewEvent("E"))
        events = [NewEvent("E") for _ in range(20)]
        calls = [visited(store, [event] if listed else event) for event in events]
    least = min(calls, key=len)  # now and then one does more, such as a check of the log
    section = INTERNALS.read_text().split("## An append, file by file")[1].split("\n## ")[0]
    assert sorted(least) == sorted(re.findall(r"^\| `(\S+\.py)`", section, re.MULTILINE))


def test_every_file_that_the_docs_of_the_internals_name_exists() -> None:
    named = re.findall(r"`(\w+/[\w/]+\.py)`", INTERNALS.read_text())
    assert "projections/transactions/batch.py" in named
    assert [name for name in named if not (SRC / name).is_file()] == []
