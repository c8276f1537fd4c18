"""Which stopped servers leave the group, and which log replica leaves its server next."""

from pyesdb.cluster.nats.group import GroupState, NodeKnowledge, Server, find_removable
from pyesdb.cluster.nats.replies import StreamInfo
from pyesdb.cluster.upkeep.moving_logs import pick_drained_server
from tests.support.cluster.answers import to_info

UNKNOWN = "Server name unknown at this time (peerID: x)"


def running(name: str) -> Server:
    return Server(name, name, is_offline=False, is_connected=True)


def stopped(name: str, *, is_offline: bool = True) -> Server:
    return Server(name, name, is_offline=is_offline, is_connected=False)


B, C = running("b-1"), running("c-1")


def removable(
    *servers: Server,
    listed: str = "abc",
    emptied: str = "",
    agree: bool = True,
    leaders: bool = False,
    named: frozenset[str] | None = None,
) -> list[str]:
    state = GroupState("a", frozenset(listed), frozenset(emptied))
    knowledge = NodeKnowledge(lambda: agree, lambda: leaders, lambda: named)
    return [server.name for server in find_removable(servers, state, knowledge)]


def test_the_server_of_an_unlisted_node_is_removed_only_after_the_node_is_drained() -> None:
    assert removable(B, C, stopped("d-1"), leaders=True) == []
    assert removable(B, C, stopped("d-1", is_offline=False), emptied="d") == ["d-1"]
    assert removable(B, C, running("d-1"), emptied="d") == []


def test_the_server_of_a_drained_member_is_removed_only_when_it_is_offline() -> None:
    assert removable(B, C, stopped("d-1", is_offline=False), listed="abcd", emptied="d") == []
    assert removable(B, C, stopped("d-1"), listed="abcd", emptied="d") == ["d-1"]


def test_an_unknown_server_is_not_removed_while_it_may_belong_to_a_node() -> None:
    assert removable(B, C, stopped(UNKNOWN)) == [UNKNOWN]
    assert removable(B, C, stopped(UNKNOWN), agree=False) == []
    assert removable(B, stopped(UNKNOWN), leaders=True) == []
    assert removable(B, C, stopped(UNKNOWN, is_offline=False)) == []


def test_a_replaced_server_is_not_removed_while_a_missing_node_may_have_newer_entries() -> None:
    assert removable(B, C, stopped("c-0")) == ["c-0"]
    assert removable(stopped("b-1"), C, stopped("c-0")) == []
    assert removable(stopped("b-1"), C, stopped("c-0"), leaders=True) == ["c-0"]


def test_an_old_server_is_removed_only_if_a_member_names_its_replacement() -> None:
    servers = B, C, stopped("c-0")
    assert removable(*servers, leaders=True, named=frozenset(["b-1"])) == []
    assert removable(*servers, named=frozenset(["b-1", "c-1"])) == ["c-0"]


def test_a_second_server_of_an_unlisted_node_is_not_removed() -> None:
    assert removable(B, C, running("d-1"), stopped("d-0"), leaders=True) == []


def log(leader: str, current: str, offline: str) -> StreamInfo:
    replicas = [{"name": f"{node}-1", "current": True} for node in current]
    replicas += [{"name": f"{node}-1", "offline": True} for node in offline]
    group = {"leader": f"{leader}-1", "replicas": replicas}
    return to_info({"config": {"num_replicas": 1 + len(replicas)}, "cluster": group})


def test_two_dead_drained_nodes_are_removed_from_a_log_one_at_a_time() -> None:
    assert pick_drained_server(log("a", "bc", "de"), set("de")) == "d-1"
    assert pick_drained_server(log("a", "bc", "de"), set("d")) is None


def test_a_dead_node_is_removed_from_a_log_before_a_running_one() -> None:
    assert pick_drained_server(log("a", "bcd", "e"), set("de")) == "e-1"


def test_no_node_is_removed_from_a_log_without_a_majority() -> None:
    assert pick_drained_server(log("a", "", "de"), set("de")) is None
