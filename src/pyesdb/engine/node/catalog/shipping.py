"""Continuous backup in the catalog: the stream `$backup`.

BackupStarted -> BackupStopped, and started again
BackupErasureRequested    the bucket must drop the past of some incarnations
"""

from pyesdb.engine.store.writing.journal import JournalSwitch
from pyesdb.model.durations import to_us
from pyesdb.model.events import RecordedEvent

STREAM = "$backup"
STARTED, STOPPED, ERASURE_REQUESTED = "BackupStarted", "BackupStopped", "BackupErasureRequested"


class ShippingState:
    """The state of the stream, as far as the catalog was read."""

    def __init__(self) -> None:
        self.version = -1
        self.url = ""
        """The address of the bucket; "" while continuous backup is off."""
        self.started = 0
        """When continuous backup was last turned on or off (us)."""
        self.journals = JournalSwitch()
        self.erasures: dict[int, int] = {}
        """The position of the newest request for an erasure, by incarnation."""
        self.erased_by_id: dict[str, set[int]] = {}
        """The incarnations that the requests for each store id have named."""

    def add(self, event: RecordedEvent) -> None:
        """Apply an event from the stream `$backup`."""
        if event.type == ERASURE_REQUESTED:
            requested = dict.fromkeys(event.json()["incarnations"], event.position)
            self.erasures = self.erasures | requested  # a copy, because readers take no lock
            store_id = event.json()["store"]
            self.erased_by_id[store_id] = {*self.erased_by_id.get(store_id, ()), *requested}
        elif event.type in (STARTED, STOPPED):
            self.url = event.json().get("url", "")
            self.started = to_us(event.created)
            self.journals.is_on = bool(self.url)
        self.version = event.version
