"""Lists the databases that share a URL, and follows the chain of restores among them.

A database *continues* its source if it was restored from the source's last state. If the source has
written a pack since, the two have diverged, and an operator must choose one.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from pyesdb.engine.shipping.bucket import open_bucket
from pyesdb.engine.shipping.objects import Index
from pyesdb.engine.shipping.report import STARTED_EMPTY
from pyesdb.engine.shipping.view import LOST_LOG, BucketView, has_lost_log
from pyesdb.engine.shipping.windows import format_second
from pyesdb.model.backup_folders import DATABASE_ID, BackedUpDatabase, BackupFolder, Lineage
from pyesdb.model.durations import to_datetime
from pyesdb.model.error_text import named
from pyesdb.model.errors import Corrupt, DatabaseNotFound, PyesdbError, RequestError

_STORES_SHOWN = 3


class Folder(NamedTuple):
    """The facts about a database's folder that decide which database to restore."""

    summary: BackedUpDatabase
    written: int
    lineage: Lineage
    has_base: bool
    has_changes: bool
    """Whether the database has shipped anything besides the first bases of its restored stores."""
    damage: str
    """Describes the lost objects of the folder's log; "" if it is intact."""
    incarnations: int
    """How many stores the folder has ever had, including removed and purged ones."""


def list_ids(url: str) -> list[str]:
    """The ids of the databases at a URL."""
    return sorted(filter(DATABASE_ID.fullmatch, open_bucket(url).folders()))


def choose_database(url: str, wanted: str | None) -> str:
    """The id of the database to read: `wanted`, or else the only one.

    Raises DatabaseNotFound if there is none, and RequestError with a list if it is unclear.
    """
    if not (ids := list_ids(url)):
        raise no_backup_error(url)
    if wanted is not None and wanted in ids:
        return wanted
    if len(ids) == 1 and wanted is None:
        return ids[0]
    problem = "several databases" if wanted is None else f"no database {wanted!r:.60}"
    raise ambiguous_url_error(url, problem, read_folders(url))


def choose_source(
    url: str,
    wanted: str | None,
    on_choice: Callable[[str], None],
    *,
    unused: str = "",
    resuming: str = "",
    follows_chain: bool = False,
) -> str:
    """Like `choose_database`, but skip the folders of databases that still await their restore.

    `unused` is the database to restore into, if its default store has no events. Its folder cannot
    show that, because a cluster writes entries even to an unused store. `resuming` is the target
    of a restore of everything, which may continue an unfinished restore from the same source.
    With `follows_chain`, `choose_latest` decides among several remaining databases. `on_choice`
    gets a warning for the operator if a database was chosen among several.
    """

    def awaits_restore(folder: Folder) -> bool:
        summary = folder.summary
        is_restoring = bool(folder.lineage.ancestors) and not summary.finished
        if is_restoring:
            return summary.database == resuming or not folder.has_changes
        is_unused = summary.empty or (summary.database == unused and not folder.damage)
        return is_unused and folder.incarnations <= 1

    if wanted is None and len(list_ids(url)) > 1:
        folders = list(iter_folders(url))
        sources = [folder for folder in folders if not awaits_restore(folder)]
        targets = [folder for folder in folders if folder.summary.database == resuming]
        own = [name for folder in targets for name in folder.lineage.ancestors]
        if len(sources) == 1 and (not own or sources[0].summary.database in (resuming, *own)):
            wanted = sources[0].summary.database
            on_choice(
                f"Reading database {describe(sources[0])}. The other databases at the URL are "
                "empty or unfinished."
            )
        elif follows_chain and any(folder.lineage.ancestors for folder in folders):
            skipped = resuming if all(map(awaits_restore, targets)) else ""
            latest = choose_latest(url, read_folders(url, skip=skipped), None)
            if latest and (not own or latest.summary.database in own):
                wanted = latest.summary.database
                on_choice(
                    f"Reading database {describe(latest)}, the last in the URL's chain of restores."
                )
    return choose_database(url, wanted)


def no_backup_error(url: str) -> DatabaseNotFound:
    """The error for a URL without any database."""
    return DatabaseNotFound(
        "There is no continuous backup at " + named("bucket_url", url) + ". Check the URL."
    )


