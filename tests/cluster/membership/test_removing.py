"""Removals in a simulated cluster: what is refused, what is waited for, and who may return."""

import pytest
from msgspec.structs import replace

from pyesdb import ConflictError, RequestError
from pyesdb.engine.node.directory import MEMBERS_FILE
from tests.support.membership.catalog import STORES
from tests.support.membership.world import MakeWorld, World
from tests.support.waiting import equals

SINGLE = [store for store, replicas in STORES.items() if replicas == 1]


def only_host(world: World) -> str:
    """Return a node, other than a, that has the only replica of a store."""
    return max(world["a"].placement.hosts(store)[0] for store in SINGLE)


def spare(world: World) -> list[str]:
    """Return the nodes, other than a, whose stores all have further replicas."""
    hosts = {world["a"].placement.hosts(store)[0] for store in SINGLE}
    return sorted(set(world.names()) - hosts - {"a"})


def remove(world: World, names: str) -> None:
    world.remove(names)
    world.settle()
    assert set(names).isdisjoint(world.names())


def test_a_running_node_hands_over_its_stores_and_stops(make_world: MakeWorld) -> None:
    world = make_world("abcd")
    name = only_host(world)
    world.remove(name)
    (node,) = [node for node in world["a"].describe().nodes if node.name == name]
    assert (node.state, "it is being removed" in node.problem) == ("leaving", True)
    world.settle()
    assert name not in world.names()
    assert not world.homes[name].replicas
    assert not world.start(name)
    world.remove(name)


def test_a_removed_node_does_not_advise_adding_it_again(
    make_world: MakeWorld, caplog: pytest.LogCaptureFixture
) -> None:
    world = make_world("abcd")
    node = world["d"]
    remove(world, "d")
    caplog.clear()
    node.admin._log_guest()
    assert not caplog.records


def test_a_dead_node_is_removed(make_world: MakeWorld) -> None:
    world = make_world("abcde")
    world.stop(name := spare(world)[0])
    remove(world, name)


@pytest.mark.parametrize("names", ["abcdef", "abcdefg"])
def test_half_of_the_nodes_are_removed_together(make_world: MakeWorld, names: str) -> None:
    remove(make_world(names), names[3:])


def test_a_node_is_not_removed_while_the_majority_needs_its_server(make_world: MakeWorld) -> None:
    world = make_world("abcd")
    down = spare(world)[0]
    leaving = max(set("bcd") - {down})
    world["a"].drain(leaving, drained=True)
    world.tick(10)
    world.remove(leaving)
    world.stop(down)
    world.tick(10)
    assert leaving in world.processes
    world.start(down)
    world.settle()


@pytest.mark.parametrize("via", "ad")
def test_an_addition_is_not_cancelled_while_the_majority_needs_its_server(
    make_world: MakeWorld, via: str
) -> None:
    world = make_world()
    world.add("d")
    world.start("d", "abcd")
    world["d"].is_busy = True  # it does not make itself active
    world.run_until(lambda: world["d"].is_open)
    world.stop("c")
    with pytest.raises(ConflictError, match="Only 2 of the 4 log servers would run"):
        world.remove("d", via)


def test_a_node_is_not_removed_until_most_other_hosts_are_current(make_world: MakeWorld) -> None:
    world = make_world("abcd")
    for name in "bc":
        copies = world[name].copies
        world[name].copies = lambda copies=copies: [
            replace(copy, entry=0) if copy.incarnation == 1 else copy for copy in copies()
        ]
    world.remove("d")
    world.tick(15)
    assert (world["a"].describe().nodes[3].left, world.names("leaving")) == (0, "d")


def test_a_node_is_not_removed_while_it_hosts_a_log(make_world: MakeWorld) -> None:
    world = make_world("abcd")
    name = max(server.node for server in world.servers.logs[1])
    for node in world.processes.values():
        node.mover.move = lambda: None
    world.remove(name)
    world.tick(10)
    assert world.names("leaving") == name


def test_a_removal_that_is_undone_during_its_last_check_is_not_finished(
    make_world: MakeWorld,
) -> None:
    world = make_world("abcd")
    world["a"].drain("d", drained=True)
    world.tick(10)
    world.remove("d")
    world.during_status = lambda: world["b"].drain("d", drained=False)
    world.run_until(lambda: not world.names("leaving"))
    assert world.names("active") == "abcd"


def test_refused_removals_change_nothing(make_world: MakeWorld) -> None:
    world = make_world("abcde")
    with pytest.raises(RequestError, match="No node is named"):
        world.remove("")
    with pytest.raises(RequestError, match="'x' is not one of the nodes of this cluster: a, b, c"):
        world.remove("ex")
    with pytest.raises(RequestError, match="The name of a node must match"):
        world.remove("$")
    with pytest.raises(RequestError, match="only 2 nodes are left"):
        world.remove("cde")
    assert (world.names("active"), world.catalog[-1].drained) == ("abcde", set())


