"""Export, import (from files or KurrentDB) and copy the events of a local or remote `Store`.

These functions block. With asyncio use `await asyncio.to_thread(import_events, store, path)`.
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
from pyesdb.transfer.results import (
    ExportResult,
    ImportedGroup,
    ImportedStore,
    ImportResult,
    PreviewedEvent,
)
from pyesdb.transfer.tenants import import_tenants

__all__ = [
    "ExportResult",
    "ImportResult",
    "ImportedGroup",
    "ImportedStore",
    "InvalidExport",
    "PreviewedEvent",
    "SourceConflict",
    "SourceUnavailable",
    "TargetChanged",
    "TruncatedExport",
    "copy_events",
    "export_events",
    "import_events",
    "import_kurrentdb",
    "import_tenants",
    "position_from_kurrentdb",
]
