"""Verifies the catalog (`$system`), and rebuilds it from the existing stores.

Every store depends on the catalog, which has no backup. Each store's file repeats its catalog
entry, except for the settings that only affect a process.
"""

from collections.abc import Callable, Mapping
from os import PathLike
from typing import Any

import pyesdb
from pyesdb.api.sync.database import backend_of
from pyesdb.embedded.target import resolve_unopened
from pyesdb.engine.node import rebuild
from pyesdb.engine.node.rebuild import Rebuilt
from pyesdb.engine.shipping.report import Report, read_report
from pyesdb.model.backup_folders import BackupFolder
from pyesdb.model.calls.administration import VerifyCatalog


def verify_catalog(
    db: pyesdb.Database, *, on_progress: Callable[[int, int], None] | None = None
) -> pyesdb.VerifyResult:
    """Verify the catalog, like `Store.verify`. The database stays in use.

    Args:
        db: An open database.
        on_progress: Called with (done, total).
    """
    return backend_of(db).administer(VerifyCatalog(), on_progress)


def rebuild_catalog(
    directory: str | PathLike[str] | None = None,
    *,
    config: Mapping[str, Any] | str | PathLike[str] | None = None,
) -> Rebuilt:
    """Rebuild a lost or damaged catalog from the existing stores.

    Stores keep their id, history (tokens and cursors stay valid), freeze, and the settings in their
    file. The trash stays as it is, and continuous backup stays on. Other settings and templates
    come from the old catalog as far as it is readable; otherwise they are reset to defaults.

    The audit starts again, and access tokens must be added again. If the old catalog shows that
    there were tokens, servers refuse clients until one is added. A damaged catalog is moved to
    `trash/`. After a crash there is no catalog, so call this again. The errors below change
    nothing.

    Args:
        directory: The database's directory.
        config: Provides the keys of encrypted stores, as in `open`.

    Raises:
        RequestError: The catalog is intact, or no store belongs to this database (pyesdb.json may
            be from another one).
        DatabaseLocked: The database is open.
        AccessDenied: A key is missing.
        NewerFormat: A newer release wrote a file.
        Unavailable: A store cannot be read now.
    """
    base, keys = resolve_unopened(directory, config)
    report = read_report(base) or Report(0)
    return rebuild.rebuild_catalog(base, keys, BackupFolder(report.url, report.folder))
