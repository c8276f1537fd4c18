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


def test_whole_appends_are_recognized_before_and_across_the_upgrade(tmp_path: Path) -> None:
    from pyesdb.server.kurrent.repeats import store_once

    request, exists = Mock(may_read=True), pyesdb.StreamState.EXISTS

    async def append(number: int, expected: Any, trace: int = 0) -> int | None:
        new = pyesdb.NewEvent("E", id=UUID(int=number), metadata={"trace": trace})
        return (await store_once(request, [pyesdb.Append("a", [new], expected=expected)]))[0][1]

    async def run() -> None:
        async with pyesdb.open_async(tmp_path / "data", durability="os") as db:
            request.store, request.handle.has_event_keys = db.store(), False
            with pytest.raises(pyesdb.WrongExpectedVersion):
                await append(2, exists)
            appends = [(1, pyesdb.StreamState.ANY), (2, exists), (3, 1)]
            for trace, has_keys in enumerate((False, False, True)):
                request.handle.has_event_keys = has_keys
                assert [await append(*each, trace) for each in appends] == [1, 2, 3]
                with pytest.raises(pyesdb.WrongExpectedVersion):
                    await append(4, 1)

    asyncio.run(run())
