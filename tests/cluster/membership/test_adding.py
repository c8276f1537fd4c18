"""Guests, joining nodes and the growth of a single node, in a simulated cluster."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from pyesdb import ConflictError, InvalidConfig, RequestError, Unavailable
from pyesdb.cluster.admin import growth
from pyesdb.cluster.membership import changes
from pyesdb.cluster.remedies import Remedy
from pyesdb.engine.node.directory import MEMBERS_FILE
from pyesdb.model.errors import DiskFull
from pyesdb.model.results import CopyState
from tests.support.membership.nodes import address_of
from tests.support.membership.world import MakeWorld, World
from tests.support.waiting import equals


def is_guest(world: World, name: str) -> bool:
    return world.homes[name].server.is_guest and name not in world[name].placement.active_nodes


def test_a_joining_node_becomes_active_by_itself(make_world: MakeWorld) -> None:
    world = make_world()
    world.add("d")
    node = world["a"].describe().nodes[3]
    assert node.state == "joining"
    assert Remedy.START_OR_CANCEL.format(node="d") in node.problem
    assert not world.erase("a")
    world.start("d", "abcd")
    assert is_guest(world, "d")
    world.settle()
    assert world.names("active") == "abcd"
    assert Remedy.USE_ODD_NUMBER in world["a"].describe().warnings[0]


def test_a_joining_node_waits_until_each_running_member_knows_it(make_world: MakeWorld) -> None:
    world = make_world()
    with world["c"].membership.lock_view() as view:
        view.learn = lambda _: None
    world.add("d")
    world.start("d", "abcd")
    world.tick(10)
    assert (world["d"].is_open, world.names("joining")) == (True, "d")
    world.stop("c")
    world.run_until(lambda: equals(world.names("active"), "abcd"))


@pytest.mark.parametrize("has_list", [False, True])
def test_a_running_node_that_is_not_a_member_blocks_erasures(
    make_world: MakeWorld, has_list: bool
) -> None:
    world = make_world(has_list=has_list)
    world.start("d", "abcd")
    world.tick(10)
    assert world["d"].is_open
    assert is_guest(world, "d")
    assert "node d runs, but is not a member" in world["a"].describe().warnings[0]
    assert world["a"].describe().guests == ("d",)
    assert not world.erase("a")
    with pytest.raises(ConflictError, match="not a member, but it is running"):
        world.remove("d")
    world.stop("d")
    world.tick(10)
    assert not world.erase("a")
    world.remove("d")
    world.settle()


def test_a_stopped_unlisted_node_can_be_removed_through_a_node_that_never_saw_it(
    make_world: MakeWorld,
) -> None:
    world = make_world()
    world.start("d", "abcd")
    world.tick(2)
    world.stop("ad")
    with pytest.raises(RequestError, match="'x' is not one of the nodes"):
        world.remove("x", via="b")
    world.start("a")
    world.servers.leader = world.homes["b"].server
    world.tick(5)
    assert world["a"].describe().former_servers == 1
    world.remove("d")
    world.settle()


def test_no_erasure_is_confirmed_while_the_group_of_servers_is_not_known(
    make_world: MakeWorld,
) -> None:
    world = make_world()
    world.servers.monitor = lambda *_: {}
    assert not world.erase("a")


def test_the_status_warns_while_an_old_server_endangers_the_majority(
    make_world: MakeWorld,
) -> None:
    world = make_world("abcde")
    for name in "fgh":
        world.start(name, "abcde" + name)
    world.tick(3)
    world.stop("fg")
    state = world["a"].describe()  # 6 of 8 run
    assert (state.problem, state.former_servers) == ("", 2)
    assert any(Remedy.REMOVE_STOPPED in warning for warning in state.warnings)
    world.stop("h")
    assert Remedy.REMOVE_STOPPED in world["a"].describe().problem  # 5 of 8


def test_without_a_list_a_new_node_waits_until_all_nodes_list_it(make_world: MakeWorld) -> None:
    world = make_world(has_list=False)
    for name in "deab":
        world.start(name, "abcde")
        world.tick(4)
    assert is_guest(world, "d")
    assert world["a"].placement.active_nodes == [*"abc"]
    assert any("node c lists a,b,c, and" in text for text in world["a"].describe().warnings)
    assert not world.erase("a")
    world.stop("c")
    world.start("d")
    world.tick(10)
    assert is_guest(world, "d"), "c may still run, behind a partition"
    world.start("c", "abcde")
    world.settle()


def test_a_new_node_with_a_wrong_list_removes_no_member(make_world: MakeWorld) -> None:
    world = make_world(has_list=False)
    world.start("d", "acd")
    world.tick(3)
    assert world["a"].placement.active_nodes == [*"abc"]


def test_without_a_list_new_nodes_do_not_admit_each_other(make_world: MakeWorld) -> None:
    world = make_world(has_list=False)
    world.cut_off = set("de")
    for name in "de":
        world.start(name, "abcde")
    world.tick(5)
    assert is_guest(world, "d")


def test_the_first_list_is_recorded_when_all_nodes_agree(make_world: MakeWorld) -> None:
    world = make_world("abcde", has_list=False)
    world.stop("e")
    world.tick(7)
    world.has_list = True
    with pytest.raises(Unavailable, match="some nodes are not running"):
        world.add("f")
    world.start("e", "abcdef")
    world.tick(3)
    with pytest.raises(Unavailable, match="node e lists a,b,c,d,e,f"):
        world.add("f")
    world.start("e", "abcde")
    world.settle()
    assert world.names() == "abcde"


# -- a single node


def begin_growth(world: World, starting: str = "bc") -> None:
    world.add("bc")
    for name in starting:
        world.start(name, "abc")


def test_a_single_node_keeps_its_logs_until_both_new_nodes_run(make_world: MakeWorld) -> None:
    world = make_world("a")
    begin_growth(world, "b")
    world.tick(10)
    assert world.servers.generation == 1
    world.start("c", "abc")
    world.settle()
    assert (world.servers.generation, world.names("active")) == (2, "abc")
    assert world["a"].membership.saved.new_generation == 0


def test_a_single_node_keeps_its_logs_until_both_new_nodes_reach_it(make_world: MakeWorld) -> None:
    world = make_world("a")
    world.cut_off = {"c"}
    begin_growth(world)
    world.tick(10)
    assert world.servers.generation == 1


def test_a_single_node_keeps_its_logs_while_a_log_port_is_closed(
    make_world: MakeWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = make_world("a")
    monkeypatch.setattr(growth, "is_log_port_open", lambda member: member.name != "c")
    begin_growth(world)
    world.tick(5)
    assert world.servers.generation == 1
    assert "Port 2116 of node c cannot be reached" in world["a"].describe().nodes[1].problem


def test_a_single_node_keeps_its_logs_while_a_replica_needs_them(make_world: MakeWorld) -> None:
    world = make_world("a")
    copies = world["a"].copies
    world["a"].copies = lambda *_: [replace(copy, entry=0) for copy in copies()]
    begin_growth(world)
    world.tick(5)
    assert world.servers.generation == 1
    assert "Store shop-1 has a problem" in world["a"].describe().nodes[1].problem


def test_a_single_node_keeps_its_logs_if_a_replica_cannot_be_synced(
    make_world: MakeWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = make_world("a")
    failed = CopyState("shop-1", 1, 0, "", "The disk is full.", cause=DiskFull.code)
    monkeypatch.setattr(growth, "list_replicas", lambda *_: [failed])
    begin_growth(world)
    world.tick(5)
    assert world.servers.generation == 1


def test_growing_from_one_node_continues_after_a_crash_before_the_logs_are_deleted(
    make_world: MakeWorld,
) -> None:
    world = make_world("a")
    grow = world["a"].membership.grow

    def grow_and_crash(*arguments: object) -> None:
        grow(*arguments)
        raise SystemExit

    world["a"].membership.grow = grow_and_crash
    begin_growth(world)
    with pytest.raises(SystemExit):
        world.tick(5)
    assert world.servers.generation == 1
    world.start("a")
    world.settle()
    assert world.servers.generation == 2


def test_new_nodes_may_start_while_the_single_node_is_down(make_world: MakeWorld) -> None:
    world = make_world("a")
    world.add("bc")
    world.stop("a")
    for name in "bc":
        world.start(name, "abc")
    world.tick(3)
    world.start("a")
    world.settle()


def test_growing_from_one_node_never_abandons_the_new_logs(make_world: MakeWorld) -> None:
    world = make_world("a")
    world["a"].plan = lambda: SimpleNamespace(all_anew=True)
    begin_growth(world)
    world.tick(8)
    assert (world.servers.generation, world.servers.logs) == (2, {}), "it has called recover"


def test_a_node_restored_from_a_single_node_snapshot_rejoins_the_grown_cluster(
    make_world: MakeWorld,
) -> None:
    world = make_world("a")
    home = world.homes["a"]
    world.tick()
    server, content = home.server, (home.path / MEMBERS_FILE).read_text()
    begin_growth(world)
    world.settle()
    world.stop("a")
    home.server, home.catalog = server, 1
    (home.path / MEMBERS_FILE).write_text(content)
    world.start("a")
    assert world["a"].placement.nodes == ("a",)
    world.settle()


def test_a_member_that_has_started_its_own_new_database_refuses_to_start(
    make_world: MakeWorld,
) -> None:
    membership = make_world("a")["a"].membership
    membership.on_request(changes.first_list("shop", "another", map(address_of, "bcd")))
    membership.prepare_start()
    membership.on_request(changes.first_list("shop", "another", map(address_of, "abc")))
    with pytest.raises(InvalidConfig, match="has started alone with a new database"):
        membership.prepare_start()
