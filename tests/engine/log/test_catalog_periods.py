"""The periods of the catalog's log, under seeded schedules (`support.replicated.catalog`)."""

from pathlib import Path

import pytest

from pyesdb.engine.log.catalog_periods import to_period
from pyesdb.model.calls.outcomes import Appended
from tests.support.replicated.catalog import World

SLOW = [pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 20)]


@pytest.mark.parametrize("seed", [0, *SLOW])
def test_all_catalogs_keep_one_history_while_periods_end(tmp_path: Path, seed: int) -> None:
    world = World(tmp_path, seed)
    world.run(400)
    world.heal()
    for node in world.nodes:
        node.append()
    world.nodes[0].log.begin_next_period(world)
    world.heal()
    assert world.violations == []
    assert not any(node.is_stuck for node in world.nodes)
    assert all(call.answers for node in world.nodes for call in node.calls)

    log = world.nodes[0].log
    assert log.delete_old_streams(world, lambda at: world.is_synced(at, needs_all=True))
    assert log.end.entry
    candidates = f"c{log.end.entry}x"
    left = [name for name in world.streams if not name.startswith(candidates)]
    assert left == [to_period(log.end).stream]

    for node in world.nodes:
        node.stop()
    first, *others = [node.event_ids() for node in world.nodes]
    assert others == [first, first]
    assert len(set(first)) == len(first)
    stored = {call.command.id for call in world.answered if isinstance(call.answer, Appended)}
    assert stored <= set(first)
