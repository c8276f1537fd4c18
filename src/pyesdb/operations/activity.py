"""The activity of all stores: samples of their statistics, and rates between two samples."""

from dataclasses import dataclass, field
from datetime import datetime
from time import monotonic

import pyesdb
from pyesdb.api.sync.database import backend_of
from pyesdb.model.calls.administration import ListClients, ListFigures
from pyesdb.model.durations import to_datetime
from pyesdb.model.results import ClientFigures, StoreFigures
from pyesdb.runtime.telemetry.clock import now_us


@dataclass(frozen=True)
class Sample:
    """The statistics of all stores, and of the server's clients, at one point in time."""

    stores: tuple[StoreFigures, ...]
    clients: tuple[ClientFigures, ...]
    time: datetime = field(default_factory=lambda: to_datetime(now_us()))
    clock: float = field(default_factory=monotonic)

    def rates(self, previous: Sample | None) -> dict[str, float]:
        """Return each store's appended events per second since an earlier sample."""
        if previous is None:
            return {}
        seconds = self.clock - previous.clock
        previous_counts = {store.store_id: store.appended for store in previous.stores}
        return {
            store.store_id: max(0, store.appended - previous_counts[store.store_id]) / seconds
            for store in self.stores
            if store.store_id in previous_counts
        }

    def calls(self, previous: Sample | None) -> dict[tuple[str, datetime], float]:
        """Return each client's calls per second, keyed by its address and connection time."""
        if previous is None:
            return {}
        seconds = self.clock - previous.clock
        previous_counts = {
            (client.address, client.connected): client.calls for client in previous.clients
        }
        return {
            key: (client.calls - previous_counts[key]) / seconds
            for client in self.clients
            if (key := (client.address, client.connected)) in previous_counts
        }


def sample(db: pyesdb.Database) -> Sample:
    """Sample the current statistics. This keeps no store open."""
    backend = backend_of(db)
    stores = backend.administer(ListFigures())
    return Sample(tuple(stores), tuple(backend.administer(ListClients())))
