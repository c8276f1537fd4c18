"""Tracks the replicas that a node lacks at its start, until the reconciler has created them."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from pyesdb.cluster.members import Others
from pyesdb.cluster.peers import Peers, gather_answers
from pyesdb.engine.node.node import Node
from pyesdb.model.calls.administration import ListCopies
from pyesdb.model.errors import PyesdbError

_ASK_S = 2.0


class MissingReplicas:
    """Scans for missing replicas twice: at startup, and once the catalog has caught up.

    Stores that are created or moved later do not count, because they concern all nodes at once.
    `is_new` means that the node has started with an empty directory.
    """

    def __init__(self, node: Node, others: Others, peers: Peers, *, is_new: bool) -> None:
        self._node, self._others, self._peers = node, others, peers
        self._is_new = is_new
        self._has_caught_up = False
        self._store_ids = self._list_missing()

    @property
    def has_any(self) -> bool:
        """True if the node lacks a replica, or is new and does not know all stores yet."""
        # The flag is read first, because `check` sets the flag after the list, on another thread.
        return (self._is_new and not self._has_caught_up) or bool(self._store_ids)

    def check(self, is_reachable: Callable[[str], bool]) -> None:
        """Forget the replicas that have arrived, or that no other node can provide."""
        assert self._node.periods is not None
        if not self._has_caught_up:
            with suppress(PyesdbError):
                self._node.periods.catch_up_once(_ASK_S)
                self._store_ids = self._list_missing()
                self._has_caught_up = True
        while self._store_ids:
            store_id = self._store_ids[-1]
            if self._is_missing(store_id) and self._may_arrive(store_id, is_reachable):
                return
            self._store_ids.pop()

    def _list_missing(self) -> list[str]:
        return list(filter(self._is_missing, self._node.catalog.records()))

    def _is_missing(self, store_id: str) -> bool:
        node, record = self._node, self._node.catalog.get(store_id)
        assert node.replication is not None
        if record is None or not record.ready or not node.replication.keeps(record.incarnation):
            return False
        if node.replica_keys.error_for(record):  # the node forwards the calls of that store
            return False
        try:
            return not node.layout.file(store_id).exists()
        except OSError:  # the store has failed, which does not concern the other stores
            return False

    def _may_arrive(self, store_id: str, is_reachable: Callable[[str], bool]) -> bool:
        """Whether a peer may supply the store. False if a majority is up and none has a replica."""
        answers = gather_answers(self._peers, self._others(), ListCopies(store_id), _ASK_S)
        silent = [member.name for member in self._others() if member.name not in answers]
        if len(silent) > len(answers) or any(map(is_reachable, silent)):
            return True
        return any(not replica.problem for replicas in answers.values() for replica in replicas)
