"""`pyesdb store ...`: backup, restore, copy."""

import os
import time
from collections.abc import Generator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click
from click import Context, Parameter
from msgspec import UNSET

import pyesdb
from pyesdb.cli import exits
from pyesdb.cli.commands.backup import at_option, choose_successor, database_id_option, format_as_of
from pyesdb.cli.failures import FailureReporter, warn, warn_of_near_misses
from pyesdb.cli.options.completion import complete_ids
from pyesdb.cli.options.selection import build_selector, selection_options
from pyesdb.cli.options.settings import (
    backup_options,
    current,
    database,
    database_options,
    is_remote,
)
from pyesdb.cli.options.values import DURATION, AsOf, warn_of_position
from pyesdb.cli.output import show
from pyesdb.cli.output import text as formats
from pyesdb.cli.output.documents import Backup, Copied, Restored
from pyesdb.cli.output.progress import progress
from pyesdb.model.continuous_backup import RestoredStore, is_bucket_url
from pyesdb.model.error_text import named
from pyesdb.model.names import SYSTEM, check_store_id

if TYPE_CHECKING:
    from pyesdb.engine.node.keyring import Keyring
    from pyesdb.operations import BackedUp
    from pyesdb.operations.restore_all import Outcome
    from pyesdb.operations.restore_plan import RestorePlan

KEEP = 7
_STALE = "The backup may lack the last events, because no majority of the nodes has confirmed it."
_PATH = click.Path(dir_okay=False)
_frozen_option = click.option(
    "--frozen",
    is_flag=True,
    help="Create the store frozen, so that workers do not repeat its deadlines and effects.",
)


@click.command(cls=show.JsonCommand, prints=Backup)
@click.argument("store_id", required=False, shell_complete=complete_ids)
@click.argument("path", required=False, type=_PATH)
@click.option("--all", "everything", is_flag=True, help="Back up every store into --dir.")
@click.option(
    "--dir",
    "directory",
    type=click.Path(file_okay=False),
    help="For --all: the directory for the backups.",
)
@click.option(
    "--keep",
    type=click.IntRange(min=1),
    metavar="N",
    help="For --all: how many backups of each store to keep. [default: 7]",
)
@click.option("--every", type=DURATION, help="For --all: repeat at this interval, until Ctrl-C.")
@backup_options
def backup(
    store_id: str | None,
    path: str | None,
    everything: bool,
    directory: str | None,
    keep: int | None,
    every: float | None,
) -> int:
    """Write the current state of a store into the new file PATH.

    The store stays in use meanwhile. With --all --dir DIRECTORY: every store, into
    DIRECTORY/<store>/, and a record of the templates and access tokens. Old backups are deleted,
    including backups of erased stores. If --data is the directory of a stopped cluster node, the
    command backs up that node's replica.
    """
    if everything:
        if store_id is not None or directory is None:
            raise click.UsageError("Use --all with --dir DIRECTORY, without STORE_ID and PATH.")
        return _back_up_all(directory, keep or KEEP, every)
    if store_id is None or path is None or any(o is not None for o in (directory, keep, every)):
        raise click.UsageError(
            "Specify STORE_ID and PATH, or --all --dir DIRECTORY with its options."
        )
    with _open_source() as db, progress(f"backing up {store_id}") as bar:
        info = db.backup_store(store_id, path, on_progress=bar.at)
    show.print_result(
        f"{info.store_id} up to position {info.position:,}: {info.bytes:,} bytes in {info.path}",
        Backup.of(info, store=info.store_id),
    )
    if info.stale:
        warn(_STALE)
    return exits.OK


@contextmanager
def _open_source() -> Generator[pyesdb.Database]:
    """Open the database to back up, which may be the directory of a stopped cluster node."""
    with ExitStack() as stack:
        try:
            db = stack.enter_context(database(read_only=True))
        except pyesdb.AccessDenied:
            if is_remote():
                raise
            from pyesdb.operations.cluster import open_stopped_node

            db = stack.enter_context(open_stopped_node(current().data, current().config))
        yield db


def _back_up_all(directory: str, keep: int, every: float | None) -> int:
    from pyesdb.operations import back_up

    while True:
        with _open_source() as db, progress("backing up") as bar:
            rows = back_up(db, directory, keep=keep, on_progress=bar.at)
            warning = _describe_catalog_omissions(db)
        for row in rows:
            _print_row(row)
        if any(row.info and row.info.stale and not row.error for row in rows):
            warn(_STALE)
        if warning:
            warn(warning)
        if missing := [row.store_id for row in rows if row.info is None]:
            names = ", ".join(missing[:5]) + (", ..." if len(missing) > 5 else "")
            summary = f"{len(missing):,} of {formats.plural(len(rows), 'store')} without a backup"
            click.echo(formats.printable(f"{summary}: {names}"), err=True)
        if every is None:
            return exits.FAILED if any(row.error for row in rows) else exits.OK
        time.sleep(every)


