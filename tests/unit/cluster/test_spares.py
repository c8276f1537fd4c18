"""Spare streams, and where a log without streams begins."""

from __future__ import annotations

from contextlib import closing
from types import SimpleNamespace
from typing import Any

from pyesdb.cluster.logs.replication import Replication
from pyesdb.cluster.logs.spares import KEPT, Spares, Streams
from pyesdb.cluster.placement import Placement
from pyesdb.log.periods import LogRecord
from pyesdb.model.errors import Unavailable
from pyesdb.node.replication import Spare
from tests.support.cluster.fake_stream import run, until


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


def test_only_a_store_that_was_never_written_begins_with_an_empty_file() -> None:
    rest: Any = None
    records: Any = SimpleNamespace(of={1: LogRecord(), 2: LogRecord(5, (), 40)}.get)
    with closing(Replication(rest, Placement("abc", "a", 3), rest)) as logs:
        logs._records = records
        assert [logs.first_entry(1), logs.first_entry(2)] == [1, 41]
