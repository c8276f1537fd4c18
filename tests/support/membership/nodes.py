"""A node's directory and its process.

The process has the real `Membership`, `MemberAdmin`, `Growth`, `ServerGroup`, `LogMover` and
`Placement`, connected as `join` connects them. It is their `Node`, `Peers` and `ClusterAdmin`.
"""

import types
from collections.abc import Callable, Coroutine, Generator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import msgspec

from pyesdb.cluster.admin.drain import count_stores_left, drain
from pyesdb.cluster.admin.growth import Growth
from pyesdb.cluster.admin.member_changes import MemberAdmin
from pyesdb.cluster.logs.comparison import compare_replicas
from pyesdb.cluster.logs.streams import LogSize
from pyesdb.cluster.members import Member, cluster_of
from pyesdb.cluster.membership.watch import Membership
from pyesdb.cluster.nats.group import NodeKnowledge, ServerGroup
from pyesdb.cluster.nats.replies import StreamInfo, to_reply
from pyesdb.cluster.placement import Placement
from pyesdb.cluster.upkeep.moving_logs import LogMover
from pyesdb.engine.node import directory
from pyesdb.model.durations import to_datetime
from pyesdb.model.errors import InvalidConfig, PyesdbError, Unavailable
from pyesdb.model.results import ClusterState, CopyState, NodeState
from tests.support.membership.catalog import RECORDS, STORES, CatalogReplica
from tests.support.membership.servers import Server

if TYPE_CHECKING:
    from tests.support.membership.world import World

DATABASE = "the-database"
SECRET = "the secret of these tests"


def address_of(name: str) -> Member:
    return Member(name, f"host-{name}")


@dataclass(eq=False)
class Directory:
    """What a node keeps across restarts. Its settings files are real files in `path`."""

    node: str
    path: Path
    server: Server
    catalog: int | None = None
    """The position of its catalog replica; None while it has no database."""
    replicas: dict[int, int] = field(default_factory=dict)
    """The last entry of each store replica, by incarnation."""
    was_member: bool = False
    removed_at: int = 0
    """The number of the list that removed it."""


@types.coroutine
def next_tick(_seconds: float) -> Generator[None]:
    yield