def _describe_catalog_omissions(db: pyesdb.Database) -> str:
    """Return a warning about catalog data that a backup through this server omits, or ""."""
    from pyesdb.operations.backup_catalog import summarize

    try:
        summary = summarize(db)
    except pyesdb.PyesdbError:  # the backup has already reported this error
        return ""
    if summary is None:
        return "Templates, access tokens and erasures are not recorded. Upgrade the server."
    if summary.tokens is None:
        return "Access tokens are not recorded. That needs the token of an administrator."
    return ""


def _print_row(row: "BackedUp") -> None:
    text = row.error or (f"{row.info.bytes:,} bytes in {row.info.path}" if row.info else "")
    show.print_result(
        f"{row.store_id}: {text}{' (unchanged)' if row.unchanged else ''}",
        Backup(
            store=row.store_id,
            path=None if row.info is None else row.info.path,
            position=None if row.info is None else row.info.position,
            deleted=row.deleted,
            error=row.error,
            unchanged=row.unchanged,
            stale=row.info is not None and row.info.stale,
        ),
    )


class _BackupSource(click.Path):
    """A directory, or the URL of a bucket."""

    def convert(
        self, value: str | os.PathLike[str], param: Parameter | None, ctx: Context | None
    ) -> str | bytes | os.PathLike[str]:
        return value if is_bucket_url(str(value)) else super().convert(value, param, ctx)


@click.command(cls=show.JsonCommand, prints=Restored)
@click.argument("path", required=False, type=click.Path(exists=True, dir_okay=False))
@click.option("--as", "as_", metavar="ID", help="Restore under this id. Default: the original id.")
@_frozen_option
@click.option(
    "--from",
    "directory",
    type=_BackupSource(exists=True, file_okay=False),
    metavar="DIRECTORY|URL",
    help="Instead of PATH: a directory of backups, or the bucket of a continuous backup.",
)
@click.option("--store", "store_id", metavar="ID", help="Restore only this store from the bucket.")
@at_option
@database_id_option
@click.option(
    "--each-latest",
    is_flag=True,
    help="Restore each store of a bucket to its own latest change, not all to one moment. One "
    "store may then have the effect of a change that another lacks.",
)
@click.option(
    "--dry-run",
    is_flag=True,
    help="Only print what would be restored, to which time, and how many bytes that reads.",
)
@database_options
def restore(
    path: str | None,
    as_: str | None,
    frozen: bool,
    directory: str | None,
    store_id: str | None,
    at: datetime | None,
    database_id: str | None,
    each_latest: bool,
    dry_run: bool,
) -> int:
    """Create a store from a backup, after verifying it. Nothing is overwritten.

    --from DIRECTORY restores the templates, the access tokens, and every store that `store backup
    --all` or `serve` has backed up there, except erased stores.

    --from URL restores them from a continuous backup, or only the store that --store names.
    --store without --from uses the database's own bucket.
    """
    from pyesdb.engine.sqlite.backup_format import read_manifest

    if frozen and path is None and store_id is None:
        raise click.UsageError("--frozen needs PATH or --store.")
    is_bucket = store_id is not None if directory is None else is_bucket_url(directory)
    if each_latest and (store_id is not None or not is_bucket):
        raise click.UsageError("--each-latest needs --from URL, without --store.")
    if is_bucket and path is None:
        if store_id is None and as_ is not None:
            raise click.UsageError("--as needs --store.")
        run = _plan_from_bucket if dry_run else partial(_restore_from_bucket, frozen=frozen)
        return run(directory, store_id, as_, at, database_id, each_latest=each_latest)
    if (store_id, at, database_id) != (None, None, None):
        raise click.UsageError(
            "--store, --at and --database need a continuous backup. Specify --from URL or --store "
            "ID, without PATH."
        )
    if (path is None) == (directory is None) or (directory is not None and as_ is not None):
        raise click.UsageError("Specify PATH, or --from DIRECTORY without --as.")
    if directory is not None:
        _check_has_backups(Path(directory))
    if dry_run:
        return _plan_from_files(path, directory, as_)
    if directory is None:
        original_id = read_manifest(Path(path or "")).store_id
        check_store_id(original_id if as_ is None else as_)  # before a database is created
        with database(create=True) as db:
            with progress("restoring") as bar:
                store = db.restore_backup(path or "", as_=as_, frozen=frozen, on_progress=bar.at)
            _print_restored(store)
            _warn_of_workers(store, original_id)
        return exits.OK
    return _restore_everything(Path(directory))


