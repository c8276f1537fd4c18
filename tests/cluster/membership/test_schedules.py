"""Seeded schedules in which the members change under faults. `World` checks the invariants."""

from contextlib import closing
from pathlib import Path

import pytest

from tests.support.membership.schedules import Operator
from tests.support.membership.world import World
from tests.support.options import chosen

pytestmark = pytest.mark.slow

SEED = int(chosen.seed or 0)
CLUSTERS = [("abc", True), ("abcde", True), ("a", True), ("abc", False)]
"""The nodes, and whether the catalog has a list of members at the start."""


def run(folder: Path, patch: pytest.MonkeyPatch, seeds: range) -> None:
    for seed in seeds:
        names, has_list = CLUSTERS[seed % len(CLUSTERS)]
        (place := folder / str(seed)).mkdir()
        with closing(World(place, patch, names, seed=seed, has_list=has_list)) as world:
            operator = Operator(world)
            try:
                if world.members is None:
                    operator.change_before_first_list()
                operator.act(50)
                operator.finish()
            except BaseException as error:
                error.add_note("\n".join([f"schedule {seed}", *operator.history]))
                raise


def test_every_change_is_safe_and_finishes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run(tmp_path, monkeypatch, range(SEED, SEED + len(CLUSTERS)))


@pytest.mark.long
def test_every_change_is_safe_in_more_schedules(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run(tmp_path, monkeypatch, range(SEED + 5, SEED + 30))


@pytest.mark.long
@pytest.mark.timeout(600)
def test_every_change_is_safe_in_a_hundred_schedules(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run(tmp_path, monkeypatch, range(SEED + 100, SEED + 200))
