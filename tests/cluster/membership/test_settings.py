"""The effect of a node's `--nodes`, and what the node remembers in members.json."""

import json
from pathlib import Path

import pytest

from pyesdb import Corrupt
from pyesdb.cluster.members import Member, describe_even_size
from pyesdb.cluster.membership import changes
from pyesdb.cluster.membership.saved import read_saved, write_saved
from pyesdb.cluster.membership.view import MemberView, merge_at_start
from pyesdb.cluster.remedies import Remedy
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


def list_option_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [message for message in caplog.messages if message.startswith("--nodes lists")]


@pytest.mark.parametrize(
    ("members", "option"), [("abc", "abcde"), ("abcde", "abc"), ("abcd", "abce"), ("a", "abc")]
)
def test_another_list_on_all_nodes_changes_no_member_and_causes_a_warning(
    make_world: MakeWorld, caplog: pytest.LogCaptureFixture, members: str, option: str
) -> None:
    world = make_world(members)
    assert list_option_warnings(caplog) == []
    restart(world, option, option)
    assert world.names() == world.names("active") == members
    assert world["a"].placement.active_nodes == [*members]
    warning, *others = list_option_warnings(caplog)
    assert others == [warning] * (len(option) - 1)
    assert f"lists {','.join(option)}, but the members of the cluster are " in warning
    assert f"are {','.join(members)}. " in warning
    assert "run `pyesdb cluster add` or `pyesdb cluster remove`" in warning


@pytest.mark.parametrize(("members", "new"), [("abc", "de"), ("a", "bc")])
def test_nodes_that_were_started_with_a_longer_list_join_after_the_command(
    make_world: MakeWorld, members: str, new: str
) -> None:
    world = make_world(members)
    restart(world, new + members, members + new)
    world.add(new)
    world.settle()
    assert world.names("active") == members + new


def test_a_command_causes_no_warning_about_the_list_of_a_running_node(
    make_world: MakeWorld, caplog: pytest.LogCaptureFixture
) -> None:
    world = make_world()
    world.add("d")
    world.start("d", "abcd")
    world.settle()
    assert list_option_warnings(caplog) == []


def test_the_status_says_how_to_remove_a_stopped_node_once_it_is_drained(
    make_world: MakeWorld,
) -> None:
    world = make_world("abcd")
    remedy = Remedy.REMOVE_DRAINED.format(node="d")
    world.stop("d")
    assert remedy not in world["a"].describe().nodes[3].problem
    world.start("d")
    world["a"].drain("d", drained=True)
    world.tick(10)
    assert world["a"].describe().nodes[3].problem == ""
    world.stop("d")
    restart(world, "abc", "abc")
    assert remedy in world["a"].describe().nodes[3].problem
    world.remove("d")
    world.settle()
    assert world.names() == "abc"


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


def test_a_change_that_the_saved_files_request_is_dropped(make_world: MakeWorld) -> None:
    """Nodes of 0.6.0 saved the change that their `--nodes` requests, until it is recorded."""
    world = make_world("abcd")
    world.stop("abc")
    request = {"add": ["e"], "remove": ["d"], "is_passive": False}
    for name in "abc":
        path = world.homes[name].path / MEMBERS_FILE
        content = json.loads(path.read_text())
        path.write_text(json.dumps(content | {"request": request, "outdated": ["f"]}))
    restart(world, "abc", "abce")
    world.settle()
    assert world.names() == "abcd"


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
