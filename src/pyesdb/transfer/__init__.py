"""Events in and out: export to files, import from them, copy between stores.

Events can also be imported from KurrentDB. The functions take a local or a remote `Store`, and are
synchronous. With asyncio use `await asyncio.to_thread(import_events, store, path)`.
"""

from pyesdb.transfer.copying import copy_events
from pyesdb.transfer.errors import (
    InvalidExport,
    SourceConflict,
    SourceUnavailable,
    TargetChanged,
    TruncatedExport,
)
from pyesdb.transfer.exporting import export_events
from pyesdb.transfer.importing import import_events
from pyesdb.transfer.kurrent.importing import import_kurrentdb
from pyesdb.transfer.kurrent.positions import position_from_kurrentdb
from pyesdb.transfer.results import ExportResult, ImportedGroup, ImportResult

__all__ = [
    "ExportResult",
    "ImportResult",
    "ImportedGroup",
    "InvalidExport",
    "SourceConflict",
    "SourceUnavailable",
    "TargetChanged",
    "TruncatedExport",
    "copy_events",
    "export_events",
    "import_events",
    "import_kurrentdb",
    "position_from_kurrentdb",
]
