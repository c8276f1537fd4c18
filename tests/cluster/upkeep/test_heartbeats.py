"""When a node sends which heartbeat. Heartbeats are counted, and none is late."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from pyesdb.cluster.members import cluster_of
from pyesdb.cluster.upkeep import heartbeats
from pyesdb.cluster.upkeep.heartbeats import MISSED_MAX, Heartbeats
from pyesdb.model.members import NodeHealth
from tests.support.cluster.fixtures import SECRET, three


def beats_that_hear_all(running: list[str], *, is_disabled: bool = False) -> list[int]:
    """The beats at which node a says so. `running` has the names of the live nodes at each beat."""
    found: list[int] = []
    rounds = iter(running)

    async def publish(subject: str, _data: bytes, _timeout_s: float) -> None:
        if subject == heartbeats._HEARS_ALL:
            found.append(own.beats)
        elif names := next(rounds, None):
            own._missed |= {name.encode(): 0 for name in names}
        else:
            raise EOFError

    connection: Any = SimpleNamespace(publish=publish)
    own = Heartbeats(
        connection,
        cluster_of("shop", "a", three(), SECRET),
        lambda: NodeHealth(is_log_disabled=is_disabled),
    )
    with suppress(EOFError):
        asyncio.run(own._beat())
    return found


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heartbeats, "BEAT_S", 0)
    monkeypatch.setattr(heartbeats, "time", SimpleNamespace(monotonic=lambda: 0.0))


def test_a_node_stops_claiming_full_connectivity_before_a_peer_is_unreachable() -> None:
    found = beats_that_hear_all(["abc"] * 10 + ["ab"] * 10)
    assert found[0] > MISSED_MAX
    assert 10 <= found[-1] < 10 + MISSED_MAX


def test_a_node_with_a_disabled_log_server_does_not_offer_to_become_leader() -> None:
    assert beats_that_hear_all(["abc"] * 10)
    assert not beats_that_hear_all(["abc"] * 10, is_disabled=True)


def test_a_returning_node_gets_heartbeats_as_soon_as_it_sends_one() -> None:
    nodes: dict[str, Heartbeats] = {}
    sent: list[bytes] = []

    async def publish(_subject: str, data: bytes, _timeout_s: float) -> None:
        sent.append(data)
        message: Any = SimpleNamespace(data=data)
        for node in nodes.values():
            await node._on_heartbeat(message)

    connection: Any = SimpleNamespace(publish=publish)
    for name in "abc":
        nodes[name] = Heartbeats(connection, cluster_of("shop", name, three(), SECRET), NodeHealth)
    for name in "bc":
        nodes[name]._missed |= {b"b": 0, b"c": 0}
    returns = nodes["b"].on_returned = Mock()
    asyncio.run(publish(heartbeats._SUBJECT, b"b", 0))
    assert nodes["b"].reaches_all()
    assert nodes["c"].reaches_all()

    sent.clear()
    asyncio.run(publish(heartbeats._SUBJECT, b"b", 0))
    assert sent == [b"b"]
    assert returns.call_count == 1
