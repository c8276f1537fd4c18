"""Finds the folders at a database's URL that share its data, even if its catalog lacks them.

Two databases are *relatives* if one was restored from the other, or both from a third one. A
restore changes incarnations, so only the recorded lineage distinguishes a relative from an
unrelated database that uses the same store ids.
"""

from collections.abc import Container, Iterator
from contextlib import suppress
from typing import NamedTuple

from pyesdb.engine.shipping import folding, objects
from pyesdb.engine.shipping.bucket import Bucket, DamagedObjectError, open_bucket
from pyesdb.engine.shipping.databases import list_ids
from pyesdb.engine.shipping.view import HEADER_BYTES, BucketView, has_lost_log
from pyesdb.model.backup_folders import BackupFolder, Lineage
from pyesdb.model.error_text import SEE_ERRORS
from pyesdb.model.errors import AccessDenied, PyesdbError


class Relative(NamedTuple):
    """A relative's folder, with the time of its last pack."""

    folder: BackupFolder
    written: int
    lineage: Lineage


def _list_other_folders(own: BackupFolder) -> list[BackupFolder]:
    with suppress(AccessDenied):  # the credentials may reach only the database's own folder
        return [BackupFolder(own.url, name) for name in list_ids(own.url) if name != own.database]
    return []


def _read_relative(folder: BackupFolder, own: BackupFolder, lineage: Lineage) -> Relative | None:
    """Read a relative's folder; None if the folder is unrelated or access is denied."""
    with suppress(AccessDenied):
        written, other = _read_last_state(open_bucket(folder.url, folder.database))
        sources = {folder.database, *other.ancestors, *(each.database for each in other.formers)}
        if not sources.isdisjoint({own.database, *lineage.ancestors}):
            return Relative(folder, written, other)
    return None


def _read_last_state(bucket: Bucket) -> tuple[int, Lineage]:
    """Return a folder's last write time and its lineage, from the last packs if possible."""
    matches = filter(None, map(objects.PACK_NAME.fullmatch, sorted(bucket.names(objects.LOG))))
    with suppress(DamagedObjectError):
        packs = [
            objects.decode(name, b"".join(bucket.read(name, HEADER_BYTES)), objects.Pack)
            for name in {match[1]: match[0] for match in matches}.values()
        ]
        if (last := max(packs, key=lambda pack: pack.time, default=None)) and last.catalog:
            return last.time, last.catalog.lineage
    index = BucketView(bucket).refresh().index
    return index.time, index.catalog.lineage if index.catalog else Lineage()


def find_copies(
    own: BackupFolder, lineage: Lineage, ids: set[str]
) -> Iterator[tuple[BackupFolder, str | PyesdbError]]:
    """Yield each relative that may have a store with one of `ids`, with the store's id there.

    For an unreadable folder, the error is yielded instead of an id.
    """
    for folder in _list_other_folders(own):
        try:
            if _read_relative(folder, own, lineage) is None:
                continue
            view = BucketView(open_bucket(folder.url, folder.database)).refresh()
            store_ids = find_ids(view, ids)
        except PyesdbError as error:
            yield folder, error
            continue
        yield from ((folder, store_id) for store_id in sorted(store_ids))


def find_ids(view: BucketView, ids: set[str]) -> set[str]:
    """The newest ids of the stores in a folder that have, or may have, had one of `ids`."""
    if store_ids := set(view.find_stores(ids).values()):
        return store_ids
    may_have = view.lost or objects.VERSIONED in view.names or folding.is_erasing(view)
    return ids if may_have or has_lost_log(view) else set()


def describe_successors(own: BackupFolder, written: int = 0) -> dict[str, str]:
    """Map each database that continues a folder as of `written` to a warning for its reader."""
    warnings: dict[str, str] = {}
    with suppress(PyesdbError):  # the folder itself may be readable
        for folder in _list_other_folders(own):
            with suppress(PyesdbError):
                _, other = _read_last_state(open_bucket(folder.url, folder.database))
                if other.finished and other.ancestors.get(own.database, -1) >= written:
                    warnings[folder.database] = (
                        f"Database {folder.database} continues this backup. A restore from here "
                        "does not apply its purges, redactions and revocations of tokens. Repeat "
                        f"them afterwards, or specify --database {folder.database}."
                    )
    return warnings


def describe_splits(
    own: BackupFolder, lineage: Lineage, since: int, skip: Container[str] = ()
) -> tuple[str, ...]:
    """Return a warning for each diverged relative, except `skip`. Raises if the listing fails.

    A database with the same source counts only if it has written after the time `since`.
    """
    notices: list[str] = []
    for folder in (other for other in _list_other_folders(own) if other.database not in skip):
        with suppress(PyesdbError):  # another database's damage is not a fault of this backup
            relative = _read_relative(folder, own, lineage)
            if relative and (fact := _describe_split(relative, own, lineage, since)):
                notices.append(
                    f"Database {folder.database} {fact}. Both may be in use, and their data may "
                    f"differ. Move one of them to another URL. {SEE_ERRORS}"
                )
    return tuple(notices)


def _describe_split(other: Relative, own: BackupFolder, lineage: Lineage, since: int) -> str:
    if own.database in other.lineage.ancestors:
        return "was restored from this database's backup, and continues it at the same URL"
    if (restored := lineage.ancestors.get(other.folder.database)) is not None:
        fact = "has backed up further changes since this database was restored from it"
        return fact if other.written > restored else ""
    if other.written > since and not other.lineage.ancestors.keys().isdisjoint(lineage.ancestors):
        return "was restored from the same source as this database, and backs up to the same URL"
    return ""
