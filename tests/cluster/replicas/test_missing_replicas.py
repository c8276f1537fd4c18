"""For which replicas a starting node waits before it is ready."""

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from pyesdb import Unavailable
from pyesdb.cluster.members import Member
from pyesdb.cluster.upkeep import health_watch
from pyesdb.cluster.upkeep.health_watch import MissingReplicas
from pyesdb.model.errors import AccessDenied

OTHERS = [Member(name, "127.0.0.1", 1, 2) for name in "bc"]
PEERS = Mock(others=lambda: OTHERS)
GOOD, DAMAGED = Mock(problem=""), Mock(problem="damaged")


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Mock:
    """It keeps the stores whose incarnation is 1. `answers` are the replicas of other nodes."""
    records = {
        "shop": Mock(incarnation=1),
        "elsewhere": Mock(incarnation=2),
        "removed": Mock(incarnation=1, ready=False),
    }
    node = Mock(catalog=Mock(get=records.get), answers={"b": [GOOD], "c": [GOOD]})
    node.catalog.records.return_value = records
    node.replica_keys.error_for.return_value = None
    node.layout.file = tmp_path.joinpath
    node.replication.keeps = lambda incarnation: incarnation == 1
    monkeypatch.setattr(health_watch, "gather_answers", lambda *_: node.answers)
    return node


def remain(missing: MissingReplicas, reachable: str = "bc") -> bool:
    missing.check(reachable.__contains__)
    return missing.has_any


def test_a_node_waits_for_its_missing_replicas_only_once(node: Mock) -> None:
    missing = MissingReplicas(node, PEERS, is_new=False)
    assert missing.has_any
    assert remain(missing)
    node.layout.file("shop").touch()
    assert not remain(missing)
    node.layout.file("shop").unlink()
    assert not remain(missing)
    assert node.catalog.records.call_count == 2


@pytest.mark.parametrize("is_new", [False, True])
def test_only_a_new_node_waits_for_the_catalog(node: Mock, is_new: bool) -> None:
    node.catalog.records.side_effect = [[], ["shop"]]
    node.periods.catch_up_once.side_effect = [Unavailable, None]
    missing = MissingReplicas(node, PEERS, is_new=is_new)
    assert remain(missing) == is_new
    assert remain(missing)


@pytest.mark.parametrize(
    ("answers", "reachable", "waits"),
    [
        ({"b": [], "c": [GOOD]}, "bc", True),
        ({"b": [], "c": [DAMAGED]}, "bc", False),
        ({"b": []}, "bc", True),
        ({"b": []}, "b", False),
        ({}, "", True),
    ],
)
def test_a_node_does_not_wait_for_a_failed_store(
    node: Mock, answers: dict[str, Any], reachable: str, waits: bool
) -> None:
    node.answers = answers
    assert remain(MissingReplicas(node, PEERS, is_new=True), reachable) == waits


def test_a_node_does_not_wait_for_a_store_whose_key_it_lacks(node: Mock) -> None:
    node.replica_keys.error_for.return_value = AccessDenied()
    assert not MissingReplicas(node, PEERS, is_new=False).has_any
