"""A fork at any position verifies: of a store with a little of everything."""

import shutil
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from pyesdb.engine.machine.state import load_last_state
from pyesdb.engine.sqlite import files
from pyesdb.engine.sqlite.backup import FileSnapshot
from pyesdb.engine.store.checking.verify import verify_file
from pyesdb.engine.store.offline import fork
from pyesdb.engine.store.offline.commit import adopt
from pyesdb.engine.store.writing.applier import Control
from tests.support.machine.lab import Lab
from tests.support.verify.tools import checkpoint, fill

COLUMNS = "SELECT position, stream, version, id, data, tags FROM event ORDER BY position"


def rows(path: Path, text: str) -> list[tuple[Any, ...]]:
    connection = files.open_reader(path)
    found = connection.execute(text).fetchall()
    connection.close()
    return found


@pytest.mark.slow
@pytest.mark.parametrize("first", [0, 1])
def test_a_fork_at_any_position_verifies(tmp_path: Path, first: int) -> None:
    source, copy = tmp_path / "store.db", tmp_path / "copy.db"
    lab = Lab(source)
    fill(lab)
    assert lab.tx is not None
    head = lab.tx.state.position
    lab.close()
    checkpoint(source)
    before = rows(source, COLUMNS)
    for position in range(first, head, 5):
        shutil.copyfile(source, copy)
        fork.truncate_events(copy, position)
        adopt(copy, {"store": "fork", "incarnation": 77}, Control(0, {}, frozen=False))
        result = verify_file(copy, {"store": "fork", "incarnation": 77})
        assert not result.problems, position
        assert rows(copy, COLUMNS) == [row for row in before if row[0] <= position]
        owed = rows(copy, "SELECT max(position) FROM delivery")[0][0] or 0
        cursors = rows(copy, "SELECT max(cursor) FROM subscription")[0][0] or 0
        assert max(owed, cursors) <= position


def test_a_copy_has_a_chain_of_its_own(tmp_path: Path) -> None:
    """No state of it is that of a replica of its source."""
    source, copy = tmp_path / "store.db", tmp_path / "copy.db"
    lab = Lab(source)
    fill(lab)
    lab.close()
    checkpoint(source)
    shutil.copyfile(source, copy)
    adopt(copy, {"store": "copy", "incarnation": 77}, Control(0, {}, frozen=False))
    with (
        closing(FileSnapshot(source, read_only=False)) as old,
        closing(FileSnapshot(copy, read_only=False)) as new,
    ):
        before, behind = load_last_state(old.all), load_last_state(new.all)
    assert behind.seq == before.seq + 1
    assert behind.chain != before.chain
