"""An operator who changes the members at random, while machines and the network fail."""

from contextlib import suppress

from pyesdb.engine.node.directory import MEMBERS_FILE
from pyesdb.model.errors import PyesdbError
from tests.support.membership.catalog import STORES
from tests.support.membership.nodes import Process
from tests.support.membership.servers import Server
from tests.support.membership.world import World

MACHINES = "abcdefg"


class Operator:
    """Takes random actions in a world. `history` lists them, for the report of a failure."""

    def __init__(self, world: World) -> None:
        self.world, self.random = world, world.random
        self.history: list[str] = []
        self._snapshots: dict[str, tuple[object, bytes | None]] = {}

    def _note(self, text: str) -> None:
        self.history.append(f"{self.world.servers.now}: {text}")

    def _pick(self, names: object, most: int = 1) -> str:
        choices = sorted(names)  # type: ignore[call-overload]
        count = min(len(choices), self.random.randint(1, most))
        return "".join(sorted(self.random.sample(choices, count)))

    def _any_node(self) -> Process | None:
        nodes = [node for node in self.world.processes.values() if node.is_open]
        nodes = [node for node in nodes if not node.is_busy]
        return self.random.choice(nodes) if nodes else None

    def _start(self, name: str, option: object = "") -> None:
        self._note(f"start {name} {''.join(sorted(option))}")  # type: ignore[call-overload]
        self.world.start(name, option)  # type: ignore[arg-type]

    def _is_tidy(self) -> bool:
        """Whether the group has only the members' servers, so that it can bear another one."""
        world = self.world
        members = [world.homes[name].server for name in world.names("active", "leaving")]
        return not world.names("joining", "leaving") and set(world.servers.group) == set(members)

    # -- faults

    def stop_node(self) -> None:
        name = self._pick(self.world.processes)
        self._note(f"stop {name}")
        self.world.stop(name)

    def partition(self) -> None:
        self.world.cut_off = set(self._pick(self.world.settings, 2))
        self._note(f"cut off {sorted(self.world.cut_off)}")

    def lag(self) -> None:
        self.world.lagging = set(self._pick(self.world.settings, 3))
        self.world.loss = self.random.choice([0.0, 0.2, 0.6])
        self._note(f"lagging {sorted(self.world.lagging)}, loss {self.world.loss}")

    def heal(self) -> None:
        self._note("heal")
        self.world.cut_off, self.world.lagging, self.world.loss = set(), set(), 0.0

    def lose_disk(self) -> None:
        """Empty the directory of a member whose stores have other replicas."""
        world, name = self.world, self._pick(self.world.names("active"))
        others = [world.homes[other] for other in world.names("active") if other != name]
        copies = {store for home in others for store in home.replicas}
        is_safe = world.is_settled() and copies.issuperset(world.homes[name].replicas)
        if is_safe and len(world.settings[name]) > 1:
            self._note(f"{name} loses its disk")
            world.lose_disk(name)

    def restore_saved_file(self) -> None:
        """Remember a node's members.json, or restart the node with the remembered file."""
        world, name = self.world, self._pick(self.world.names("active"))
        home = world.homes[name]
        path = home.path / MEMBERS_FILE
        owner, content = self._snapshots.pop(name, (None, None))
        if owner is home and content is not None:
            self._note(f"restore the saved file of {name}")
            world.stop(name)
            path.write_bytes(content)
            world.start(name)
        elif path.exists() and world.servers.generation == 1 < len(world.names("active")):
            self._snapshots = {name: (home, path.read_bytes())}

    # -- routine

    def start_members(self) -> None:
        for name in self.world.names():
            if name not in self.world.processes:
                self._start_member(name)

    def _start_member(self, name: str) -> None:
        """Start a node. If its directory was removed, or it has none, set the machine up."""
        world = self.world
        if name in world.settings and not world.homes[name].removed_at:
            self._start(name)
        if name not in world.processes:
            world.stop(name)
            world.empty_directory(name)
            self._start(name, world.names())

    def restart_node(self) -> None:
        for name in self._pick(self.world.processes):
            self._start(name)

    def restart_all(self) -> None:
        for name in sorted(self.world.processes):
            self._start(name)
            self.world.tick(self.random.randrange(2))

    def update_settings(self) -> None:
        """Write the current members into the settings files, and restart nothing."""
        world = self.world
        if not world.names("joining", "leaving"):
            self._note(f"settings files say {world.names()}")
            world.settings |= dict.fromkeys(world.names(), world.names())

    def wake_store(self) -> None:
        """Give a store a new log, on any servers that accept one."""
        servers, store, log = self.world.servers, self.random.choice([*STORES]), list[Server]()
        if servers.leader and servers.has_log(servers.leader, store):
            with suppress(PyesdbError):
                servers.fill(log, len(servers.logs[store]))
                servers.logs[store] = log

    def erase(self) -> None:
        if node := self._any_node():
            self.world.erase(node.name)

    # -- changes

    def add(self) -> None:
        names = self._pick(set(MACHINES).difference(self.world.names()), 3)
        if names and (node := self._any_node()):
            self._note(f"add {names} via {node.name}")
            self.world.add(names, node.name)

    def remove(self) -> None:
        world = self.world
        names = self._pick(world.names("joining") or world.names(), self.random.choice([1, 1, 4]))
        if node := self._any_node():
            self._note(f"remove {names} via {node.name}")
            if self.random.random() < 0.2:
                world.during_status = self.remove_and_wait
            try:
                world.remove(names, node.name)
            finally:
                world.during_status = None

    def remove_and_wait(self) -> None:
        """A second operator removes a node while the request of the first one is checked."""
        with suppress(PyesdbError):
            self.remove()
        self.world.tick(8)

    def undo_removal(self) -> None:
        names = self._pick(self.world.names("leaving"))
        if names and (node := self._any_node()):
            self._note(f"undo {names} via {node.name}")
            node.drain(names, drained=False)

    def change_settings(self) -> None:
        """Write other nodes into each `--nodes`, which must change no member. Restart nothing."""
        world = self.world
        members = set(world.names())
        listed = members ^ set(self._pick(MACHINES, 2))
        if len(listed) >= 3 and self._is_tidy():
            self._note(f"settings files say {sorted(listed)}")
            world.settings |= dict.fromkeys(listed & members, "".join(sorted(listed)))

    def start_unlisted(self) -> None:
        """Start a node that was never added, or a removed directory."""
        world = self.world
        name = self._pick(set(MACHINES).difference(world.names(), world.processes))
        if name and self._is_tidy() and len(world.names()) > 1:
            self._start(name, world.settings.get(name) or world.names() + name)

    def return_removed_directory(self) -> None:
        """Start a joining node with the directory that its name had before."""
        world = self.world
        for name in set(world.names("joining")).difference(world.processes):
            if name in world.settings:
                self._start(name)

    # -- schedules

    def act(self, count: int) -> None:
        actions = [
            *[self.stop_node, self.partition, self.lag, self.lose_disk, self.restore_saved_file],
            *[self.heal, self.start_members, self.add, self.remove] * 3,
            *[self.restart_node, self.restart_all, self.update_settings, self.erase],
            *[self.undo_removal, self.change_settings, self.start_unlisted],
            self.return_removed_directory,
        ]
        for _ in range(count):
            with suppress(PyesdbError):
                self.random.choice(actions)()
            self.world.tick(self.random.choice([0, 1, 1, 2, 6]))
            self.wake_store()
            self.erase()

    def finish(self) -> None:
        """End the faults, and follow the status until the cluster has settled."""
        self.heal()
        self.world.run_until(self._follow_status)

    def _follow_status(self) -> bool:
        world = self.world
        self.start_members()
        unlisted = {server.node for server in world.servers.group}.union(world.processes)
        for name in sorted(unlisted.difference(world.names())):
            if world.servers.leader and world.servers.now % 8 == 0:
                world.stop(name)
                with suppress(PyesdbError):
                    world.remove(name, world.names("active")[0])
        return world.is_settled()

    def change_before_first_list(self) -> None:
        """Start new nodes with a longer `--nodes`, and then restart the others with it."""
        world, before = self.world, "".join(sorted(self.world.processes))
        after = MACHINES[: len(before) + 2]
        faults = [self.partition, self.lag, self.heal, self.erase, self.stop_node]
        for name in [*after[len(before) :], *self.random.sample(before, len(before))]:
            self._start(name, after)
            for _ in range(3):
                self.random.choice(faults)()
                world.tick(self.random.choice([0, 1, 5]))
                self.wake_store()
                self.erase()
                for stopped in sorted(world.homes.keys() - world.processes.keys()):
                    world.start(stopped)
        self.heal()
        world.settle()
        world.has_list = True
        world.settle()
