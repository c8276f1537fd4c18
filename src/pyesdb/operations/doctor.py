"""`doctor` diagnoses a database and its host system, and suggests remedies.

`doctor` only reads: no file is created or changed. The database may be in use, broken or
missing. Invariant: a problem is reported as a finding, never as an exception.
"""

import os
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import pyesdb
from pyesdb.model.error_text import Message, to_message
from pyesdb.opening import is_address
from pyesdb.operations.access import check_expiries
from pyesdb.operations.catalog import verify_catalog
from pyesdb.operations.continuous_backup import backup_status
from pyesdb.operations.diagnosis import Diagnosis, Finding, abridge
from pyesdb.operations.engine_checks import (
    check_keys,
    check_members,
    is_node_directory,
    list_node_files,
)
from pyesdb.operations.environment import (
    check_disk,
    check_environment,
    check_permissions,
    list_names,
)

WAL_LARGE = 256 << 20
LIMIT_HINT_FRACTION = 0.9
_OWN_NAMES = {"pyesdb.json", "stores", "locks", "trash", "drafts", "swap"}
_DEVICE = re.compile(r"(con|prn|aux|nul|com|lpt)[-_]?[0-9]*\Z")
_LIMITS = {"max_events": "events", "max_bytes": "bytes", "max_streams": "streams"}


def doctor(
    directory: str | os.PathLike[str] | pyesdb.Database | None = None,
    *,
    config: Mapping[str, Any] | str | os.PathLike[str] | None = None,
    environ: Mapping[str, str] | None = None,
    on_progress: Callable[[int, int], None] | None = None,
) -> Diagnosis:
    """Check a database and its host system.

    Args:
        directory: By default PYESDB_URL, then PYESDB_DATA_DIR. If there is none, or if it is the
            address of a server, only the system is checked. In the directory of a cluster node, the
            stores are not checked. To check the stores of a server or a cluster, pass the open
            `Database` instead. Its files and its system are then not checked.
        config: Passed to `open`, for the keys of encrypted stores.
        environ: The environment variables, by default `os.environ`.
        on_progress: Called with (stores done, stores total).

    Returns:
        The findings. Every problem is a finding, never an exception.
    """
    if isinstance(directory, pyesdb.Database):
        return Diagnosis(tuple(_check_open_database(directory, on_progress)))
    environ = os.environ if environ is None else environ
    target = directory or environ.get("PYESDB_URL") or environ.get("PYESDB_DATA_DIR")
    return Diagnosis(tuple(_run_checks(target, config, environ, on_progress)))


def _run_checks(
    target: str | os.PathLike[str] | None,
    config: Mapping[str, object] | str | os.PathLike[str] | None,
    environ: Mapping[str, str],
    on_progress: Callable[[int, int], None] | None,
) -> Iterator[Finding]:
    yield from check_environment(environ)
    if target is None:
        yield Finding(
            "database", "hint", "no database was checked",
            "name a directory, or set PYESDB_DATA_DIR",
        )  # fmt: skip
        return
    if is_address(target):  # the address is not shown, because it may contain a token
        yield Finding(
            "database", "hint", "the database was not checked, because the target is a server",
            "run doctor on the server's machine, with the data directory; to check only the "
            "stores, pass the open Database",
        )  # fmt: skip
        return
    base = Path(os.path.realpath(os.fspath(target)))
    if base.is_dir():
        yield from check_disk(base)
        yield from check_permissions(base)
        yield from _check_foreign_files(base)
        yield from _check_litestream(base)
        yield from check_members(base, _to_finding)
    if is_node_directory(base):
        yield Finding(
            "database", "hint", f"the stores were not checked, because {base} is a cluster node's",
            "through a running node, `pyesdb doctor --url ADDRESS` checks the stores, and "
            "`pyesdb cluster status` their replicas",
        )  # fmt: skip
        return
    try:
        with pyesdb.open(target, create=False, read_only=True, config=config) as db:
            yield from _check_database(db, base, on_progress)
    except pyesdb.DatabaseLocked as error:
        yield Finding(
            "database",
            "hint",
            str(error),
            "the stores were not checked: run doctor again when the database is free",
        )
    except pyesdb.PyesdbError as error:
        yield _to_finding("database", "it cannot be opened: " + to_message(error))


