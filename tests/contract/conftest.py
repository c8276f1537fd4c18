from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from tests.support.machine.fixtures import short_index_runs  # noqa: F401  (a fixture)


@pytest.fixture(autouse=True)
def _many_index_runs(short_index_runs: None) -> None:  # noqa: F811
    """These tests have too few events to reach an index run of the usual size."""


@pytest.fixture
def rival(face: Any, db: Any, data_dir: Path, own_store: Any) -> Iterator[Any]:
    """Another writer, which appends while a decision is made."""
    if (data_dir / "pyesdb.json").exists():
        database = pyesdb.open(data_dir, durability="os")
    else:  # a cluster, whose directories only its nodes open
        database = pyesdb.open(face.serving[data_dir.resolve()].url)
    with database:
        yield database.store(own_store.id)
