"""`pyesdb backup`: continuous backup to a bucket."""

import os
import signal
import threading
from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING

import click

from pyesdb.cli import exits
from pyesdb.cli.failures import FailureReporter, print_log_warnings, report_warning
from pyesdb.cli.options.completion import store_ids
from pyesdb.cli.options.settings import current, database, database_options, directory_options
from pyesdb.cli.options.values import DURATION, Moment
from pyesdb.cli.output import show
from pyesdb.cli.output import text as formats
from pyesdb.cli.output.documents import BackupErased, BackupState, BackupTested, BackupWindow
from pyesdb.cli.output.progress import progress
from pyesdb.config.load import load
from pyesdb.model.durations import next_second
from pyesdb.platform.signals import TERMINATE, wait_interruptibly

if TYPE_CHECKING:
    from pyesdb.operations import BackupStatus, RestoredStore, RestoreReport

at_option = click.option(
    "--at",
    type=Moment(),
    help="The time to restore, in UTC unless it has a zone: 2026-01-31T14:02+01:00, or 14:02 for "
    "today. Default: the latest.",
)
database_id_option = click.option(
    "--database", "database_id", metavar="ID", help="If several databases share the URL: which one."
)


@click.group()
def backup() -> None:
    """Continuous backup to a bucket.

    A URL begins with s3://, gs://, az:// or file://. A server ships with `pyesdb serve --backup-to
    URL`, and `pyesdb store restore --from URL` restores.
    """


@backup.command(cls=show.JsonCommand, prints=BackupState)
@click.argument("bucket", metavar="URL")
@click.option("--once", is_flag=True, help="Ship all changes, then exit.")
@click.option("--every", type=DURATION, help="The interval of rounds. Default: backup_round.")
@click.option("--window", type=DURATION, help="How far back to keep. Default: backup_window.")
@directory_options
def ship(bucket: str, once: bool, every: float | None, window: float | None) -> int:
    """Back up a directory without a server, until SIGTERM or Ctrl-C.

    Other programs use the directory meanwhile. The last changes are shipped before the exit.
    """
    from pyesdb import operations

    if once and every is not None:
        raise click.UsageError("Use either --once or --every.")
    settings = load(current().config, os.environ)
    window_s: float = settings.process("backup_window") if window is None else window
    with database(local=True) as db:
        if once:
            operations.ship(db, bucket, window=window_s)
        else:
            round_s: float = settings.process("backup_round") if every is None else every
            with (
                print_log_warnings(),
                operations.shipping(db, bucket, every=round_s, window=window_s),
            ):
                _wait_for_signal()
        state = operations.backup_status(db)
    has_failed = bool(state.error or state.waiting)
    words = f"The bucket lacks changes. {state.error}" if has_failed else f"Shipped to {bucket}"
    show.print_result(words, BackupState.of(state))
    return exits.FAILED if has_failed else exits.OK


def _wait_for_signal() -> None:
    previous = signal.signal(TERMINATE, signal.default_int_handler)
    try:
        with suppress(KeyboardInterrupt):
            wait_interruptibly(threading.Event().wait, None)
    finally:
        signal.signal(TERMINATE, previous)


@backup.command(cls=show.JsonCommand, prints=BackupState)
@database_options
def status() -> int:
    """Show whether the bucket is up to date. The exit code is 1 if shipping fails."""
    from pyesdb import operations

    with database(read_only=True) as db:
        state = operations.backup_status(db)
    show.print_result(_describe_status(state), BackupState.of(state))
    return exits.FAILED if state.error else exits.OK


def _describe_status(state: "BackupStatus") -> str:
    if not state.url:
        return "Continuous backup is off."
    lag = f"is up to {state.lag:,.0f} s behind" if state.lag else "is up to date"
    shipper = "" if state.running else " No shipper is running."
    return f"The backup in {state.url} {lag}.{shipper} {state.error}".rstrip()


