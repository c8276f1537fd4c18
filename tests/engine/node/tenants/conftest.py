from collections.abc import Iterator
from pathlib import Path

import pytest

import pyesdb
from pyesdb.runtime.concurrency.periodic import PeriodicTasks
from tests.support.scale.fixtures import not_replayed

__all__ = ["not_replayed"]


@pytest.fixture
def database(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[pyesdb.Database]:
    """Its budget allows large caches for two stores. Only the test runs its periodic tasks."""
    monkeypatch.setattr(PeriodicTasks, "_start", lambda _: None)
    with pyesdb.open(data_dir, durability="os", config={"memory_budget_bytes": "40MB"}) as db:
        yield db
