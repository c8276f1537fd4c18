"""Answers have a limit, whatever is in them, and the rest is asked for."""

from collections.abc import Iterator
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.client.link import Link
from pyesdb.wire.messages import ANSWER_BYTES_MAX
from tests.support.server.tools import serving

MB = 1 << 20
COUNT = 12


@pytest.fixture
def sizes(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The sizes of all messages that clients receive."""
    found: list[int] = []
    receive = Link.receive

    def noted(self: Link, data: bytes) -> None:
        found.append(len(data))
        receive(self, data)

    monkeypatch.setattr(Link, "receive", noted)
    return found


@pytest.fixture
def client(database: Any, sizes: list[int]) -> Iterator[Any]:
    for _ in range(COUNT // 2):
        database.store().append("s", [NewEvent("E", b"x" * (MB - 2000)) for _ in range(2)])
    database.store().append("s", [NewEvent("E", b"small") for _ in range(40)])
    with serving(database, open_to_all=True) as server, pyesdb.open(server.url()) as db:
        yield db


@pytest.mark.slow
def test_large_events_are_sent_in_messages_of_limited_size(client: Any, sizes: list[int]) -> None:
    store = client.store()
    wanted = list(range(COUNT + 40))
    for read in (
        store.read("s"),
        store.read_all(),
        store.read_all(select=select.everything),
        store.read("s", limit=1000),
    ):
        assert [event.version for event in read] == wanted
    assert [event.version for event in store.read("s", backwards=True)] == wanted[::-1]
    with store.follow() as follower:
        assert [follower.get(0).version for _ in wanted] == wanted
        assert follower.get(0) is None
    store.save_subscription("sub", select.everything, order="none", ack_timeout=60)
    with store.consume("sub") as consumer:
        for version in wanted:
            event = consumer.get(60)
            assert event.version == version
            consumer.nack(event, "park")
    assert [found.event.version for found in store.parked("sub")] == wanted
    assert store.replay_parked("sub") == len(wanted)
    with store.consume("sub") as consumer:
        again = [consumer.get(60) for _ in wanted[:50]]
    assert sorted(event.version for event in again) == wanted[:50]
    assert max(sizes) < ANSWER_BYTES_MAX + 100_000


def test_long_lists_are_sent_in_parts(database: Any, client: Any, sizes: list[int]) -> None:
    store = client.store()
    for number in range(7):
        store.record_snapshot("big", "s", number, b"y" * (MB - 10))
    found = store.list_snapshots()
    assert [len(snapshot.data) for snapshot in found] == [MB - 10] * 7
    assert max(sizes) < ANSWER_BYTES_MAX + 100_000
