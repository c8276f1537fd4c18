"""What `pyesdb cluster recover` prints about a plan. tests/cluster has the real recoveries."""

from pathlib import Path

import pytest

import pyesdb
from pyesdb.model.results import LogRecovery, NewLog
from tests.support.cli.fixtures import run_here


@pytest.mark.parametrize(("other", "is_explained"), [("default", True), ("shop", False)])
def test_the_plan_explains_a_repeated_id(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, other: str, is_explained: bool
) -> None:
    plan = LogRecovery((NewLog("default", 1, "a", 4), NewLog(other, 2, "a", 7)), (), all_anew=True)
    monkeypatch.setattr("pyesdb.operations.cluster.plan_recovery", lambda _: plan)
    pyesdb.open(tmp_path).close()
    answer = run_here("cluster", "recover", "--data", str(tmp_path))
    assert (answer.code, "2 stores without a log" in answer.out) == (1, True)
    assert ("stores in the trash" in answer.out) == is_explained