def iter_folders(url: str, skip: str = "") -> Iterator[Folder]:
    """Read each database's folder at a URL, except `skip`. Raises Corrupt for a lost index."""
    for name in list_ids(url):
        if name != skip:
            view = BucketView(open_bucket(url, name)).refresh()
            damage = LOST_LOG if has_lost_log(view) else ""
            if view.lost:
                damage = f"The object {view.lost[0]} is missing or damaged"
            yield _to_folder(name, view.index, damage)


def _to_folder(name: str, index: Index, damage: str) -> Folder:
    lineage = index.catalog.lineage if index.catalog else Lineage()
    stores = {key: history for key, history in index.stores.items() if history.descriptions}
    existing = {key: history for key, history in stores.items() if history.exists_at(None)}
    spans = [span for history in stores.values() for span in history.spans]
    ids = sorted(history.descriptions[-1].store_id for history in existing.values())
    is_empty = len(stores) <= 1 and not damage and not any(span.end.seq for span in spans)
    is_finished = bool(spans)
    if lineage.ancestors:
        restored = [history for key, history in existing.items() if key < lineage.finished]
        is_finished = bool(lineage.finished) and all(history.spans for history in restored)
    has_changes = any(span.end.seq > span.bases[0].point.seq for span in spans) or any(
        0 < lineage.finished < key and history.spans for key, history in stores.items()
    )
    written = to_datetime(index.time) if index.time else None
    summary = BackedUpDatabase(name, tuple(ids), written, is_empty, is_finished)
    has_changes = has_changes or bool(damage)
    return Folder(summary, index.time, lineage, bool(spans), has_changes, damage, len(index.stores))


def read_folders(url: str, skip: str = "") -> list[Folder]:
    """Like `iter_folders`, with each database's successors, and the oldest write first."""
    folders = sorted(iter_folders(url, skip), key=lambda folder: folder.written)
    return [
        folder._replace(summary=replace(folder.summary, continued_by=_successors(folder, folders)))
        for folder in folders
    ]


def _successors(folder: Folder, folders: list[Folder]) -> tuple[str, ...]:
    """The databases that continue a folder, a direct successor first."""
    name = folder.summary.database
    return tuple(
        other.summary.database
        for other in sorted(folders, key=lambda other: len(other.lineage.ancestors))
        if other is not folder
        and other.summary.finished
        and other.lineage.ancestors.get(name, -1) >= folder.written
    )


def choose_latest(url: str, folders: list[Folder], wanted: str | None) -> Folder | None:
    """Choose the end of the restore chain; None if no database has a base. Raises RequestError.

    `wanted` limits the chain to that database, and to databases that a server has restored with the
    same value. So the option can stay in a configuration, and a second disaster loses nothing. If
    all these folders were deleted, the chain consists of that database's other successors.
    """
    names = {folder.summary.database for folder in folders}
    chain = [
        folder
        for folder in folders
        if wanted in (None, folder.summary.database) or wanted == folder.lineage.chosen
    ] or [folder for folder in folders if wanted in folder.lineage.ancestors]
    if wanted is not None and not chain:
        raise ambiguous_url_error(url, f"no database {wanted!r:.60}", folders)
    usable = [
        folder
        for folder in chain
        if folder.summary.finished
        or folder.has_changes
        or folder.summary.database == wanted
        or names.isdisjoint(folder.lineage.ancestors)
    ]
    ends = [folder for folder in usable if not _successors(folder, usable)]
    candidates = [folder for folder in ends if not folder.summary.empty]
    for folder in candidates:  # a lost pack can make a finished backup look unfinished
        if folder.damage and not (folder.summary.finished or folder.summary.database == wanted):
            raise Corrupt(
                f"{folder.damage} in the folder of database {describe(folder)}. Nothing was "
                "restored. Put back what is missing, or choose a database with --database. "
                "`pyesdb backup databases URL` lists them."
            )
    if len(candidates) > 1:
        raise ambiguous_url_error(url, "several databases with data of their own", folders)
    if not candidates:  # an empty database may have templates and tokens
        return next((folder for folder in reversed(ends) if folder.has_base), None)
    if not (candidates[0].summary.finished or candidates[0].summary.database == wanted):
        raise ambiguous_url_error(url, "only an unfinished backup, which lacks stores", folders)
    return candidates[0]


