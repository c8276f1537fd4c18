"""Gives a stand-in for `Peers`, which all nodes of a test share, the member list of one node."""

from collections.abc import Sequence
from typing import Any


class _NodePeers:
    def __init__(self, shared: object, others: Sequence[object]) -> None:
        self._shared = shared
        self.others = lambda: others

    def __getattr__(self, name: str) -> Any:
        return getattr(self._shared, name)


def with_others(shared: object, others: Sequence[object]) -> Any:
    """Return `shared` as the peers of a node whose other nodes are `others`."""
    return _NodePeers(shared, others)
