"""One fault of each kind that needs no long wait. `make chaos` has the others, and takes longer."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.chaos.machines import Machines, missing
from tests.chaos.run import run


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_no_event_is_lost_or_doubled_when_nodes_are_killed(program: Path, tmp_path: Path) -> None:
    """`program`: skipped without nats-server, unless TESTS_NATS says that it must be there.

    How long nobody could write is measured by `make chaos` only: a busy machine may pause.
    """
    assert program.exists()
    faults = ["kill_log", "kill_node", "kill_leader", "damage_store"]
    if missing():
        run(tmp_path, 1, 1, print, faults, pause_max_s=600, tenants=3)
    else:
        with Machines("abc") as machines:
            faults += ["cut_off", "fill_disk"]
            run(tmp_path, 1, 1, print, faults, pause_max_s=600, tenants=3, machines=machines)
