"""Collects the statistics of all stores for a node whose replicas are missing or late."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import chain

from pyesdb.cluster.members import Cluster
from pyesdb.cluster.peers import Peers, gather_answers
from pyesdb.cluster.placement import Placement
from pyesdb.engine.node import statistics
from pyesdb.engine.node.node import Node
from pyesdb.engine.node.replicas import waiting_policy
from pyesdb.model.calls.administration import ListFigures
from pyesdb.model.results import StoreFigures

_ANSWER_S = statistics.BUDGET_S + 3.0
"""How long to wait for another node. Prometheus waits 10 s for a scrape."""


class FigureCollector:
    """Merges this node's figures with the figures of the other nodes."""

    def __init__(self, cluster: Cluster, placement: Placement, peers: Peers) -> None:
        self._cluster = cluster
        self._placement = placement
        self._peers = peers
        self._late: dict[int, StoreFigures] = {}
        """The last reported figures of the stores whose replica is late here, by incarnation."""

    def collect(
        self, node: Node, sampler: statistics.StoreSampler, visible: Callable[[str], bool]
    ) -> list[StoreFigures]:
        """Return the figures of the visible stores. The nodes read at the same time.

        If a replica is late here, and its home does not answer, its last figures are repeated.
        """
        with ThreadPoolExecutor(1, "pyesdb-figures") as pool:
            asking = pool.submit(self._ask_others, node)
            own = sampler.all(node, visible)
        others = [figures for figures in asking.result() if visible(figures.store_id)]
        by_id = {figures.store_id: figures for figures in others}
        for sample in own:
            store_id = sample.figures.store_id
            if sample.is_late:
                previous = self._late.get(sample.incarnation, sample.figures)
                self._late[sample.incarnation] = by_id.setdefault(store_id, previous)
            else:
                by_id[store_id] = sample.figures
                self._late.pop(sample.incarnation, None)
        for incarnation in node.catalog.erased_among(list(self._late)):
            self._late.pop(incarnation, None)
        return [by_id[store_id] for store_id in sorted(by_id)]

    def _ask_others(self, node: Node) -> list[StoreFigures]:
        """Return the figures of the other nodes, unless this node surely has all of them."""
        placement = self._placement
        has_all = min(placement.counts()) >= len(self._cluster.members)
        if has_all and not waiting_policy.is_in_force(node):
            return []
        peers = [peer for peer in self._cluster.others if placement.is_reachable(peer.name)]
        answers = gather_answers(self._peers, peers, ListFigures(), _ANSWER_S)
        return list(chain.from_iterable(answers.values()))
