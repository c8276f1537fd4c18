"""Spare streams, and where a log without streams begins."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import pytest

from pyesdb.cluster.logs import spares as spares_module
from pyesdb.cluster.logs.replication import Replication
from pyesdb.cluster.logs.spares import BUSY_LIFE_US, KEPT, KEPT_MAX, LIFE_US, Spares, Streams
from pyesdb.cluster.placement import Placement
from pyesdb.log.periods import LogRecord, Period
from pyesdb.model.errors import Unavailable
from pyesdb.node.periods.source import StoreSource
from pyesdb.node.replication import Spare
from tests.support.cluster.fake_stream import run, until


@pytest.fixture(autouse=True)
def _refill_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spares_module, "_REFILL_S", 0.001)


def test_a_name_is_requested_once_even_if_the_answer_is_lost() -> None:
    """The first request may still arrive when the stream has been used and deleted."""
    requested: list[str] = []
    deleted: list[str] = []
    taken: list[Any] = []

    async def make(name: str) -> None:
        requested.append(name)
        if len(requested) <= KEPT + 1:
            raise Unavailable("no answer")

    async def is_usable(_: str) -> bool:
        return True

    async def delete(name: str) -> None:
        deleted.append(name)

    async def take_twice() -> None:
        spares = Spares(Streams(make, is_usable, delete), lambda: 0)
        for count in 1, 2:
            spares.take(taken.append)
            await until(lambda count=count: len(taken) == count)
        await until(lambda: len(spares._ready) == KEPT)
        await spares.close()

    run(take_twice)
    assert [type(found) for found in taken] == [Unavailable, Spare]
    assert len(set(requested)) == len(requested)
    assert set(deleted) == set(requested) - {taken[1].stream}


@pytest.mark.parametrize(
    ("is_stuck", "probe_s", "probes"),
    [
        (lambda number: number <= spares_module._MAKING_MAX + 7, 0.01, 0),
        (lambda number: number <= spares_module._MAKING_MAX + 2, 3600, 1),
        (lambda number: number % 3 == 0, 3600, 0),
    ],
    ids=["during an election", "and two after it", "every third"],
)
def test_stores_do_not_wait_for_requests_that_are_stuck(
    monkeypatch: pytest.MonkeyPatch, is_stuck: Callable[[int], bool], probe_s: float, probes: int
) -> None:
    """Requests to a server that has died get no answer, and they would fill all places."""
    monkeypatch.setattr(spares_module, "_PROBE_S", probe_s)
    requested: list[str] = []
    taken: list[Any] = []

    async def make(name: str) -> None:
        requested.append(name)
        if is_stuck(len(requested)):
            await asyncio.Event().wait()

    async def succeed(_: str) -> bool:
        return True

    async def take_many() -> None:
        spares = Spares(Streams(make, succeed, succeed), lambda: 0)
        for _ in range(20):
            spares.take(taken.append)
        for _ in range(probes):
            spares._request_if_waiting()
        await until(lambda: len(taken) == 20 and len(spares._ready) >= KEPT)
        await spares.close()

    run(take_many)
    assert {type(found) for found in taken} == {Spare}


def test_a_store_does_not_wait_for_requests_that_got_stuck_while_none_waited(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(spares_module, "_PROBE_S", 0.001)
    monkeypatch.setattr(spares_module, "_MAKING_MAX", KEPT)

    async def test() -> None:
        servers = Servers()
        await servers.wake(1)
        servers.makes = False
        await servers.wake(len(servers.spares._ready))
        await until(lambda: servers.spares._probe is None)
        servers.makes = True
        count = len(servers.taken)
        servers.spares.take(servers.taken.append)
        await until(lambda: len(servers.taken) > count)
        await servers.spares.close()

    run(test)


class Servers:
    """Streams in memory, and the spares of one node."""

    def __init__(self) -> None:
        self.streams: list[str] = []
        self.without_leader: set[str] = set()
        self.misplaced: set[str] = set()
        self.makes = True
        self.taken: list[Any] = []
        self.spares = Spares(Streams(self._make, self._is_usable, self._delete), lambda: 0)

    async def _make(self, name: str) -> None:
        if not self.makes:
            await asyncio.Event().wait()
        self.streams.append(name)

    async def _is_usable(self, name: str) -> bool:
        if name in self.without_leader:
            raise Unavailable("no answer")
        return name not in self.misplaced

    async def _delete(self, name: str) -> None:
        self.streams.remove(name)

    async def wake(self, count: int) -> None:
        """Take streams one after the other, each when the spares are complete again."""
        for total in range(len(self.taken) + 1, len(self.taken) + count + 1):
            self.spares.take(self.taken.append)
            await until(lambda total=total: len(self.taken) == total)
            await until(lambda: not self.spares._refilling)
            await until(lambda: not (self.makes and self.spares._tasks))


def test_spares_are_replaced_at_once_only_if_half_of_them_are_gone(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test() -> None:
        servers = Servers()
        await servers.wake(1)
        monkeypatch.setattr(spares_module, "_REFILL_S", 3600.0)
        requests = servers.spares._requests
        servers.spares.take(servers.taken.append)
        await until(lambda: len(servers.taken) == 2)
        assert servers.spares._requests == requests
        servers.spares.take(servers.taken.append)
        assert servers.spares._requests == requests + 2
        await until(lambda: len(servers.spares._ready) == KEPT)
        await servers.spares.close()
        assert servers.spares._refilling is None

    run(test)


def test_a_spare_is_kept_through_an_election(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new stream would need an election of the leader of all servers first."""
    monkeypatch.setattr(spares_module, "_AGAIN_S", 0.001)

    async def test() -> None:
        servers = Servers()
        await servers.wake(1)
        *silent, answering = servers.streams[1:]
        servers.makes, servers.without_leader = False, set(silent)
        await servers.wake(1)
        assert servers.taken[-1].stream == answering
        servers.spares.take(servers.taken.append)
        servers.without_leader.clear()
        await until(lambda: len(servers.taken) == 3)
        assert servers.taken[-1].stream in silent
        await servers.spares.close()
        assert set(servers.streams) == {one.stream for one in servers.taken}

    run(test)


