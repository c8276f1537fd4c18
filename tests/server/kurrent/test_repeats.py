"""Events that are sent again, alone or in other batches."""

import asyncio
import signal
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from uuid import UUID

import pytest

import pyesdb
from tests.support.kurrent.overlapping import CALLS, Senders, append_numbers
from tests.support.kurrent.server import kurrent_server, official
from tests.support.server.http import http_client

pytestmark = pytest.mark.slow

kurrent = official()
errors = kurrent.exceptions
CONFLICT = errors.WrongCurrentVersionError, errors.ConsistencyChecksFailedError


@pytest.mark.parametrize("call", CALLS)
def test_repeated_events_are_recognized_individually(
    client: Any, native: pyesdb.Store, call: str
) -> None:
    append = partial(append_numbers, client, call)
    assert append([1, 2, 3], kurrent.StreamState.NO_STREAM) == 3
    assert append([2], metadata=b'{"trace": "2"}') == 2
    assert append([1, 2], kurrent.StreamState.EXISTS) == 2
    assert append([2], 0) == 2
    with pytest.raises(CONFLICT):
        append([3, 4])
    assert append([4, 3]) == 4
    for change in {"data": b"9"}, {"type": "Other"}:
        with pytest.raises(errors.KurrentDBClientError, match="has the id of a stored event"):
            append([2], **change)
        with pytest.raises(CONFLICT):
            append([2], 0, **change)
    assert [stored.data for stored in native.read_all()] == [b"1", b"2", b"3", b"4"]


@pytest.mark.long
def test_overlapping_batches_are_stored_once_despite_server_kills(tmp_path: Path) -> None:
    with (
        kurrent_server(tmp_path) as server,
        http_client(server.port, path="/api/v1/stores/default") as http,
        closing(Senders([http], [server.client])) as senders,
    ):
        for _ in range(2):
            senders.wait_for_progress()
            server.stop(signal.SIGKILL)
            server.start()
        senders.wait_for_progress()
        with server.open() as db:
            senders.check(db.store())


def test_an_append_that_was_stored_without_event_keys_is_recognized(tmp_path: Path) -> None:
    """A store has such appends from before machine version 4."""
    from pyesdb.server.kurrent import repeats

    def build(number: int, expected: Any, trace: int) -> list[pyesdb.Append]:
        event = pyesdb.NewEvent("E", id=UUID(int=number), metadata={"trace": trace})
        return [pyesdb.Append("a", [event], expected=expected)]

    async def run() -> None:
        async with pyesdb.open_async(tmp_path / "data", durability="os") as db:
            request = Mock(may_read=True, store=db.store())
            appends = [(1, pyesdb.StreamState.ANY), (2, pyesdb.StreamState.EXISTS), (3, 1)]
            for number, expected in appends:
                parts = build(number, expected, trace=0)
                await request.store.append_many(parts, command_id=repeats._derive_command_id(parts))
            for number, expected in appends:
                ends = await repeats.store_once(request, build(number, expected, trace=1))
                assert ends == [(number - 1, number)]
            with pytest.raises(pyesdb.WrongExpectedVersion):
                await repeats.store_once(request, build(4, 1, trace=0))

    asyncio.run(run())
