"""A node with new logs starts only when its former server no longer counts toward the majority."""

from unittest.mock import Mock

import pytest

from pyesdb.cluster.members import Member
from pyesdb.cluster.nats.group import ServerGroup
from pyesdb.cluster.nats.replies import JetStreamState, to_reply


@pytest.mark.parametrize(
    ("size", "others", "is_formed"),
    [
        pytest.param(2, [], False, id="it has heard only the leader"),
        pytest.param(3, ["a-1", "b-1", "c-1"], False, id="the group lacks it"),
        pytest.param(4, ["a-1", "b-1", "c-1"], False, id="the group has both servers"),
        pytest.param(3, ["a-1", "c-1"], True, id="the former server is removed"),
        pytest.param(3, ["a-1"], True, id="a third server has never run"),
    ],
)
def test_a_new_server_must_have_replaced_the_former_one(
    monkeypatch: pytest.MonkeyPatch, size: int, others: list[str], is_formed: bool
) -> None:
    replicas = [{"name": name} for name in others]
    reply = {
        "config": {"sync_always": True},
        "meta_cluster": {"leader": "a-1", "cluster_size": size, "replicas": replicas},
    }
    state = to_reply(reply, JetStreamState)
    a, b, c = (Member(name, name) for name in "abc")
    settings = Mock(**{"monitor.read.return_value": state})
    group = ServerGroup(Mock(members=(a, b, c), others=(a, c)), settings, Mock())
    monkeypatch.setattr(group, "list_connected", lambda: {"a-1", "c-1"})
    monkeypatch.setattr(group, "accepts_clients", lambda: True)
    assert group.is_formed(state) == is_formed
    assert group.is_formed(state, is_joining=True)
