"""Reads from the catalog's streams what its fold does not keep."""

from collections.abc import Iterator

from pyesdb.engine.node.catalog import catalog as c
from pyesdb.engine.node.catalog.ancestors import Ancestors
from pyesdb.engine.store.reading.read import AllRead
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.model.calls import queries as q
from pyesdb.model.events import RecordedEvent
from pyesdb.model.selectors import select


def read_events(system: StoreRuntime, stream: str, after: int = 0) -> Iterator[RecordedEvent]:
    """Yield the events of a stream after a position, the newest first."""
    read = AllRead(
        system, q.ReadAll(after, select=select.stream(stream), backwards=True, system=True)
    )
    events = read.open()
    while events:
        yield from events
        events = read.next_page()


def read_histories(system: StoreRuntime, store_id: str) -> dict[int, Ancestors]:
    """Return `Record.histories` for each incarnation that has had an id, even an erased one."""
    events = read_events(system, c.store_stream(store_id))
    records = (c.build_first_record(store_id, event, event.json()) for event in events)
    return {record.incarnation: record.histories for record in records if record is not None}