@backup.command("list", cls=show.JsonCommand, prints=BackupWindow)
@click.argument("store_id", required=False, shell_complete=store_ids)
@click.option("--from", "bucket", metavar="URL", help="Read this bucket, without a database.")
@database_id_option
@database_options
def list_(store_id: str | None, bucket: str | None, database_id: str | None) -> None:
    """List the times to which each store can be restored."""
    from pyesdb import operations

    if bucket is not None:
        windows = operations.backup_windows(bucket, store_id, database=database_id)
    else:
        with database(read_only=True) as db:
            windows = operations.backup_windows(db, store_id, database=database_id)
    if current().json:
        show.print_documents(BackupWindow.of(window, store=window.store_id) for window in windows)
        return
    rows: list[tuple[object, ...]] = []
    for window in windows:
        # Starts are rounded up, because a restore refuses a time just before a base.
        since = window.since and next_second(window.since)
        until = window.until and next_second(window.until)  # so that it includes the last change
        gaps = [
            f"{formats.when(start)} to {formats.when(next_second(end))}"
            for start, end in window.gaps
        ]
        times = since, until, ", ".join(gaps), window.removed
        rows.append((window.store_id, *times, window.problem))
    show.print_table(("store", "since", "last change", "gaps", "removed", "problem"), rows)


@backup.command("test", cls=show.JsonCommand, prints=BackupTested)
@click.argument("stores", metavar="[STORE_ID]...", nargs=-1, shell_complete=store_ids)
@click.option("--from", "bucket", metavar="URL", help="Read this bucket, without a database.")
@at_option
@database_id_option
@database_options
def verify(
    stores: tuple[str, ...], bucket: str | None, at: datetime | None, database_id: str | None
) -> int:
    """Test a restore. Each store is rebuilt in a temporary directory, verified and deleted."""
    from pyesdb import operations
    from pyesdb.operations.catalog_record import identity_of

    if bucket is None:
        with database(read_only=True) as db:
            bucket, database_id = operations.backup_status(db).url, database_id or identity_of(db)
        if not bucket:
            raise click.UsageError("This database has no continuous backup. Specify --from URL.")
    with progress("testing") as bar:
        report = operations.verify_restore(
            bucket,
            stores=stores or None,
            at=at,
            database=database_id,
            config=current().config,
            on_progress=bar.at,
        )
    for store in report.stores:
        words = f"{store.store_id} can be restored{as_of_suffix(store)}"
        show.print_result(words, BackupTested(store=store.store_id, reached=store.reached))
    return report_problems(report)


def as_of_suffix(store: "RestoredStore") -> str:
    """Return the suffix ", as of TIME" for a restored store, or "" if the time is unknown."""
    return f", as of {store.reached.isoformat(timespec='seconds')}" if store.reached else ""


def report_problems(report: "RestoreReport") -> int:
    """Print the warnings and errors of a restore, and return the exit code."""
    for warning in dict.fromkeys(text for store in report.stores for text in store.warnings):
        report_warning(warning, RuntimeWarning, as_json=current().json)
    failures = FailureReporter()
    for error in report.errors.values():
        failures.add(error)
    return failures.code


@backup.command(cls=show.JsonCommand, prints=BackupErased)
@click.argument("store_id", shell_complete=store_ids)
@click.option("--yes", is_flag=True, help="Do not ask.")
@database_options
def erase(store_id: str, yes: bool) -> int:
    """Delete a store's past from the bucket. Use it after a scavenge or a redaction.

    The store gets a new base, and cannot be restored to an earlier time. Removed stores with this
    id lose all their backups. The exit code is 1 if the bucket has not confirmed the erasure yet.
    """
    from pyesdb import operations

    show.confirm(f"Delete all earlier backups of {store_id} from the bucket?", yes=yes)
    with database() as db:
        is_erased = operations.erase_backups(db, store_id)
    words = f"The bucket has no earlier data of {store_id}."
    if not is_erased:
        words = f"The erasure is recorded. {formats.STILL_IN_BUCKET}"
    show.print_result(words, BackupErased(store=store_id, erased=is_erased))
    return exits.OK if is_erased else exits.FAILED


@backup.command(cls=show.JsonCommand, prints=BackupState)
@database_options
def stop() -> None:
    """Switch continuous backup off, so that the stores keep no journals.

    Stop the shipper first. The bucket keeps its content, and later purges do not reach it.
    """
    from pyesdb import operations

    with database() as db:
        operations.stop_shipping(db)
        state = operations.backup_status(db)
    show.print_result(_describe_status(state), BackupState.of(state))
