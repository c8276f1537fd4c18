"""What a node's `--nodes` asks for, and what the node remembers in members.json."""

from __future__ import annotations

from pathlib import Path

import pytest

from pyesdb import Corrupt
from pyesdb.cluster.members import Member, describe_even_size
from pyesdb.cluster.membership import changes
from pyesdb.cluster.membership.saved import read_saved, write_saved
from pyesdb.cluster.membership.view import MemberView, merge_at_start
from pyesdb.engine.node.directory import MEMBERS_FILE
from pyesdb.model.members import MemberList
from tests.support.membership import nodes
from tests.support.membership.nodes import address_of
from tests.support.membership.world import MakeWorld, World


def restart(world: World, names: str, option: str = "") -> None:
    for name in names:
        world.start(name, option)
        world.tick(2)
    world.tick(5)


def test_a_new_list_of_nodes_takes_effect_when_all_remaining_members_have_it(
    make_world: MakeWorld,
) -> None:
    world = make_world("abcd")
    restart(world, "ab", "abce")
    assert world.names() == "abcd"
    assert any("a asks for the members a,b,c,e" in text for text in world["a"].describe().warnings)
    world.may_add, world.may_remove = {"e"}, {"d"}
    restart(world, "ce", "abce")
    restart(world, "d", "abcde")
    world.settle()
    assert world.names() == "abce"
    assert world["a"].describe().warnings == (describe_even_size(4),)


def test_a_new_node_list_does_not_take_effect_while_a_member_is_down(make_world: MakeWorld) -> None:
    world = make_world("abcde")
    world.stop("d")
    restart(world, "abc", "abcd")
    assert world.names("active") == "abcde"


def test_the_status_omits_a_stopped_node_only_once_it_is_drained(make_world: MakeWorld) -> None:
    world = make_world("abcd")
    restart(world, "a", "abc")
    world.stop("d")
    assert world["a"].describe().nodes[-1].problem
    world.start("d")
    world["a"].drain("d", drained=True)
    world.tick(10)
    world.stop("d")
    assert [node.name for node in world["a"].describe().nodes] == [*"abc"]


def test_an_unchanged_settings_file_does_not_undo_an_addition_or_a_removal(
    make_world: MakeWorld,
) -> None:
    world = make_world("abcd")
    world.add("e")
    world.start("e", "abcde")
    world.settle()
    world.remove("d")
    world.settle()
    restart(world, "abce")
    assert world.names() == "abce"
    assert world["a"].describe().warnings == (describe_even_size(4),)


@pytest.mark.parametrize("restarted", ["", "abc"])
def test_a_settings_file_that_was_edited_before_an_addition_does_not_undo_it(
    make_world: MakeWorld, restarted: str
) -> None:
    world = make_world("abcd")
    world.remove("d")
    world.settle()
    restart(world, restarted)
    world.settings |= dict.fromkeys("abc", "abc")
    world.add("d")
    world.empty_directory("d")
    world.start("d")
    world.settle()
    restart(world, "abc")
    assert world.names("active") == "abcd"


@pytest.mark.parametrize("restarted", ["", "abc"])
def test_a_settings_file_that_was_edited_before_a_removal_does_not_undo_it(
    make_world: MakeWorld, restarted: str
) -> None:
    world = make_world()
    world.add("d")
    world.start("d", "abcd")
    world.settle()
    restart(world, restarted)
    world.settings |= dict.fromkeys("abc", "abcd")
    world.remove("d")
    world.settle()
    restart(world, "abc")
    assert world.names() == "abc"


def test_a_node_that_was_added_by_the_settings_can_be_removed_by_the_settings(
    make_world: MakeWorld,
) -> None:
    world = make_world()
    world.may_add = {"d"}
    restart(world, "dabc", "abcd")
    world.settle()
    world.may_remove = {"d"}
    restart(world, "abc", "abc")
    world.settle()
    assert world.names() == "abc"


