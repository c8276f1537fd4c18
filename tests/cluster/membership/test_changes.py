"""Which changes of the list of members are allowed, and what a refusal says."""

import pytest

from pyesdb import ConflictError, RequestError
from pyesdb.cluster.members import Member
from pyesdb.cluster.membership import changes
from pyesdb.model.members import MemberList
from tests.support.membership.nodes import address_of


def listing(names: str) -> MemberList:
    return changes.first_list("shop", "database", map(address_of, names))


def add(members: MemberList, names: str) -> MemberList:
    return changes.with_joining(members, [*map(address_of, names)])


def test_a_repeated_change_returns_the_same_list() -> None:
    joining, leaving = add(listing("abc"), "d"), changes.mark_leaving(listing("abcd"), ["d"])
    assert (joining.number, joining.names("joining")) == (2, {"d"})
    assert (leaving.number, leaving.names("leaving")) == (2, {"d"})
    assert add(joining, "d") == add(joining, "a") == joining
    assert changes.mark_leaving(leaving, ["d"]) == changes.mark_leaving(leaving, ["x"]) == leaving


def test_a_node_name_that_is_added_again_counts_as_a_new_member() -> None:
    first = add(listing("abc"), "d")
    second = add(changes.mark_leaving(first, ["d"]), "d")
    assert [members.nodes[3].added for members in (first, second)] == [2, 4]


def test_a_step_applies_only_to_a_node_in_the_expected_state() -> None:
    joining, leaving = add(listing("abc"), "d"), changes.mark_leaving(listing("abcd"), ["d"])
    assert changes.mark_active(leaving, ["d"], "joining") == leaving
    assert changes.mark_active(joining, ["d"], "leaving") == joining
    assert changes.drop_leaving(leaving, ["c", "d"]).names() == set("abc")


def test_one_change_runs_at_a_time() -> None:
    joining, leaving = add(listing("abcd"), "e"), changes.mark_leaving(listing("abcde"), ["e"])
    with pytest.raises(ConflictError, match=r"still adding node e.*`pyesdb cluster remove e`"):
        add(joining, "f")
    with pytest.raises(ConflictError, match="still adding node e"):
        changes.mark_leaving(joining, ["d"])
    with pytest.raises(ConflictError, match=r"still removing node e.*drain --undo e`"):
        add(leaving, "f")
    with pytest.raises(ConflictError, match=r"still removing node e.*in one command"):
        changes.mark_leaving(leaving, ["d"])
    assert add(joining, "ef").names("joining") == set("ef")
    assert changes.mark_leaving(leaving, ["d", "e"]).names("leaving") == set("de")


@pytest.mark.parametrize(("names", "most"), [("a", 2), ("abc", 2), ("abcd", 2), ("abcde", 3)])
def test_fewer_nodes_may_be_added_at_once_than_would_form_a_majority(names: str, most: int) -> None:
    assert len(add(listing(names), "wxyz"[:most]).names("joining")) == most
    with pytest.raises(RequestError, match=f"at most {most} nodes at a time"):
        add(listing(names), "wxyz"[: most + 1])


@pytest.mark.parametrize(
    ("node", "message"),
    [
        (Member("c", "elsewhere"), "has a node c already, at host-c:2115"),
        (Member("d", "host-a"), "host-a:2115 is given twice"),
        (Member("d", "127.0.0.1"), "only from the same machine"),
        (Member("D", "host-d"), "The name of a node must match"),
    ],
)
def test_a_new_node_needs_its_own_name_and_address(node: Member, message: str) -> None:
    with pytest.raises(RequestError, match=message):
        changes.with_joining(listing("abc"), [node])


def test_a_single_node_never_grows_to_two() -> None:
    with pytest.raises(RequestError, match="A cluster of 2 nodes"):
        add(listing("a"), "b")
    with pytest.raises(RequestError, match="node c would never join"):
        changes.mark_leaving(add(listing("a"), "bc"), ["b"])
    assert changes.mark_leaving(add(listing("a"), "bc"), ["b", "c"]).names() == {"a"}


def test_a_member_keeps_its_state_when_its_address_changes() -> None:
    members = add(listing("abc"), "d")
    node = changes.change_address(members, Member("d", "elsewhere")).nodes[3]
    assert (node.host, node.state, node.added, node.moved) == ("elsewhere", "joining", 2, 3)
    assert changes.change_address(members, address_of("x")) == members
    with pytest.raises(RequestError, match="host-a:2115 is given twice"):
        changes.change_address(members, Member("d", "host-a"))
