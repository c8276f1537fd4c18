"""Persistence module for the `eventsourcing` library 9.5: its applications, stored by PyESDB.

    PERSISTENCE_MODULE=pyesdb.eventsourcing
    PYESDB_DATA_DIR=shop-data           # or a server: PYESDB_URL=pyesdb://host

Each application has its own event store in that database, named after the application. Each
aggregate is a stream in that store. For the settings see docs/coming-from/eventsourcing.md.

Invariants: a tracking record and its events are in one transaction. A notification id is always a
position of the store. A store error is never reported as an empty result.
This package uses only public names of pyesdb.
"""

try:  # `eventsourcing` has DCB recorders since 9.5
    import eventsourcing.dcb.api  # noqa: F401  # pyright: ignore[reportUnusedImport]
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "pyesdb.eventsourcing needs the library eventsourcing, 9.5 or newer: "
        'pip install "pyesdb[eventsourcing]"',
        name=error.name,
    ) from error

from pyesdb.eventsourcing.aggregates import PyesdbAggregateRecorder
from pyesdb.eventsourcing.applications import PyesdbApplicationRecorder, PyesdbSubscription
from pyesdb.eventsourcing.datastore import PyesdbDatastore, PyesdbRecorder
from pyesdb.eventsourcing.dcb import PyesdbDCBRecorder, PyesdbDCBSubscription
from pyesdb.eventsourcing.factory import PyesdbFactory
from pyesdb.eventsourcing.snapshots import PyesdbSnapshotRecorder
from pyesdb.eventsourcing.tracking import PyesdbProcessRecorder, PyesdbTrackingRecorder

Factory = PyesdbFactory

__all__ = [
    "Factory",
    "PyesdbAggregateRecorder",
    "PyesdbApplicationRecorder",
    "PyesdbDCBRecorder",
    "PyesdbDCBSubscription",
    "PyesdbDatastore",
    "PyesdbFactory",
    "PyesdbProcessRecorder",
    "PyesdbRecorder",
    "PyesdbSnapshotRecorder",
    "PyesdbSubscription",
    "PyesdbTrackingRecorder",
]
