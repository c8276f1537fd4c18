"""Three faults, with all checks. `make chaos` has the others: each takes 10 s or more."""

import re
from pathlib import Path

import pytest

from tests.support.chaos.run import run
from tests.support.cluster.fixtures import program

__all__ = ["program"]

pytestmark = pytest.mark.smoke


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_no_event_is_lost_or_doubled_when_nodes_are_killed(program: Path, tmp_path: Path) -> None:
    """How long nobody could write is measured by `make chaos` only: a busy machine may pause."""
    assert program.exists()
    said: list[str] = []
    faults = ["kill_node", "kill_leader", "damage_store"]
    run(tmp_path, 1, 0, said.append, faults, tenants=3, checks_pauses=False)
    assert sum("; all nodes run after" in line for line in said) == len(faults), said
    assert "shared streams seen between faults: 0" not in said
    assert any(re.search("rounds of elections: [1-9]", line) for line in said), said
