"""Which nodes keep a replica of each store.

Every node computes the same result from the names of the nodes (rendezvous hashing) and the rules
in the catalog. A node that is added or removed moves only the replicas that it gets or had. The
catalog is on all nodes.

Invariant: no zone gets another replica of a store while a zone that has a free node has fewer. A
node without a zone counts as a zone of its own, so without zones only the hash decides.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from hashlib import blake2b

from pyesdb.cluster.remedies import Remedy
from pyesdb.node.replication import PlacementRules

_KNOWN_MAX = 100_000


class Placement:
    """The nodes of a cluster, as one of them sees it: `own`."""

    def __init__(self, nodes: Iterable[str], own: str, replicas: int) -> None:
        self.nodes = tuple(sorted(nodes))
        self.own = own
        self.replicas = replicas
        """How many replicas a store has without the setting `replicas`."""
        self.rules = PlacementRules()
        self._known: dict[int, tuple[str, ...]] = {}

    def follow(self, rules: PlacementRules) -> None:
        """Place the stores by these rules from now on."""
        if rules != self.rules:
            self.rules = rules
            self._known = {}  # last: see `_ranked`

    def hosts(self, incarnation: int) -> tuple[str, ...]:
        """The nodes that keep a store, in the order in which its calls try them.

        The incarnation decides, so a store that is recovered under another id stays.
        """
        if incarnation == 0:
            return self.nodes
        return self._ranked(incarnation)[: self.replicas_of(incarnation)]

    def replicas_of(self, incarnation: int) -> int:
        """How many nodes have a replica of a store other than the catalog."""
        wanted = self.rules.replicas.get(incarnation)
        return self.replicas if wanted is None else self._possible(wanted)

    def counts(self) -> set[int]:
        """The numbers of replicas that stores have, and the default."""
        return {self.replicas, *map(self._possible, set(self.rules.replicas.values()))}

    def _possible(self, wanted: int) -> int:
        """No more replicas than there are nodes for: a backup or the trash may ask for more."""
        most = len(self.taking)
        return min(wanted, most - 1 + most % 2)

    @property
    def taking(self) -> Sequence[str]:
        """The nodes that take stores."""
        drained = self.rules.drained
        return [node for node in self.nodes if node not in drained] or self.nodes

    def keeps(self, incarnation: int) -> bool:
        """Whether this node keeps a store."""
        return self.own in self.hosts(incarnation)

    def _ranked(self, incarnation: int) -> tuple[str, ...]:
        """All nodes that take stores. A store with n replicas is on the first n."""
        known = self._known  # first, so that a result of old rules never enters the new cache
        found = known.get(incarnation)
        if found is None:
            ranked = sorted(self.taking, key=lambda node: _weight(node, incarnation), reverse=True)
            found = self._spread(ranked)
            if len(known) >= _KNOWN_MAX:
                known.clear()
            known[incarnation] = found
        return found

    def _spread(self, nodes: Sequence[str]) -> tuple[str, ...]:
        """The first node of each zone, then the second of each, and so on."""
        seen: Counter[str] = Counter()
        turns: dict[str, int] = {}
        for node in nodes:
            zone = self._zone_of(node)
            turns[node] = seen[zone]
            seen[zone] += 1
        return tuple(sorted(nodes, key=turns.__getitem__))

    def _zone_of(self, node: str) -> str:
        """Where a node is, in the words of a message."""
        zone = self.rules.zones.get(node)
        return f"zone {zone}" if zone else f"node {node}"

    # -- logs

    @property
    def log_replicas_min(self) -> int:
        """How many servers have the log of a store with one replica.

        JetStream replaces a lost only replica by an empty one, from which a node would make an
        empty store.
        """
        return min(3, len(self.nodes))

    def log_replicas(self, incarnation: int) -> int:
        """How many servers have a log. The catalog's log has as many as any store."""
        copies = self.counts() if incarnation == 0 else [self.replicas_of(incarnation)]
        return max(*copies, self.log_replicas_min)

    @property
    def has_zones(self) -> bool:
        """Whether any node has a zone."""
        return not self.rules.zones.keys().isdisjoint(self.nodes)

    def log_hosts(
        self, incarnation: int, count: int, order: Callable[[str], tuple[bool, ...]] | None = None
    ) -> tuple[str, ...]:
        """The nodes for a log with this many replicas: the nodes of its store.

        `order`: which nodes of a zone to take first instead, as a key for sorting.
        """
        ranked = self._ranked(incarnation)
        return (ranked if order is None else self._spread(sorted(ranked, key=order)))[:count]

    def is_crowded(self, nodes: Collection[str], count: int) -> bool:
        """Whether a zone has more of these nodes than a log with `count` replicas needs there."""
        return self._fullest(nodes)[1] > self._fullest(self.log_hosts(0, count))[1]

    def _fullest(self, nodes: Iterable[str]) -> tuple[str, int]:
        """The zone that has most of these nodes, and how many."""
        counts = Counter(sorted(map(self._zone_of, nodes)))
        return counts.most_common(1)[0] if counts else ("", 0)

    # -- for the operator

    def warnings(self) -> tuple[str, ...]:
        """Why the cluster may not survive the loss of a zone. Without zones: nothing."""
        if not self.has_zones:
            return ()
        found: list[str] = []
        if without := [node for node in self.nodes if node not in self.rules.zones]:
            found.append(
                f"no zone is known for {', '.join(without)}, so each counts as a zone of its own: "
                f"{Remedy.GIVE_ZONES}"
            )
        zone, most = self._fullest(self.nodes)
        if 2 * most > len(self.nodes):
            found.append(
                f"the cluster does not survive the loss of {zone}, which has {most} of its "
                f"{len(self.nodes)} nodes: {Remedy.USE_THREE_ZONES}"
            )
        else:
            found += filter(None, map(self._weakness, sorted(self.counts())))
        return tuple(found)

    def _weakness(self, count: int) -> str:
        """Why stores with this many replicas do not survive the loss of a zone; "" if they do."""
        if count == 1:
            return "stores with one copy do not survive the loss of its zone"
        hosts = self.log_hosts(0, count)
        most = self._fullest(hosts)[1]
        if 2 * most < len(hosts):
            return ""
        return (
            f"stores with {count} copies do not survive the loss of a zone, because {most} of them "
            f"are in the same one: {Remedy.FILL_ZONES}"
        )


def _weight(node: str, incarnation: int) -> bytes:
    return blake2b(f"{node} {incarnation}".encode(), digest_size=8, person=b"pyesdb").digest()
