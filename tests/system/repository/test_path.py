"""The files that docs/internals.md names exist, and an append runs the files listed for it."""

import re
import sys
from pathlib import Path
from types import FrameType

import pyesdb
from pyesdb import NewEvent

SRC = Path(pyesdb.__file__).parent
INTERNALS = Path(__file__).parents[3] / "docs" / "internals.md"


def visited(store: pyesdb.Store) -> set[str]:
    """The files of the package whose functions an append calls."""
    found: set[str] = set()

    def called(frame: FrameType, event: str, _: object) -> None:
        path = Path(frame.f_code.co_filename)
        if event == "call" and path.is_relative_to(SRC):
            found.add(path.relative_to(SRC).as_posix())

    sys.setprofile(called)
    try:
        store.append("s", NewEvent("E"))
    finally:
        sys.setprofile(None)
    return found


def test_an_append_runs_every_file_that_the_docs_list_for_it(tmp_path: Path) -> None:
    with pyesdb.open(tmp_path / "data") as db:
        store = db.store()
        store.append("s", NewEvent("E"))  # the first one also opens the store
        files = visited(store)
    section = INTERNALS.read_text().split("## An append, file by file")[1].split("\n## ")[0]
    listed = re.findall(r"^\| `(\S+\.py)`", section, re.MULTILINE)
    assert listed
    assert [name for name in listed if name not in files] == []


def test_every_file_that_the_docs_of_the_internals_name_exists() -> None:
    named = re.findall(r"`(\w+/[\w/]+\.py)`", INTERNALS.read_text())
    assert named
    assert [name for name in named if not (SRC / name).is_file()] == []
