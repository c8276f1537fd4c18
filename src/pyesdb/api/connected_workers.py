"""Finds the workers that report to a database, for the calls that they would undo."""

from collections.abc import Callable
from itertools import batched

from pyesdb.api.backend import WatchedDatabase
from pyesdb.model.calls.browsing import ROWS_MAX
from pyesdb.model.calls.monitoring import DescribeWorkers, ListNodeWorkers, WorkerRow
from pyesdb.model.calls.worker_reports import WorkerIdentity
from pyesdb.model.errors import RequestError
from pyesdb.runtime.concurrency.blocking import result_of

type Matches = Callable[[WorkerRow | WorkerIdentity], bool]
_CONNECTED = "running", "silent"


async def find_workers(
    database: WatchedDatabase, store_ids: list[str], matches: Matches
) -> list[str]:
    """Name the matching workers that are connected, and may serve one of these stores."""
    try:
        return await _ask_server(database, store_ids, matches)
    except RequestError:  # the database is a directory
        return await _ask_process(database, store_ids, matches)


async def _ask_server(
    database: WatchedDatabase, store_ids: list[str], matches: Matches
) -> list[str]:
    overview = await result_of(database.administer(DescribeWorkers(limit=1)))
    rows = [row for row in overview.workers if row.state in _CONNECTED and matches(row)]
    # a worker that has just connected has not reported its stores yet
    serving_ids = {row.id for row in rows if store_ids and (row.is_partial or not row.stores)}
    for batch in batched(store_ids if rows else (), ROWS_MAX, strict=False):
        overview = await result_of(database.administer(DescribeWorkers(batch, limit=1)))
        serving_ids.update(row.id for row in overview.workers)
    return [_format_worker(row.name, row.host) for row in rows if row.id in serving_ids]


async def _ask_process(
    database: WatchedDatabase, store_ids: list[str], matches: Matches
) -> list[str]:
    node = await result_of(database.administer(ListNodeWorkers()))
    wanted_ids = set(store_ids)
    return [
        _format_worker(record.identity.name, record.identity.host)
        for record in node.workers
        if record.state in _CONNECTED and matches(record.identity) and wanted_ids
        if record.is_partial
        or not record.stores
        or any(store.store_id in wanted_ids for store in record.stores)
    ]


def _format_worker(name: str, host: str) -> str:
    return f"{name!r} on {host!r}" if host else repr(name)