def test_a_node_that_wakes_many_stores_keeps_more_spares_for_a_short_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(spares_module, "_RECENT_S", 3600.0)

    async def test() -> None:
        servers = Servers()
        await servers.wake(KEPT)
        assert [one.until for one in servers.spares._ready] == [LIFE_US] * KEPT
        await servers.wake(2 * KEPT_MAX)
        assert [one.until for one in servers.spares._ready] == [BUSY_LIFE_US] * KEPT_MAX
        assert not servers.spares.is_low()

        servers.misplaced = set(servers.streams)
        await servers.wake(1)
        assert servers.spares._kept() == KEPT  # more would be wasted, too
        servers.misplaced.clear()
        await servers.wake(KEPT_MAX)
        servers.makes = False
        await servers.wake(KEPT_MAX - 1)
        assert servers.spares.is_low()
        await servers.spares.close()

    run(test)


_OLD, _ENDED, _OTHER = Period("old", 0), Period("ended", 3), Period("other", 5)


@pytest.mark.parametrize(
    ("newer", "periods"),
    [
        (LogRecord(2, (_OLD, _ENDED), 5), ["old", "ended", "spare"]),
        (LogRecord(2, (_ENDED,), None), ["ended", "spare"]),
        (LogRecord(2, (_ENDED, _OTHER), None), []),
        (LogRecord(2, (_ENDED,), 5, b"another chain"), []),
    ],
    ids=["end", "deletion", "another period", "another history"],
)
def test_a_waking_store_keeps_its_stream_if_only_the_upkeep_changed_its_record(
    newer: LogRecord, periods: list[str]
) -> None:
    """Otherwise it would wait behind all other waking stores, once for each change."""
    written: list[LogRecord] = []
    returned: list[Spare] = []
    answers: list[Any] = []
    spare = Spare("spare", 1)

    def write(_: int, record: LogRecord, on_done: Any, _until: int) -> None:
        is_current = record.version == newer.version
        written.extend([record] * is_current)
        on_done(is_current)

    records: Any = SimpleNamespace(of=lambda _: newer, write=write)
    replication: Any = SimpleNamespace(
        take_spare=lambda _, on_taken: on_taken(spare),
        return_spare=lambda _, unused: returned.append(unused),
    )
    rest: Any = SimpleNamespace(incarnation=1, applier=SimpleNamespace(chain_after=lambda _: b"c"))
    source = StoreSource(records, replication, rest, rest)
    source.runtime = rest
    source.open(LogRecord(1, (_OLD, _ENDED), None), 5, answers.append)
    assert [period.stream for record in written for period in record.periods] == periods
    assert (returned, answers) == ([] if periods else [spare], [None])


def test_only_a_store_that_was_never_written_begins_with_an_empty_file() -> None:
    rest: Any = None
    records: Any = SimpleNamespace(of={1: LogRecord(), 2: LogRecord(5, (), 40)}.get)
    with closing(Replication(rest, Placement("abc", "a", 3), rest)) as logs:
        logs._records = records
        assert [logs.first_entry(1), logs.first_entry(2)] == [1, 41]