def test_a_removal_needs_a_majority_of_the_remaining_nodes_running(make_world: MakeWorld) -> None:
    world = make_world("abcde")
    for name in "de":
        world["a"].drain(name, drained=True)
    world.tick(10)
    for name in "de":
        world["a"].drain(name, drained=False)
    world.stop("de")
    with pytest.raises(
        ConflictError, match="no majority, because it has no answer from nodes d and"
    ):
        world.remove("c")


def test_the_last_replica_of_a_store_is_not_removed(make_world: MakeWorld) -> None:
    world = make_world("abcde")
    world.stop(name := only_host(world))
    with pytest.raises(ConflictError, match="No running node has a current replica of store"):
        world.remove(name)
    world["a"].drain(name, drained=True)
    world.remove(name)
    world.tick(15)
    assert world.names("leaving") == name


def test_a_removal_is_checked_again_after_a_concurrent_one(make_world: MakeWorld) -> None:
    world = make_world("abcd")

    def remove_another() -> None:
        world.remove("d", via="b")
        world["b"].admin._advance_removal(world.members)
        world.run_until(lambda: equals(world.names(), "abc"))

    world.during_status = remove_another
    with pytest.raises((RequestError, ConflictError)):
        world.remove("a", via="c")
    assert world.names("active") == "abc"


def test_a_member_list_that_the_catalog_has_lost_is_recorded_again(make_world: MakeWorld) -> None:
    world = make_world("abcd")
    before = world.catalog[-1]
    remove(world, "d")
    world.catalog.append(before)  # new logs begin at an older replica
    world.run_until(lambda: equals(world.names(), "abc"))
    assert world.catalog[-1].drained == {"d"}


def test_a_member_without_a_catalog_does_not_delay_a_removal(make_world: MakeWorld) -> None:
    world = make_world("abcde")
    for name in "ae":
        world["b"].drain(name, drained=True)
    world.tick(10)
    world.remove("e", via="b")
    world.lose_disk("a")
    world.start("a")
    world["a"]._try_open = lambda: None
    world["b"].drain("e", drained=False)
    world.run_until(lambda: not world.names("leaving"))


# -- directories


def test_a_removed_node_stops_when_it_learns_of_its_removal(make_world: MakeWorld) -> None:
    world = make_world("abcde")
    world.stop(name := spare(world)[0])
    remove(world, name)
    world.cut_off = {name}
    assert world.start(name), "no member answers, as after a power cut"
    world.tick(15)
    world.cut_off = set()
    world.settle()
    world.cut_off = {name}
    assert not world.start(name)


def test_a_name_that_is_added_again_needs_an_empty_directory(make_world: MakeWorld) -> None:
    world = make_world("abcde")
    world.stop(name := spare(world)[0])
    remove(world, name)
    world.add(name)
    assert not world.start(name)
    world.empty_directory(name)
    world.start(name)
    world.settle()
    assert name in world["a"].placement.active_nodes


def test_a_removed_node_does_not_replace_the_server_of_a_new_node_with_its_name(
    make_world: MakeWorld,
) -> None:
    world = make_world("abcde")
    world.stop(name := spare(world)[0])
    remove(world, name)
    removed = world.homes[name]
    world.add(name)
    server = world.empty_directory(name).server
    world.start(name)
    world.settle()
    world.stop(name)
    world.homes[name], world.cut_off = removed, {name}
    world.start(name)
    with world[name].membership.lock_view() as view:
        view.learn = lambda _: None  # it is slow to hear of its removal
    world.cut_off = set()
    world.tick(20)
    assert {server, removed.server} <= set(world.servers.group)


def test_a_removed_directory_that_never_saw_a_list_is_refused(make_world: MakeWorld) -> None:
    world = make_world("abcde", has_list=False)
    world.tick(2)
    snapshots = {name: (home.path / MEMBERS_FILE).read_text() for name, home in world.homes.items()}
    world.has_list = True
    world.settle()
    world.stop(name := spare(world)[0])
    (world.homes[name].path / MEMBERS_FILE).write_text(snapshots[name])
    remove(world, name)
    world.add(name)
    assert not world.start(name)


def test_a_member_starts_without_its_saved_file(make_world: MakeWorld) -> None:
    world = make_world()
    world.add("d")
    world.start("d", "abcd")
    world.settle()
    world.stop("d")
    (world.homes["d"].path / MEMBERS_FILE).unlink()
    world.cut_off = {"d"}
    assert world.start("d")
    world.tick(2)
    world.cut_off = set()
    world.settle()


def test_an_empty_directory_is_not_refused_because_of_an_outdated_answer(
    make_world: MakeWorld,
) -> None:
    world = make_world("abcde")
    stale = spare(world)[0]
    world["a"].drain(name := max(set("bcde") - {stale}), drained=True)
    world.tick(10)
    world.cut_off = {stale}
    world.remove(name)
    world.run_until(lambda: name not in world.processes)
    world.add(name)
    world.empty_directory(name)
    world.cut_off = {stale, name}
    assert world.start(name)
    world.cut_off = set()
    world.settle()
