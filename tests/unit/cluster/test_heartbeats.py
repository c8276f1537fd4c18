"""When a node says that it hears from all nodes. Heartbeats are counted, and none is late."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest

from pyesdb.cluster.members import cluster_of
from pyesdb.cluster.upkeep import heartbeats
from pyesdb.cluster.upkeep.heartbeats import MISSED_MAX, Heartbeats
from tests.support.cluster.fixtures import SECRET, three


def beats_that_hear_all(running: list[str]) -> list[int]:
    """The beats at which node a says so. `running` has the names of the live nodes at each beat."""
    found: list[int] = []
    rounds = iter(running)

    async def publish(subject: str, _data: bytes, _timeout_s: float) -> None:
        if subject == heartbeats._HEARS_ALL:
            found.append(own._beats)
        elif names := next(rounds, None):
            for name in names:
                message: Any = SimpleNamespace(data=name.encode())
                await own._heard(message)
        else:
            raise EOFError

    connection: Any = SimpleNamespace(publish=publish)
    own = Heartbeats(connection, cluster_of("shop", "a", three(), SECRET))
    with suppress(EOFError):
        asyncio.run(own._beat())
    return found


def test_a_node_stops_saying_so_before_a_stopped_node_counts_as_unreachable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(heartbeats, "BEAT_S", 0)
    monkeypatch.setattr(heartbeats, "time", SimpleNamespace(monotonic=lambda: 0.0))
    found = beats_that_hear_all(["abc"] * 10 + ["ab"] * 10)
    assert found[0] > MISSED_MAX
    assert 10 <= found[-1] < 10 + MISSED_MAX
