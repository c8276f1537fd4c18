"""The mark `restarted` really restarts the database. Otherwise its tests would prove less."""

from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.embedded.database import node_of

pytestmark = [
    pytest.mark.restarted,
    pytest.mark.not_on("processes", "replicated", reason="it does not restart during a test"),
]


def test_a_handle_outlives_the_restart_before_a_scavenge(db: Any, data_dir: Path) -> None:
    store = db.create_store("shop")
    store.append("s", NewEvent("E"))
    store.delete_stream("s")
    with pyesdb.open(data_dir) as handle:
        node = node_of(handle)
    assert node.ended is None
    assert store.scavenge().events == 1
    assert isinstance(node.ended, pyesdb.DatabaseClosed)