def _check_open_database(
    db: pyesdb.Database, on_progress: Callable[[int, int], None] | None
) -> Iterator[Finding]:
    """Run the checks that need no files, for the stores that the caller may see."""
    try:
        stores = db.list_stores()
    except pyesdb.PyesdbError as error:
        yield _to_finding("database", "its stores cannot be listed: " + to_message(error))
        return
    yield Finding(
        "database", "hint", "only the stores were checked",
        "for the other checks, run doctor on the database's machine, with the data directory",
    )  # fmt: skip
    yield from _check_spellings(stores)
    yield from _check_stores(db, stores, None, on_progress)


def _to_finding(area: str, message: str) -> Finding:
    what, advice = to_message(message).split_advice()
    return Finding(area, "problem", what, advice or "correct this, then run doctor again")


def _check_foreign_files(base: Path) -> Iterator[Finding]:
    own_names = _OWN_NAMES.union(list_node_files(base))
    names = [
        name
        for name in list_names(base)
        if name not in own_names and not name.startswith(".pyesdb")
    ]
    if names:
        yield Finding(
            "database", "hint", f"these files do not belong to pyesdb: {abridge(names)}",
            "keep other files elsewhere: a database's directory may be moved or erased as a whole",
        )  # fmt: skip


def _check_litestream(base: Path) -> Iterator[Finding]:
    """Detect Litestream by its folder, because the store's file itself may be unreadable."""
    stores, folder = base / "stores", ".store.db-litestream"
    names = [name for name in list_names(stores) if os.path.exists(stores / name / folder)]
    if names:
        yield Finding(
            "stores", "hint",
            f"Litestream replicates or has replicated {abridge(names)}: it writes pages without "
            "checksums, so calls raise Corrupt while it runs",
            f"stop Litestream, delete its folders {folder}, and use `pyesdb backup ship`",
        )  # fmt: skip


def _check_database(
    db: pyesdb.Database, base: Path, on_progress: Callable[[int, int], None] | None
) -> Iterator[Finding]:
    stores = db.list_stores(system=True)
    for problem in verify_catalog(db).problems:
        yield Finding("catalog", "problem", f"{problem.where}: {problem.what}", problem.advice)
    name = base if base.is_dir() else db  # an address may contain a token
    yield Finding("database", "ok", f"{name}: {len(stores) - 1:,} stores")
    yield from _check_directories(db, base, stores)
    yield from _check_spellings(stores)
    yield from check_keys(db, (store_id for store_id in stores if store_id[0] != "$"))
    yield from _check_backup(db)
    yield from check_expiries(db)
    yield from _check_stores(db, stores, base, on_progress)


def _check_stores(
    db: pyesdb.Database,
    stores: Mapping[str, pyesdb.StoreInfo],
    base: Path | None,
    on_progress: Callable[[int, int], None] | None,
) -> Iterator[Finding]:
    healthy_count = 0
    for done, (store_id, info) in enumerate(stores.items(), 1):
        findings = list(_check_store(db, info, is_in_use=not base)) if store_id[0] != "$" else []
        findings += _check_wal_size(base, store_id) if base else []
        healthy_count += not findings
        yield from findings
        if on_progress is not None:
            on_progress(done, len(stores))
    yield Finding("stores", "ok", f"{healthy_count:,} of {len(stores):,} stores without a finding")


def _check_backup(db: pyesdb.Database) -> Iterator[Finding]:
    """Report the shipper's last round. A stopped shipper is a hint until changes are overdue."""
    status = backup_status(db)
    lag = f"up to {status.lag:,.0f} s behind" if status.lag else "up to date"
    state = f"The bucket {status.url} is {lag}."
    if status.warning:
        what, advice = status.warning
        # A copy of a healthy directory is reported as healthy until its own changes are overdue.
        is_problem = status.overdue or (status.error and not status.copied)
        yield Finding("backup", "problem" if is_problem else "hint", f"{what} {state}", advice)
    elif status.url:
        yield Finding("backup", "ok", state)
    for notice in status.notices:
        what, _, advice = notice.rpartition(". ")
        yield Finding("backup", "hint", f"{what}." if what else advice, advice)


