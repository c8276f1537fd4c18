"""Reports the status of a cluster: its nodes, and the progress of their store replicas."""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager
from fnmatch import fnmatchcase
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from pyesdb.api.sync.database import backend_of
from pyesdb.cluster.admin.drain import drain, stores_left
from pyesdb.cluster.admin.sharing_warnings import differing_defaults, held_streams, stream_problems
from pyesdb.cluster.admin.upgrade import upgrade
from pyesdb.cluster.certificates import certificate_problem, certificate_warnings
from pyesdb.cluster.logs.comparison import compared
from pyesdb.cluster.logs.replication import LogSize
from pyesdb.cluster.members import in_url
from pyesdb.cluster.peers import SILENT, answers_of, ask_each
from pyesdb.cluster.remedies import Remedy
from pyesdb.cluster.upkeep.checks import CLOCK_S
from pyesdb.cluster.upkeep.duplicates import find_duplicates
from pyesdb.cluster.upkeep.trash import lacking
from pyesdb.embedded.database import node_of
from pyesdb.log.sharing import is_shared
from pyesdb.model.administration import (
    DescribeCluster,
    DescribeServer,
    DrainNode,
    ListCopies,
    ListFigures,
    UpgradeCluster,
    Verify,
    VerifyCatalog,
    VerifyCopy,
)
from pyesdb.model.durations import to_datetime
from pyesdb.model.errors import PyesdbError, RequestError, Unavailable
from pyesdb.model.monitoring import ListSamples, StoreSample
from pyesdb.model.names import SYSTEM
from pyesdb.model.results import (
    CertificateState,
    ClusterState,
    ClusterUpgrade,
    CopyState,
    NodeState,
    ReplicatedStore,
    StoreFigures,
    VerifyResult,
)
from pyesdb.node.lifecycle.handlers import Handler, RequestContext
from pyesdb.node.periods.census import take_census
from pyesdb.telemetry.clock import now_us

if TYPE_CHECKING:
    from pyesdb.api.backend import DatabaseBackend, OnProgress
    from pyesdb.api.sync.database import Database
    from pyesdb.cluster.logs.replication import Replication
    from pyesdb.cluster.members import Cluster, Member
    from pyesdb.cluster.peers import Peers
    from pyesdb.log.periods import Period

ASK_S = 3.0
"""Timeout for a request to another node."""
COPIES_S = 15.0
"""Timeout for a node to list its replicas. The node may have to open a thousand files."""
WATCH_S = 5.0
"""How often to poll the other nodes."""
AGAIN_S = 1.0
"""How long a lagging replica may take to catch up before it is reported as late."""
_WITH_MARKS = ListCopies(marks=True)


class _Seen(NamedTuple):
    """What another node has reported about itself."""

    version: str
    clock_offset: float
    answered: int
    """When the node answered (us)."""
    machine: int
    certificate: CertificateState | None
    raft_group: str


