"""`pyesdb redact`: replace values inside stored events."""

from collections.abc import Sequence
from functools import partial
from typing import BinaryIO

import click
import msgspec

import pyesdb
from pyesdb.cli.default_store import store_to_read
from pyesdb.cli.failures import print_warnings
from pyesdb.cli.options.selection import build_selector, selection_options
from pyesdb.cli.options.settings import common_options, current, database
from pyesdb.cli.output import show
from pyesdb.cli.output.documents import Document
from pyesdb.cli.output.progress import progress
from pyesdb.cli.output.text import describe_read_models
from pyesdb.model.formats.encoding import json_problem
from pyesdb.model.summaries import describe_redaction, format_preview
from pyesdb.model.views import view_of


@view_of(pyesdb.RedactionResult, omit=["preview"])
class Redacted(Document):
    """How many of the selected events were changed, or would be. `paths` counts them by path."""

    store: str
    dry_run: bool


@click.command(cls=show.JsonCommand, prints=Redacted)
@click.argument("positions", nargs=-1, type=click.IntRange(min=1), metavar="[POSITION]...")
@selection_options
@click.option("--all", "everything", is_flag=True, help="All events of the store.")
@click.option(
    "--set",
    "data_pairs",
    multiple=True,
    metavar="PATH=VALUE",
    help="A new value in the data: JSON, or else a text (repeatable).",
)
@click.option(
    "--set-metadata",
    "metadata_pairs",
    multiple=True,
    metavar="PATH=VALUE",
    help="A new value in the metadata (repeatable).",
)
@click.option(
    "--whole-data",
    type=click.File("rb"),
    metavar="FILE",
    help="Replace all data of one event with this file; - is stdin.",
)
@click.option("--reason", default="", help="For the audit. Only --dry-run may omit it.")
@click.option("--keep-snapshots", is_flag=True, help="Keep snapshots that cannot be rebuilt.")
@click.option("--missing-ok", is_flag=True, help="Allow a path that no selected event has.")
@click.option("--elsewhere-ok", is_flag=True, help="Allow an old value to stay in its event.")
@click.option("--dry-run", is_flag=True, help="Show what would change.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@common_options
def redact(
    positions: Sequence[int],
    *,
    everything: bool,
    data_pairs: Sequence[str],
    metadata_pairs: Sequence[str],
    whole_data: BinaryIO | None,
    reason: str,
    keep_snapshots: bool,
    missing_ok: bool,
    elsewhere_ok: bool,
    dry_run: bool,
    yes: bool,
) -> None:
    """Replace values inside stored events. Only a restore can undo this.

    A PATH has dots between its keys, and * matches every key or element. The store needs the
    setting allow_redaction. Afterwards, `pyesdb store scavenge --rewrite` erases the old bytes.
    """
    selector = build_selector()
    if bool(positions) + (selector is not None) + everything != 1:
        raise click.UsageError("Specify either positions, or filters such as --tag, or --all.")
    if not (data_pairs or metadata_pairs or whole_data):
        raise click.UsageError("Specify --set, --set-metadata or --whole-data.")
    if not (reason or dry_run):
        raise click.UsageError("Specify --reason for the audit, such as a ticket number.")
    if selector is None:
        selector = pyesdb.select.everything
    data, metadata = _parse_pairs(data_pairs), _parse_pairs(metadata_pairs)
    with database() as db:
        store = store_to_read(db)
        run = partial(
            store.redact,
            positions or selector,
            data=data,
            metadata=metadata,
            whole_data=whole_data and whole_data.read(),
            reason=reason,
            keep_snapshots=keep_snapshots,
            missing_ok=missing_ok,
            elsewhere_ok=elsewhere_ok,
        )
        printed_warnings: Sequence[str] = ()
        if not dry_run and show.will_prompt(yes=yes) and (preview := run(dry_run=True)).events:
            _print_result(store.id, preview, dry_run=True)
            print_warnings(printed_warnings := preview.warnings)
            show.confirm("Replace these values permanently?", yes=yes)
        with progress(f"redacting {store.id}") as bar:
            result = run(dry_run=dry_run, on_progress=bar.at)
    _print_result(store.id, result, dry_run=dry_run)
    if result.events and not dry_run:
        show.say(describe_read_models(store.id))
    print_warnings(warning for warning in result.warnings if warning not in printed_warnings)


def _parse_pairs(pairs: Sequence[str]) -> dict[str, object]:
    values: dict[str, object] = {}
    for pair in pairs:
        path, separator, value = pair.partition("=")
        if not separator or path in values:
            raise click.UsageError(f"Specify the path {path!r:.80} once, as PATH=VALUE.")
        encoded = value.encode(errors="surrogateescape")
        values[path] = value if json_problem(encoded) else msgspec.Raw(encoded)
    return values


def _print_result(store_id: str, result: pyesdb.RedactionResult, *, dry_run: bool) -> None:
    if current().json:
        show.line(Redacted.of(result, store=store_id, dry_run=dry_run))
        return
    if dry_run:
        show.say(*format_preview(result))
    show.say(describe_redaction(result, dry_run=dry_run))
