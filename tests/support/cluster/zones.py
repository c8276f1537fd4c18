"""Placements with zones, and descriptions of logs."""

from typing import Any

from pyesdb.cluster.nats.replies import StreamInfo
from pyesdb.cluster.placement import Placement
from pyesdb.engine.node.catalog.nodes import PlacementRules
from tests.support.cluster.answers import to_info


def placed(zones: str, copies: int = 3, drained: str = "", own: int = 0) -> Placement:
    """Nodes a, b, ... with one letter each for their zones; a space for none.

    `own`: the setting `replicas` of store 3.
    """
    names = "abcdefghi"[: len(zones)]
    found = Placement(names, "a", copies)
    known = {name: zone for name, zone in zip(names, zones, strict=True) if zone != " "}
    found.follow(PlacementRules(frozenset(drained), known, {3: own} if own else {}))
    return found


def log(nodes: str, count: int = 3, without: str = "", **group: Any) -> StreamInfo:
    """A log on these nodes, whose tags exclude those in `without`."""
    leader, *others = [f"{name}-1" for name in nodes]
    replicas = [{"name": name, "active": 1} for name in others]
    config = {"name": "pyesdb-3", "num_replicas": count, "metadata": {"store": "shop"}}
    config |= excluding(without) if without else {}
    return to_info({"config": config, "cluster": {"leader": leader, "replicas": replicas, **group}})


def excluding(nodes: str) -> dict[str, Any]:
    return {"placement": {"tags": [f"!node:{node}" for node in nodes]}}