def _check_directories(
    db: pyesdb.Database, base: Path, stores: Mapping[str, pyesdb.StoreInfo]
) -> Iterator[Finding]:
    """Compare the directory with the catalog. Missing files are reported with their stores."""
    names = list_names(base / "stores")
    unknown = [name for name in names if name not in stores and not name.startswith(".")]
    if unknown:
        yield Finding(
            "database", "hint", f"the catalog does not know stores/{abridge(unknown)}",
            "open the database once for writing: it moves remains of a crash to the trash; if they "
            "stay, move them away",
        )  # fmt: skip
    drafts = [name for name in names if name.startswith(".")] + list_names(base / "drafts")
    if drafts:
        yield Finding(
            "database", "hint", f"{len(drafts):,} drafts of stores: {abridge(drafts)}",
            "a process is creating, restoring or copying stores; otherwise the next open removes "
            "them",
        )  # fmt: skip
    recoverable = {f"{trashed.store_id}.{trashed.incarnation}" for trashed in db.trash()}
    names = list_names(base / "trash")
    foreign = [name for name in names if ".unknown." in name]
    if foreign:
        yield Finding(
            "database", "hint", f"set aside, from another history: {abridge(foreign)}",
            "pyesdb never deletes these: check their contents, then delete them yourself",
        )  # fmt: skip
    expired = [name for name in names if name not in recoverable and name not in foreign]
    if expired:
        yield Finding(
            "database", "hint", f"expired in the trash: {abridge(expired)}",
            "open the database for writing: it erases them and frees their space",
        )  # fmt: skip


def _check_spellings(stores: Iterable[str]) -> Iterator[Finding]:
    """Report store ids that are easy to confuse."""
    by_spelling: dict[str, list[str]] = defaultdict(list)
    for store_id in stores:
        by_spelling[store_id.replace("_", "-")].append(store_id)
        if _DEVICE.match(store_id):
            yield Finding(
                "stores", "hint", f"{store_id!r} looks like a device name of Windows",
                "use another name if the directory may move there (copy_store)",
            )  # fmt: skip
    for names in by_spelling.values():
        if len(names) > 1:
            yield Finding(
                "stores", "hint", f"{abridge(names)} differ only by - and _",
                "choose one spelling: events written to the wrong one go unnoticed",
            )  # fmt: skip


def _check_store(
    db: pyesdb.Database, info: pyesdb.StoreInfo, *, is_in_use: bool
) -> Iterator[Finding]:
    """Check whether one store can be opened, and how close it is to its limits."""
    store_id = info.store_id
    has_failed = info.status is pyesdb.StoreStatus.FAILED
    if has_failed or info.status in (pyesdb.StoreStatus.RUNNING, pyesdb.StoreStatus.FROZEN):
        try:
            stats = db.store_stats(store_id)
        except pyesdb.StoreRemoved, pyesdb.NotFound:
            return  # removed meanwhile
        except pyesdb.PyesdbError as error:
            yield _report_open_failure(store_id, to_message(error), is_in_use=is_in_use)
            return
        if has_failed:  # the damage is in a part of the file that this check did not read
            yield _report_open_failure(store_id, to_message(info.reason), is_in_use=is_in_use)
        if stats.needs_rewrite:
            yield Finding(
                "stores", "hint", f"{store_id}: removed data waits for a rewrite of its file",
                f"run `pyesdb store scavenge {store_id} --rewrite`, which pauses its writes",
            )  # fmt: skip
        for setting, counter in _LIMITS.items():
            limit, value = getattr(info.config, setting), getattr(stats, counter)
            if limit is not None and value >= limit * LIMIT_HINT_FRACTION:
                yield Finding(
                    "stores", "hint",
                    f"{store_id} has {value:,} {counter} of {setting}={limit:,}",
                    "scavenge or raise the limit (update_store) before appends raise LimitExceeded",
                )  # fmt: skip
    else:
        yield Finding("stores", "hint", f"{store_id} is {info.status}: {info.reason}", "run again")


def _report_open_failure(store_id: str, reason: Message, *, is_in_use: bool) -> Finding:
    """Report a store that cannot be opened.

    `doctor` may be run without the keys on purpose, but a database that is in use needs them.
    """
    if reason.get("give_key") and is_in_use:
        what = f"{store_id} is encrypted, and the database was opened without its key"
        return Finding("stores", "problem", what, "start the server or the program with that key")
    if reason.get("give_key"):
        what = f"{store_id} is encrypted and was not checked: no key was given for it"
        return Finding(
            "stores", "hint", what, "provide the keys with config=, --config or PYESDB_CONFIG"
        )
    return _to_finding("stores", f"{store_id}: " + reason)


def _check_wal_size(base: Path, store_id: str) -> list[Finding]:
    """Report a write-ahead log that grows because a reader keeps an old snapshot open."""
    try:
        size = (base / "stores" / store_id / "store.db-wal").stat().st_size
    except OSError:
        return []
    if size < WAL_LARGE:
        return []
    what = f"{store_id}: its write-ahead log has {size >> 20:,} MiB"
    advice = "another program keeps a read transaction of this file open: end it"
    return [Finding("stores", "hint", what, advice)]
