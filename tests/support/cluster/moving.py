"""Moves logs between nodes without a nats-server."""

from typing import Any
from unittest.mock import Mock

from pyesdb.cluster.placement import Placement
from pyesdb.cluster.upkeep.moving_logs import LogMover


def moving(placement: Placement, streams: Any) -> tuple[LogMover, Mock, Mock]:
    """The duty of node a, its node, and what it asks JetStream."""
    others = {f"{name}-1" for name in placement.nodes[1:]}
    server = Mock(server_name="a-1", group=Mock(list_connected=lambda: others, emptied=frozenset()))
    server.cluster.node = "a"
    node, manager = Mock(), Mock(fetch_infos=streams)
    node.catalog.placement = lambda: placement.rules
    mover = LogMover(server, Mock(placement=placement, streams=manager), node)
    return mover, node, manager.call_api