def test_empty_directories_with_an_old_settings_file_remove_no_node(
    make_world: MakeWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = make_world("abcd")
    for name in "abc":
        world["d"].drain(name, drained=True)
        world.tick(8)
        world.lose_disk(name)
        world.start(name, "abc")
        world["d"].drain(name, drained=False)
        world.settle()
    world.tick(5)
    monkeypatch.setattr(nodes, "address_of", lambda name: Member(name, f"new-{name}"))
    restart(world, "abc")
    assert world.names("active") == "abcd"


def test_a_removal_that_the_settings_asked_for_can_be_undone(make_world: MakeWorld) -> None:
    world = make_world("abcd")
    world.may_remove = {"d"}
    for name in "abc":
        world.start(name, "abc")
    for node in world.processes.values():
        node.mover.move = lambda: None
    world.run_until(lambda: world.names("leaving"))
    world.tick(2)
    world["a"].drain("d", drained=False)
    world.may_remove = set()
    world.tick(8)
    assert world.names("active") == "abcd"


def test_a_node_records_its_new_address(
    make_world: MakeWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = make_world()
    moved = Member("c", "elsewhere")
    monkeypatch.setattr(
        nodes, "address_of", lambda name: moved if name == "c" else address_of(name)
    )
    restart(world, "c")
    assert world["a"].cluster.members[2] == moved


def view_after(option: tuple[Member, ...], *lists: MemberList) -> MemberView:
    view = MemberView("a", merge_at_start(None, option, is_new=False))
    view.set_database("database")
    for members in lists:
        view.learn(members)
    return view


THREE = tuple(map(address_of, "abc"))
FIRST = changes.first_list("shop", "database", THREE)
MOVED = changes.change_address(FIRST, Member("c", "recorded"))


def test_the_newer_of_two_addresses_is_used() -> None:
    option = (*THREE[:2], Member("c", "private-name"))
    assert view_after(option, FIRST).resolve_members()[2].host == "private-name"
    view = view_after(THREE, FIRST, MOVED)
    assert view.resolve_members()[2].host == "recorded"
    restarted = MemberView("a", merge_at_start(view.saved, THREE, is_new=False))
    assert restarted.resolve_members()[2].host == "recorded"
    edited = MemberView("a", merge_at_start(view.saved, option, is_new=False))
    assert edited.resolve_members()[2].host == "private-name"
    longer = MemberView("a", merge_at_start(view.saved, (*THREE, address_of("d")), is_new=False))
    assert longer.resolve_members()[2].host == "recorded"


def test_an_older_list_or_a_list_of_another_database_is_ignored() -> None:
    foreign = MemberList("shop", "another", 9, FIRST.nodes[1:])
    assert view_after(THREE, MOVED, FIRST, foreign).saved.members == MOVED
    view = MemberView("a", merge_at_start(None, THREE, is_new=True))
    view.learn(foreign)
    view.set_database("database")
    view.learn(FIRST)
    assert view.saved.members == FIRST


def test_an_emptied_directory_forgets_that_it_was_removed() -> None:
    four = changes.first_list("shop", "database", map(address_of, "abcd"))
    view = view_after(THREE, four)
    view.bind()
    view.learn(changes.drop_leaving(changes.mark_leaving(four, "a"), "a"))
    assert view.is_removed
    assert not MemberView("a", merge_at_start(view.saved, THREE, is_new=True)).is_removed


def test_the_saved_member_list_round_trips_through_its_file(tmp_path: Path) -> None:
    assert read_saved(tmp_path) is None
    saved = view_after(THREE, MOVED).saved
    write_saved(tmp_path, saved)
    assert read_saved(tmp_path) == saved


@pytest.mark.parametrize("content", [b"", b'{"option": [["a"', b'{"option": 7}', b'["\xff"]'])
def test_the_error_names_a_damaged_file(tmp_path: Path, content: bytes) -> None:
    (tmp_path / MEMBERS_FILE).write_bytes(content)
    with pytest.raises(Corrupt, match=f"{MEMBERS_FILE} is damaged"):
        read_saved(tmp_path)
