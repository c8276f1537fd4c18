"""A lab for each test; scenarios can be rewritten."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from pyesdb.engine.machine import transaction
from tests.support.machine.lab import SHORT_RUN, Lab


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    made = Lab(tmp_path / "store.db")
    yield made
    made.close()


@pytest.fixture
def short_index_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    """An index run every few events, so that reads meet recent and indexed events all the time."""
    monkeypatch.setattr(transaction, "RUN", SHORT_RUN)