def finish(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine that never waits."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("the coroutine waits")


class Connection:
    """Stands for a node's `NatsConnection`."""

    def __init__(self, process: Process) -> None:
        self.process = process
        self.receive: Callable[[Any], Coroutine[Any, Any, None]] | None = None
        self.beat: Coroutine[Any, Any, None] | None = None

    def call(self, coroutine: Coroutine[Any, Any, Any], _timeout_s: float) -> Any:
        return finish(coroutine)

    def start(self, coroutine: Coroutine[Any, Any, None]) -> None:
        self.beat = coroutine

    async def subscribe(self, _subject: str, receive: Any) -> None:
        self.receive = receive

    async def publish(self, _subject: str, body: bytes, _timeout_s: float) -> None:
        self.process.world.broadcast(self.process, body)


class LogServer:
    """Stands for a node's `LogServer`."""

    def __init__(self, process: Process) -> None:
        self._directory, self._servers = process.directory, process.world.servers
        self.cluster, self.folder = process.cluster, process.directory.path
        self.data: Any = SimpleNamespace(is_guest=False, generation=self.own.generation)
        monitor = SimpleNamespace(
            read=lambda path, kind: to_reply(self._servers.monitor(self.own, path), kind)
        )
        settings: Any = SimpleNamespace(monitor=monitor, servers=self._servers)
        self.group = ServerGroup(self.cluster, settings, self.data)
        self.knowledge = NodeKnowledge()

    @property
    def own(self) -> Server:
        return self._directory.server

    @property
    def server_name(self) -> str:
        return self.own.name

    def start(self) -> None:
        self.reconfigure(is_guest=self.data.is_guest)
        self._servers.start(self.own)

    def reconfigure(self, *, is_guest: bool) -> None:
        self.own.is_guest = self.data.is_guest = is_guest
        self.own.routes = frozenset([member.name for member in self.cluster.members])

    def set_draining(self, *, yes: bool) -> None:
        self.own.is_draining = yes

    def begin_generation(self, generation: int, prepare: Callable[[], None] = lambda: None) -> bool:
        if generation <= self.data.generation:
            return False
        if was_running := self.own.is_running:
            prepare()
            self._servers.stop(self.own)
        self.data.generation = generation
        self._directory.server = self._servers.make(self.cluster.node, generation)
        if was_running:
            self.start()
        return True

    def wait_until_formed(self, _timeout_s: float) -> None:
        if not self._servers.has_leader(self.own):
            raise Unavailable("The log servers have not formed a group.")


class Process:
    """A running node."""

    def __init__(self, world: World, home: Directory, option: str) -> None:
        """Raises InvalidConfig if the node refuses to start."""
        self.world, self.directory, self.name = world, home, home.node
        self.cluster = cluster_of("shop", self.name, map(address_of, option), SECRET)
        self.placement = Placement(option, self.name, self.cluster.replicas)
        self.server, self.connection = LogServer(self), Connection(self)
        self.is_open = self.is_busy = self.is_terminated = False
        self.database, self.periods = DATABASE, None
        self.reconciler = SimpleNamespace(recheck_all=lambda: None)
        self.add_members: Callable[[ClusterState], ClusterState] = lambda state: state
        self._stack = ExitStack()
        this: Any = self
        self.membership = Membership(self.cluster, home.path, self.placement, this, this.server)
        self.membership.prepare_start()
        self._follow_generation()
        self.server.start()
        self._stack.enter_context(self.membership.running(this.connection))
        if home.catalog is not None:
            self._open()

    def stop(self) -> None:
        with suppress(InvalidConfig):  # the node was removed
            self._stack.close()
        if self.connection.beat is not None:
            self.connection.beat.close()
        if self.is_open:
            self.directory.catalog = self.catalog.position
        self.world.servers.stop(self.server.own)

    def _open(self) -> None:
        world, home = self.world, self.directory
        if home.catalog is None:
            home.catalog = len(world.catalog) - 1
            marker = directory.Marker(directory.CLUSTERED, DATABASE)
            (home.path / directory.MARKER).write_bytes(msgspec.json.encode(marker))
        self.catalog = self.system = CatalogReplica(
            world.catalog,
            home.catalog,
            lambda: world.servers.has_log(self.server.own, 0),
            self.placement.follow,
            world.commit,
        )
        this: Any = self
        self._replication: Any = SimpleNamespace(placement=self.placement, streams=self)
        self.mover = LogMover(this.server, self._replication, this)
        self.server.knowledge.has_all_leaders = self.mover.has_all_leaders
        self.membership.follow_catalog(this)
        self.growth = Growth(self.membership, this.server, this, this, this)
        self.admin = MemberAdmin(
            self.membership, this.server, self.placement, this, this, self.growth
        )
        self.admin.try_record_first_list()
        self.is_open = True

    # -- the steps of its threads

    def steps(self) -> list[Callable[[], object]]:
        steps: list[Callable[[], object]] = [self._remove_servers, self._follow_generation]
        if self.connection.beat is not None:
            steps += [lambda: self.connection.beat.send(None), self.membership.apply]
        if not self.is_open:
            return [*steps, self._try_open]
        steps += [self._follow_catalog, self.mover.move, self._reconcile]
        return steps if self.is_busy else [*steps, self.admin.advance]

    def _try_open(self) -> None:
        servers, own = self.world.servers, self.server.own
        if not servers.has_leader(own):
            return
        if not servers.logs and own.generation == 1:
            if any(server.is_guest for server in servers.running):  # it reports no presence yet
                return
            self._create_logs()
        if servers.has_log(own, 0):
            self._open()

    def _follow_catalog(self) -> None:
        if self.name not in self.world.lagging:
            self.catalog.catch_up()

    def _follow_generation(self) -> None:
        """Do what `GenerationWatch` does."""
        self.membership.ask_members()
        others = [self.world.answering(self, member.name) for member in self.cluster.others]
        newest = max([other.server.own.generation for other in others if other], default=0)
        self.server.begin_generation(newest)

    def _remove_servers(self) -> None:
        self.server.group.remove_former_servers(self.server.server_name, self.server.knowledge)

    def _reconcile(self) -> None:
        """Follow the logs, fetch missing replicas, and release those that the hosts have."""
        world, replicas = self.world, self.directory.replicas
        for store in STORES:
            is_kept = self.placement.keeps(store)
            if store in replicas and world.servers.has_log(self.server.own, store):
                replicas[store] = world.entries[store]
            if is_kept and store not in replicas:
                sources = [other.directory.replicas for other in self._answering()]
                entries = [source[store] for source in sources if store in source]
                if entries or not world.entries[store]:
                    replicas[store] = max(entries, default=0)
            elif not is_kept and store in replicas and self._is_redundant(store):
                del replicas[store]

    def _is_redundant(self, store: int) -> bool:
        hosts = [self.world.answering(self, name) for name in self.placement.hosts(store)]
        return all(
            host is not None
            and host.placement.keeps(store)
            and host.directory.replicas.get(store, -1) >= self.directory.replicas[store]
            for host in hosts
        )

    def _answering(self) -> list[Process]:
        others = [self.world.answering(self, member.name) for member in self.cluster.members]
        return [other for other in others if other is not None]

    # -- as `Node`, `Peers`, `Streams` and `LostLogRecovery`

    def call_api(self, verb: str, name: str, body: dict[str, Any]) -> None:
        assert verb == "PEER.REMOVE"
        self.world.servers.replace_replica(int(name.rpartition("-")[2]), body["peer"])

    def config_of(self, record: Any) -> Any:
        return SimpleNamespace(replicas=min(STORES[record.incarnation], self.cluster.replicas))

    def copies(self, _request: object = None) -> list[CopyState]:
        entries = {0: 0} | self.directory.replicas
        return [CopyState(f"shop-{store}", store, entry, "00") for store, entry in entries.items()]

    def others(self) -> tuple[Member, ...]:
        return self.cluster.others

    def close_unlisted(self) -> None:
        pass

    def ask(self, member: Member, request: Any, _timeout_s: float = 0.0) -> Any:
        other = self.world.answering(self, member.name)
        if other is None:
            raise Unavailable(f"Node {member.name} does not answer.")
        (handler,) = [one for one in other.admin.handlers() if one.kind is type(request)]
        return handler.run(None, request)

    def fetch_infos(self, *, whole: bool = False) -> list[StreamInfo]:
        count = self.placement.log_replicas_min
        return self.world.servers.stream_infos(self.server.own, count, whole=whole)

    def plan(self) -> Any:
        return SimpleNamespace(all_anew=not self.world.servers.has_leader(self.server.own))

    def recover(self) -> None:
        if not self.world.servers.logs:
            self._create_logs()

    def _create_logs(self) -> None:
        if self.server.group.find_absent():
            raise Unavailable("A node does not run.")
        logs: dict[int, list[Server]] = {store: [] for store in (0, *STORES)}
        for log in logs.values():
            self.world.servers.fill(log, self.placement.log_replicas_min)
        self.world.servers.logs = logs

    # -- as `ClusterAdmin` and `Erasure`

    def drain(self, name: str, *, drained: bool) -> None:
        this: Any = self
        drain(this, self.cluster, self.placement, name, drained=drained)

    def describe(self) -> ClusterState:
        return self.add_members(self.describe_replicas("*"))

    def describe_replicas(self, _pattern: str) -> ClusterState:
        world, own = self.world, self.server.own
        this: Any = self
        answers: dict[str, Any] = {other.name: other.copies() for other in self._answering()}
        has_leader = world.servers.has_leader(own)
        logs = {}
        for store, log in world.servers.logs.items():
            if has_leader and world.servers.has_log(own, store):
                nodes, last = frozenset([server.node for server in log]), world.entries[store]
                logs[store] = LogSize("", store, 1, last, 0, 0, log[0].node, nodes)
        stores = []
        for store in 0, *[record.incarnation for record in RECORDS.values()]:
            hosts = self.placement.hosts(store)
            copies = {
                n: c for n, answer in answers.items() for c in answer if c.incarnation == store
            }
            names = [name for name in answers if name in hosts or name in copies]
            key = f"shop-{store}", store
            stores.append(compare_replicas(key, copies, names, logs.get(store), "no log", hosts))
        left = count_stores_left(this, self._replication, answers, logs, STORES)
        states = [
            NodeState(name, "", None, "", 0.0, "", left.get(name))
            if name in answers
            else NodeState(name, "", to_datetime(0), "", 0.0, "it is silent", left.get(name))
            for name in [member.name for member in self.cluster.members]
        ]
        world.meanwhile(self)
        problem = "" if has_leader else "the logs do not answer"
        return ClusterState("shop", tuple(states), tuple(stores), problem)

    def confirms_erasure(self) -> bool:
        """Whether each listed node answers, and finds no obstacle among the members."""
        members = self.cluster.members
        try:
            for member in members:
                if (node := self.world.answering(self, member.name)) is None:
                    return False
                node.catalog.catch_up()
                node.membership.check_agreement()
        except PyesdbError:
            return False
        return set(members).issuperset(self.cluster.members)
