"""From version 8 on, the machine deletes the snapshots that a decider no longer needs."""

from pathlib import Path

import pytest

from pyesdb.model import commands as c
from tests.support.machine.lab import SECOND, Lab


@pytest.mark.parametrize(("machine", "kept"), [(7, 4), (8, 2)])
@pytest.mark.parametrize("has_max_age", [False, True])
def test_version_7_keeps_all_snapshots(
    tmp_path: Path, machine: int, kept: int, has_max_age: bool
) -> None:
    lab = Lab(tmp_path / "store.db")
    lab.do(c.RaiseMachine, machine)
    if has_max_age:
        lab.configure(max_age=3600 * SECOND)
    lab.append("s", 4)
    for version in range(4):
        source = "evolve@1/0" if has_max_age else f"evolve/{version}"
        content = b"{}", "application/json", b'{"own_name":true}'
        lab.send(lab.make(c.RecordSnapshot, source, "s", version, *content, loaded_at=4))
    assert lab.rows("SELECT count(*) FROM snapshot") == [(kept,)]
    lab.close()
