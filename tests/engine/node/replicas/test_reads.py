"""Reads of stores whose log is shared with other nodes."""

from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.store.writing.group_commit import WaitingCalls
from tests.support.replicated.nodes import replicate


@pytest.mark.parametrize("replicated", [True, False])
def test_a_linearizable_read_waits_for_an_empty_entry_of_a_shared_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, replicated: bool
) -> None:
    """It proves that everything committed before is here. The file of a local store has it."""
    if replicated:
        replicate(monkeypatch)
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        store = db.store()
        store.append("s", NewEvent("E"))
        queue: Any = store._store().runtime.queue
        barriers: list[object] = []
        make = queue.barrier
        assert isinstance(queue, WaitingCalls)
        monkeypatch.setattr(queue, "barrier", lambda: barriers.append(make()) or barriers[-1])
        assert len(store.read("s").to_list()) == 1
        assert barriers == []
        assert len(store.read("s", consistency="linearizable").to_list()) == 1
        assert len(barriers) == replicated