def choose_successor(url: str) -> Folder | None:
    """Like `choose_latest`, but None unless the URL has several folders and a recorded restore."""
    folders = read_folders(url) if len(list_ids(url)) > 1 else []
    if any(folder.lineage.ancestors for folder in folders):
        return choose_latest(url, folders, None)
    return None


def find_earlier_folder(url: str, index: Index, at: int) -> str:
    """The database that this one was restored from, if the time `at` is before that restore.

    Returns "" otherwise, or if that folder was deleted. Raises RequestError for another URL.
    """
    lineage = index.catalog.lineage if index.catalog else Lineage()
    times = [record.created for history in index.stores.values() for record in history.descriptions]
    source = max(lineage.ancestors, key=lineage.ancestors.__getitem__, default="")
    folders = [folder for folder in lineage.formers if folder.database == source]
    if not (folders and times) or at >= (lineage.started or min(times)):
        return ""
    if not any(folder.has_url(url) for folder in folders):
        raise _earlier_folder_error(
            source,
            "That backup is at another URL. To read it without the later purges, redactions and "
            f"revocations of tokens, specify --from URL --database {source}.",
        )
    return source if source in list_ids(url) else ""


def check_not_erased(
    source: str, index: Index, later: list[Index], at: int | None, ids: Collection[str] | None
) -> None:
    """Refuse to read the stores `ids` (None: all) if a `later` database may have erased one."""
    if ids is None:
        stores = [history for history in index.stores.values() if history.descriptions]
        ids = {history.descriptions[-1].store_id for history in stores if history.exists_at(at)}
    if erased := sorted({name for each in later for name in _select_erased(each, ids)}):
        raise _earlier_folder_error(
            source,
            f"That backup may have stores that were purged or erased since: {', '.join(erased)}. "
            "Complete their erasure there, or restore the other stores one at a time.",
        )


def _select_erased(index: Index, ids: Collection[str]) -> set[str]:
    """The `ids` that an erasure may concern. It also erases ids, so an unknown id counts too."""
    if not (erased := [history for history in index.stores.values() if history.erasure]):
        return set()
    finished = index.catalog.lineage.finished if index.catalog else 0
    restored = [history for key, history in index.stores.items() if key < finished]
    kept = {history.descriptions[0].store_id for history in restored if history.descriptions}
    kept -= {record.store_id for history in erased for record in history.descriptions}
    return set(ids) - kept


def _earlier_folder_error(source: str, reason: str) -> RequestError:
    return RequestError(
        f"That time is before this database was restored from database {source}. {reason} Nothing "
        "was restored."
    )


def describe_neighbour(own: BackupFolder) -> str:
    """Return a warning if an empty cluster's URL holds another database with data; else ""."""
    with suppress(PyesdbError):  # the credentials may reach only the database's own folder
        others = iter_folders(own.url, skip=own.database)
        if other := next((folder for folder in others if not folder.summary.empty), None):
            return (
                f"{STARTED_EMPTY}, but its bucket has the backup of database {describe(other)}. "
                "If a disk was lost, run `pyesdb store restore --from URL` against this cluster."
            )
    return ""


def ambiguous_url_error(url: str, problem: str, folders: list[Folder]) -> RequestError:
    """The error that lists the databases at a URL, and asks for one."""
    choices = "; ".join(map(describe, folders)) or "there is none"
    return RequestError(
        f"{url} has {problem}. Specify one by its whole id (--database): {choices}."
    )


def describe(folder: Folder) -> str:
    """A database's id, with the facts by which an operator recognizes it."""
    summary = folder.summary
    written = f"last written {format_second(folder.written)}" if folder.written else ""
    facts = list_stores(summary), written, "damaged" if folder.damage else state_of(summary)
    return f"{summary.database} ({', '.join(filter(None, facts))})"


def list_stores(summary: BackedUpDatabase) -> str:
    """Format the number of a database's stores, and their first ids."""
    count = len(summary.stores)
    first_ids = " ".join(summary.stores[:_STORES_SHOWN]) + " ..." * (count > _STORES_SHOWN)
    return f"{count:,} store{'s' * (count != 1)}: {first_ids}" if count else "no stores"


def state_of(summary: BackedUpDatabase) -> str:
    """Explain why a database is probably the wrong one to restore; "" if there is no reason."""
    if summary.continued_by:
        return f"continued by {summary.continued_by[0]}"
    return "empty" if summary.empty else "" if summary.finished else "unfinished"
