from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from tests.support.server.tools import Serving, serving


@pytest.fixture(autouse=True)
def own_state(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Local tokens of these tests stay apart from those of the user."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Any]:
    with pyesdb.open(tmp_path / "data", durability="os") as found:
        yield found


@pytest.fixture
def server(database: Any) -> Iterator[Serving]:
    with serving(database) as found:
        yield found