class Overview:
    """Answers requests about the cluster, and records when each node last answered."""

    def __init__(
        self, cluster: Cluster, replication: Replication, peers: Peers, database: Database
    ) -> None:
        self._cluster = cluster
        self._replication = replication
        self._peers = peers
        self._database = database
        self._began = now_us()
        self._seen: dict[str, _Seen] = {}
        self.own_certificate: Callable[[], CertificateState | None] = lambda: None
        """Returns the state of the certificate that this node's server uses."""

    @contextmanager
    def running(self) -> Generator[None]:
        """Poll the other nodes, for the duration of a block."""
        tasks, others = node_of(self._database).duties, self._cluster.others
        with tasks.running("overview", lambda: ask_each(others, self._see, ASK_S), WATCH_S):
            tasks.run_soon("overview")
            yield

    def handlers(self) -> tuple[Handler[Any], ...]:
        """The requests about the cluster."""
        return (
            Handler(DescribeCluster, lambda _, request: self.describe(request.stores)),
            Handler(DrainNode, lambda _, request: self.drain(request)),
            Handler(UpgradeCluster, lambda _, __: self.upgrade()),
            Handler(VerifyCopy, self._verify_copy),
        )

    def drain(self, request: DrainNode) -> None:
        """Move a node's stores to the other nodes, or take that back."""
        self._check_name(request.node)
        node, placement = node_of(self._database), self._replication.placement
        drain(node, self._cluster, placement, request.node, drained=request.drained)

    def upgrade(self) -> ClusterUpgrade:
        """Move the cluster to the newest machine version that all nodes know."""
        return upgrade(self._cluster, self._peers, self._database)

    def _verify_copy(self, context: RequestContext, request: VerifyCopy) -> VerifyResult:
        return self.verify(request.node, request.store_id, context.on_progress)

    def figures(
        self, own: list[StoreFigures], visible: Callable[[str], bool]
    ) -> list[StoreFigures]:
        """Merge the statistics of visible stores from this node (`own`) and the other nodes."""
        found = {each.store_id: each for each in own}
        if min(self._replication.placement.counts()) < len(self._cluster.members):
            answers = answers_of(self._peers, self._cluster.others, ListFigures(), ASK_S)
            for answer in answers.values():
                for each in answer:
                    if visible(each.store_id):
                        found.setdefault(each.store_id, each)
        return [found[store_id] for store_id in sorted(found)]

    def samples(self, first_reads_s: float) -> list[StoreSample]:
        """Return the samples that the reachable other nodes take of their copies."""
        wanted = ListSamples(first_reads_s)
        answers = answers_of(self._peers, self._cluster.others, wanted, COPIES_S)
        return [sample for answer in answers.values() for sample in answer]

    def verify(self, node: str, store_id: str, on_progress: OnProgress | None) -> VerifyResult:
        """Verify the file of a store on a node."""
        backend = self._backend(node)
        if store_id == SYSTEM:
            return backend.administer(VerifyCatalog(), on_progress)
        return backend.find(store_id, None, None).run(Verify(), on_progress)

    def _backend(self, node: str) -> DatabaseBackend:
        for member in self._cluster.others:
            if member.name == node:
                return self._peers.database(member)
        self._check_name(node)
        return backend_of(self._database)

    def _check_name(self, node: str) -> None:
        names = [member.name for member in self._cluster.members]
        if node not in names:
            known = ", ".join(names)
            raise RequestError(f"{node!r:.80} is not one of the nodes of this cluster: {known}")

    def describe(self, pattern: str) -> ClusterState:
        """Return the state of the nodes, and of the stores whose ids match a pattern."""
        seen = ask_each(self._cluster.others, self._see, ASK_S)
        running = [one for one in self._cluster.others if isinstance(seen[one.name], _Seen)]
        logs: dict[int, LogSize] = {}
        remedy = Remedy.RECOVER if len(running) == len(seen) else Remedy.START_ALL
        problem, missing = "", f"it has no log. If that lasts, {remedy}"
        before = self._ready()
        periods = {one: self._replication.record_of(one).current for one in before}
        try:  # query the logs first, so that each replica should contain at least these entries
            logs = {log.incarnation: log for log in self._replication.sizes()}
        except Unavailable:
            missing = ""
            problem = (
                f"the logs do not answer, so nothing can be stored: {Remedy.START_MAJORITY}. If "
                f"they do, and this lasts for a minute, the logs are lost: {remedy}"
            )
        copies = self._copies(running)
        logs |= self._sleeping(periods, logs)
        stores = self._stores(pattern, copies, logs, missing)
        trash = self._lacking_in_trash(running)
        if any(trash.values()) or any(copy.problem for store in stores for copy in store.copies):
            time.sleep(AGAIN_S)  # give lagging replicas time to catch up
            copies = self._copies(running)
            logs |= self._sleeping(periods, logs)
            stores = self._stores(pattern, copies, logs, missing)
            trash = self._lacking_in_trash(running)
        if not problem:  # the list of logs may lack stores that were created or removed meanwhile
            changed = (before ^ self._ready()) - logs.keys()
            stores = tuple([store for store in stores if store.incarnation not in changed])
        stores = tuple([_with_stream(store, periods.get(store.incarnation)) for store in stores])
        nodes = [self._node(member, seen.get(member.name)) for member in self._cluster.members]
        placement = self._replication.placement
        left = stores_left(node_of(self._database), self._replication, copies, logs)
        left = {
            name: count + len(set[int]().union(*trash.values())) for name, count in left.items()
        }
        certificates = self._certificates(seen)
        duplicates = find_duplicates(self._cluster, running, self._peers)
        for place, node in enumerate(nodes):
            if found := duplicates.get(node.name) or certificate_problem(
                certificates.get(node.name)
            ):
                node = msgspec.structs.replace(node, problem=node.problem or found)
            zone = placement.rules.zones.get(node.name, "")
            nodes[place] = node = msgspec.structs.replace(node, left=left.get(node.name), zone=zone)
            if isinstance(error := copies.get(node.name), PyesdbError):
                what = f"its copies are not known: {error}"
                nodes[place] = msgspec.structs.replace(node, problem=node.problem or what)
            elif count := len(trash.get(node.name, ())):
                lack = f"it has not copied {count:,} of the stores in the trash yet"
                nodes[place] = msgspec.structs.replace(node, problem=node.problem or lack)
        warnings = (
            *stream_problems(stores),
            *self._sharing_warnings(seen, copies),
            *placement.warnings(),
            *self._short_of_nodes(),
            *certificate_warnings(certificates),
        )
        own = node_of(self._database)
        census = take_census(own.periods, own.catalog)
        assert census is not None
        machine, awake, sharing = own.machine(), len(census.kinds), census.sharing
        return ClusterState(
            self._cluster.name, tuple(nodes), stores, problem, warnings, machine, awake, sharing
        )

    def _sharing_warnings(
        self,
        seen: Mapping[str, _Seen | PyesdbError],
        copies: Mapping[str, list[CopyState] | PyesdbError],
    ) -> list[str]:
        periods = node_of(self._database).periods
        assert periods is not None
        defaults = {name: node.raft_group for name, node in seen.items() if isinstance(node, _Seen)}
        answers = [answer for answer in copies.values() if isinstance(answer, list)]
        return [
            *held_streams(periods.records, chain.from_iterable(answers)),
            *differing_defaults(defaults | {self._cluster.node: periods.raft_group}),
        ]

    def _sleeping(
        self, periods: Mapping[int, Period | None], logs: Mapping[int, LogSize]
    ) -> dict[int, LogSize]:
        """Describe the logs that had no open period, or whose period has ended since."""
        found: dict[int, LogSize] = {}
        for incarnation, period in periods.items():
            record, known = self._replication.record_of(incarnation), logs.get(incarnation)
            if (period is None or period != record.current) and not (known and known.is_asleep):
                last = record.closed
                found[incarnation] = LogSize(
                    "", incarnation, last + 1, last, 0, 0, "", is_asleep=True
                )
        return found

    def _certificates(self, seen: Mapping[str, _Seen | PyesdbError]) -> dict[str, CertificateState]:
        """Return the certificate of each node that has reported a certificate, by node name."""
        found = {name: one.certificate for name, one in seen.items() if isinstance(one, _Seen)}
        found[self._cluster.node] = self.own_certificate()
        return {name: one for name, one in sorted(found.items()) if one is not None}

    def _ready(self) -> set[int]:
        """The incarnations of the stores that exist."""
        records = node_of(self._database).catalog.records().values()
        return {record.incarnation for record in records if record.ready}

    def _short_of_nodes(self) -> list[str]:
        """Return a warning for each store that has fewer replicas than its setting requests."""
        placement = self._replication.placement
        return [
            f"store {record.store_id} has {found} of its {wanted} copies, because there are too "
            f"few nodes: {Remedy.ADD_NODES}, or {Remedy.LOWER_REPLICAS}"
            for record in node_of(self._database).catalog.records().values()
            if record.exists
            and (wanted := placement.rules.replicas.get(record.incarnation, 0))
            > (found := placement.replicas_of(record.incarnation))
        ]

    def _lacking_in_trash(self, others: Sequence[Member]) -> dict[str, set[int]]:
        """Return the removed stores that each node has yet to copy from another node."""
        own = node_of(self._database)
        removed = {one.incarnation: one.store_id for one in own.catalog.trash()}
        if not removed or not (own.periods and own.periods.is_on):
            return {}
        asked = ListCopies(removed=True, store_ids=tuple(set(removed.values())))
        copies = {
            name: [copy for copy in answer if copy.incarnation in removed]
            for name, answer in self._copies(others, asked).items()
            if isinstance(answer, list)
        }
        ends = {one: self._replication.record_of(one).closed for one in removed}
        return lacking(self._replication.placement, copies, ends)

    def _copies(
        self, others: Sequence[Member], asked: ListCopies = _WITH_MARKS
    ) -> dict[str, list[CopyState] | PyesdbError]:
        """List the replicas of this node and of the nodes in `others`, by node."""
        found = ask_each(others, lambda one: self._peers.ask(one, asked, COPIES_S), COPIES_S)
        return {**found, self._cluster.node: self._backend(self._cluster.node).administer(asked)}

    def _stores(
        self,
        pattern: str,
        answers: Mapping[str, list[CopyState] | PyesdbError],
        logs: Mapping[int, LogSize],
        missing: str,
    ) -> tuple[ReplicatedStore, ...]:
        """Compare the replicas of each store.

        The comparison covers the nodes that answer and that hold, or should hold, the store.

        `missing` is the problem to report for a store without a log.
        """
        records = node_of(self._database).catalog.records().values()
        copies: dict[tuple[str, int], dict[str, CopyState]] = {
            (record.store_id, record.incarnation): {} for record in records if record.ready
        }
        found = {node: answer for node, answer in answers.items() if isinstance(answer, list)}
        for node, all_ in found.items():
            for copy in all_:
                copies.setdefault((copy.store_id, copy.incarnation), {})[node] = copy
        stores: list[ReplicatedStore] = []
        silent = {member.name for member in self._cluster.members} - found.keys()
        for key in sorted(copies):
            if fnmatchcase(key[0], pattern):
                hosts, having = self._replication.placement.hosts(key[1]), copies[key]
                nodes = [node for node in sorted(found) if node in hosts or node in having]
                if log := logs.get(key[1]):  # a silent node is reported once, not for each store
                    log = log._replace(late=log.late.difference(silent))
                stores.append(compared(key, having, nodes, log, missing, tuple(sorted(hosts))))
        return tuple(stores)

    def _see(self, member: Member) -> _Seen:
        """Ask a node for its version and its clock."""
        began = now_us()
        found = self._peers.ask(member, DescribeServer(), ASK_S)
        ended = now_us()
        middle, doubt = (began + ended) / 2, (ended - began) / 2
        offset = (found.time - to_datetime(0)).total_seconds() * 1e6 - middle
        certain = max(0.0, abs(offset) - doubt) / 1e6
        ahead = certain if offset > 0 else -certain
        seen = _Seen(
            found.version, ahead, ended, found.machine, found.certificate, found.raft_group
        )
        self._seen[member.name] = seen
        return seen

    def _node(self, member: Member, answer: _Seen | PyesdbError | None) -> NodeState:
        address = f"{in_url(member.host)}:{member.port}"
        if answer is None:  # the member is this node
            own = self._backend(member.name).administer(DescribeServer())
            return NodeState(member.name, address, None, own.version, 0.0, "", machine=own.machine)
        if isinstance(answer, PyesdbError):
            seen = self._seen.get(member.name)
            since = to_datetime(seen.answered if seen else self._began)
            version, machine = (seen.version, seen.machine) if seen else ("", None)
            why = SILENT if isinstance(answer, Unavailable) else str(answer)
            return NodeState(member.name, address, since, version, 0.0, why, machine=machine)
        off = answer.clock_offset
        problem = ""
        if abs(off) > CLOCK_S:
            way = "ahead" if off > 0 else "behind"
            problem = (
                f"its clock is {abs(off):.0f} s {way} that of node {self._cluster.node}: "
                f"{Remedy.SYNCHRONIZE_CLOCKS}"
            )
        return NodeState(
            member.name, address, None, answer.version, off, problem, machine=answer.machine
        )


def _with_stream(store: ReplicatedStore, period: Period | None) -> ReplicatedStore:
    """Name the stream of a store's open period, if that stream is shared."""
    if store.asleep or period is None or not is_shared(period.stream):
        return store
    return msgspec.structs.replace(store, shared_stream=period.stream)