def _restore_from_bucket(
    url: str | None,
    store_id: str | None,
    as_: str | None,
    at: datetime | None,
    source: str | None,
    *,
    frozen: bool,
    each_latest: bool,
) -> int:
    from pyesdb import operations
    from pyesdb.engine.shipping.databases import choose_database

    if url is not None:
        source = choose_database(url, source)  # first, so that a wrong URL creates no directory
    if store_id is None:
        assert url is not None
        with database(create=True) as db, progress("restoring") as bar:

            def on_store(restored: RestoredStore) -> None:
                _print_restored(db.store(restored.store_id), restored)

            report = operations.restore_database(
                db,
                url,
                at=at,
                database=source,
                each_latest=each_latest,
                on_progress=bar.at,
                on_store=on_store,
            )
        _print_catalog(report.catalog, report.written)
        warn(*dict.fromkeys(text for store in report.stores for text in store.warnings))
        return _report_errors(report.errors)
    with database(create=url is not None) as db:
        with progress("restoring") as bar:
            restored = operations.restore_store(
                db,
                store_id,
                at=at,
                as_=as_,
                frozen=frozen,
                url=url,
                database=source,
                on_progress=bar.at,
            )
        _print_restored(db.store(restored.store_id), restored)
        _warn_of_workers(db.store(restored.store_id), store_id)
    warn(*restored.warnings)
    return exits.OK


def _warn_of_workers(store: pyesdb.Store, original: str) -> None:
    """Warn if a copy has the original store's subscriptions and is not frozen."""
    if (
        store.id != original
        and store.info().status is not pyesdb.StoreStatus.FROZEN
        and store.stats().subscriptions
    ):
        warn(
            f"Store {store.id} has the subscriptions of {original}, so workers that serve it "
            f"repeat their deadlines and effects. Run `pyesdb store freeze {store.id}` now, and "
            "use --frozen next time."
        )


def _check_has_backups(directory: Path) -> None:
    from pyesdb.operations.backup_files import backups_in, list_ids

    if not any(backups_in(directory, store_id) for store_id in list_ids(directory)):
        raise click.UsageError(
            f"{directory} has no backups. Specify the directory that was passed as --dir to `store "
            "backup`."
        )


def _restore_everything(directory: Path) -> int:
    from pyesdb.operations.restore_all import Restore

    errors: dict[str, pyesdb.PyesdbError] = {}
    with database(create=True) as db:
        work = Restore(db, directory)
        try:
            work.begin()
            for path in work.backups:
                try:
                    with progress("restoring") as bar:
                        store = work.restore_store(path, bar.at)
                    _print_restored(store)
                except pyesdb.PyesdbError as error:
                    errors[path.parent.name] = error
            work.finish()
        finally:  # even after an error, the operator must see which tokens are valid again
            _print_catalog(work.outcome, work.record and work.record.written)
            code = _report_errors(errors)
    return code


def _report_errors(errors: Mapping[str, pyesdb.PyesdbError]) -> int:
    """Print each store's error, and return the exit code. Restored stores share one line."""
    finished = {
        store_id: error
        for store_id, error in errors.items()
        if isinstance(error, pyesdb.StoreAlreadyExists) and not error.left_out
    }
    failures, as_json = FailureReporter(), current().json
    for store_id, error in errors.items():
        if store_id not in finished:  # these come first, so that they decide the exit code
            failures.add(error, store_id if as_json else "")
    for store_id, error in finished.items() if as_json else ():
        failures.add(error, store_id)
    if finished and not as_json:
        names = ", ".join(list(finished)[:5]) + (", ..." if len(finished) > 5 else "")
        text = f"An earlier run has already restored {formats.plural(len(finished), 'store')}: "
        failures.add(pyesdb.StoreAlreadyExists(text + named("already_restored", names)))
    return failures.code


@contextmanager
def _open_target() -> Generator[pyesdb.Database | None]:
    """Open the database of a dry run. Yields None if the restore would create it."""
    with ExitStack() as stack:
        db = None
        with suppress(pyesdb.DatabaseNotFound):
            db = stack.enter_context(database(read_only=True))
        yield db


def _load_local_keys() -> "Keyring | None":
    from pyesdb.operations.bucket_restore import load_keys

    return None if is_remote() else load_keys(current().config)


