"""Which entries a log keeps for nodes that are late, down or stuck."""

import pytest

from pyesdb.cluster.logs.streams import LogSize
from pyesdb.cluster.upkeep.truncation import FULL_BYTES, STUCK_BYTES, find_first_needed


@pytest.mark.parametrize(
    ("size", "entries", "first"),
    [
        (1, {"a": 100, "b": 90, "c": 5}, 5),
        (1, {"a": 100, "b": 90}, 0),
        (1, {"a": 100, "b": 90, "c": 80, "former": 7, "other": None}, 7),
        (FULL_BYTES, {"a": 100, "b": 90}, 90),
        (FULL_BYTES, {"a": 100}, 0),
        (FULL_BYTES, {"a": 100, "b": 90, "c": 5}, 5),
        (FULL_BYTES, {"a": 100, "b": 90, "c": None}, 0),
        (STUCK_BYTES, {"a": 100, "b": 90, "c": None}, 90),
        (STUCK_BYTES, {"a": 100, "b": 90, "c": 5}, 90),
        (STUCK_BYTES, {"a": 100, "b": 90, "c": 60}, 60),
        (STUCK_BYTES, {"a": 100, "b": 6, "c": 5, "former": 100}, 0),
    ],
)
def test_truncation_removes_only_entries_that_a_majority_has(
    size: int, entries: dict[str, int | None], first: int
) -> None:
    """`entries`: of the nodes that run; None: it has no copy that can be used."""
    log = LogSize("shop", 7, first=1, last=100, bytes=size, began=0, leader="a")
    applied = {node: {} if entry is None else {7: entry} for node, entry in entries.items()}
    assert find_first_needed(log, ("a", "b", "c"), applied) == first
