"""Tests of encrypted stores: they need the apsw that can encrypt (`make encryption`).

In another environment they are skipped, and say why; with `--require encryption` a missing cipher
is a failure instead, so `make check` runs them for certain.
"""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import pyesdb

Open = Callable[..., pyesdb.Database]
A, B = "a1" * 32, "b2" * 32


@pytest.fixture
def keys() -> dict[str, Any]:
    """What the key source offers, by store id; tests change it."""
    return {"x": A}


@pytest.fixture
def open_db(data_dir: Path, keys: dict[str, Any]) -> Iterator[Open]:
    """Opens the database with these keys, or with `config`."""
    opened: list[pyesdb.Database] = []

    def opening(**options: Any) -> pyesdb.Database:
        table = {"key": keys.get, "required": False}
        options = {"config": {"encryption": table}, "durability": "os"} | options
        opened.append(pyesdb.open(data_dir, **options))
        return opened[-1]

    yield opening
    for database in opened:
        database.close()