def _plan_from_bucket(
    url: str | None,
    store_id: str | None,
    as_: str | None,
    at: datetime | None,
    source: str | None,
    *,
    each_latest: bool,
) -> int:
    from pyesdb.operations.restore_plan import RestorePlan, plan_database, plan_store

    if url is not None:
        source = source or choose_successor(url)
    with database(read_only=True) if url is None else _open_target() as db:
        keys = _load_local_keys()
        if store_id is None:
            return _print_plan(
                plan_database(
                    db, url or "", at=at, database=source, keys=keys, each_latest=each_latest
                )
            )
        store = plan_store(db, store_id, at=at, as_=as_, url=url, database=source, keys=keys)
    return _print_plan(RestorePlan([store]))


def _plan_from_files(path: str | None, directory: str | None, as_: str | None) -> int:
    from pyesdb.operations.restore_plan import RestorePlan, plan_directory, plan_file

    with _open_target() as db:
        if directory is not None:
            return _print_plan(plan_directory(db, Path(directory), _load_local_keys()))
        return _print_plan(RestorePlan([plan_file(db, Path(path or ""), as_, _load_local_keys())]))


def _print_plan(plan: "RestorePlan") -> int:
    for store in plan.stores:
        subject = "templates and access tokens" if store.store_id == SYSTEM else store.store_id
        show.print_result(
            f"{subject} would be restored as of {store.reached.isoformat(timespec='seconds')}"
            + ("" if store.store_id == SYSTEM else f", from {store.bytes:,} bytes"),
            Restored(store=store.store_id, reached=store.reached, dry_run=True, bytes=store.bytes),
        )
    stores = formats.plural(sum(store.store_id != SYSTEM for store in plan.stores), "store")
    size = sum(store.bytes for store in plan.stores)
    show.say(f"Dry run: restoring {stores} reads up to {size:,} bytes. Nothing was changed.")
    warnings = [*plan.warnings, *(text for store in plan.stores for text in store.warnings)]
    warn(*dict.fromkeys(warnings))
    return _report_errors(plan.errors)


def _print_catalog(outcome: "Outcome", time: datetime | None) -> None:
    """List templates and tokens. Under --json they go to stderr, as stdout lists only stores."""
    as_json, written = current().json, time.isoformat(timespec="seconds") if time else ""

    def report(message: str, **fields: object) -> None:
        if as_json:
            click.echo(show.to_json({"code": "restored", **fields, "as_of": written}), err=True)
        else:
            click.echo(formats.printable(message))

    for name, settings in outcome.templates.items():
        report(f"template {name} is restored", template=name, settings=settings)
    for token in outcome.tokens:
        rights = f"may {','.join(token.may)} on {' '.join(token.stores)}"
        message = f"access token {token.name} is restored as of {written}: {rights}"
        until = f", until {formats.when(token.expires)}" if token.expires else ""
        report(
            message + until,
            token=token.name,
            stores=token.stores,
            may=token.may,
            expires=token.expires,
        )
    warn(*outcome.warnings)


def _print_restored(store: pyesdb.Store, rebuilt: RestoredStore | None = None) -> None:
    info, stats = store.info(), store.stats()
    show.print_result(
        f"{info.store_id} is {info.status}: {formats.plural(stats.events, 'event')} up to position "
        f"{stats.position:,}{format_as_of(rebuilt) if rebuilt else ''}",
        Restored.of(
            stats,
            store=info.store_id,
            incarnation=info.incarnation,
            status=info.status,
            reached=(rebuilt and rebuilt.reached) or UNSET,
            bytes=UNSET,
        ),
    )


@click.command(cls=show.JsonCommand, prints=Copied)
@click.argument("source", shell_complete=complete_ids)
@click.argument("target")
@click.option(
    "--as-of", type=AsOf(), metavar="WHEN", help="Copy the store as it was at a position or a time."
)
@_frozen_option
@selection_options
@database_options
def copy(source: str, target: str, as_of: int | datetime | None, frozen: bool) -> None:
    """Create the new store TARGET from SOURCE, or from a part of it.

    TARGET is a clone, an earlier state (--as-of), or a selection. A partial copy (--stream,
    --type...) has new versions and positions; ids and times stay.
    """
    selector = build_selector()
    with database() as db:
        if isinstance(as_of, int):
            warn_of_position(as_of, db.store_stats(source).position)
        store = db.copy_store(source, target, select=selector, as_of=as_of, frozen=frozen)
        stats = store.stats()
        warn_of_near_misses(db.store(source), selector, as_of=as_of)
        _warn_of_workers(store, source)
    show.print_result(
        f"{target} has {formats.plural(stats.events, 'event')} of {source}",
        Copied.of(stats, store=target, source=source),
    )


COMMANDS = (backup, restore, copy)
