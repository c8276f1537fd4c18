"""`pyesdb stream ...`: inspect, delete, truncate and recover one stream, and set its retention."""

from typing import Any

import click

import pyesdb
from pyesdb.cli.commands.append import EXPECTED, Expected
from pyesdb.cli.default_store import store_to_read
from pyesdb.cli.failures import warn
from pyesdb.cli.options.completion import complete_stream_names
from pyesdb.cli.options.settings import common_options, current, database
from pyesdb.cli.options.values import parse_json, split_object
from pyesdb.cli.output import show
from pyesdb.cli.output import text as formats
from pyesdb.cli.output.documents import Document
from pyesdb.config.text import parse_lifetime
from pyesdb.model.results import stored_metadata
from pyesdb.model.summaries import describe_recovery
from pyesdb.model.views import view_of

_stream_argument = click.argument("name", metavar="STREAM", shell_complete=complete_stream_names)


@click.group()
def stream() -> None:
    """Inspect a stream, delete it, limit what it keeps."""


@view_of(pyesdb.StreamInfo, first=["stream", "state"])
class StreamInfo(Document):
    """Everything about a stream except its events; `max_age` in seconds."""


def _print_info(info: pyesdb.StreamInfo) -> None:
    document = StreamInfo.of(info, custom=show.format_metadata(stored_metadata(info)))
    rows = show.fields_of(document)
    for name in ("max_age", "max_count"):
        rows[name] = formats.setting(name, rows[name])
    show.print_list([document], ("field", "value"), rows.items())


@stream.command(cls=show.JsonCommand, prints=StreamInfo)
@_stream_argument
@common_options
def info(name: str) -> None:
    """Print everything about STREAM except its events."""
    with database(read_only=True) as db:
        _print_info(store_to_read(db).stream_info(name))


@stream.command(cls=show.JsonCommand, prints=StreamInfo)
@_stream_argument
@click.option("--expected", type=Expected(), default="any", metavar="STATE", help=EXPECTED)
@common_options
def delete(name: str, expected: pyesdb.ExpectedVersion) -> None:
    """Hide all events of STREAM. An append revives it, and its versions continue."""
    with database() as db:
        _print_info(db.store(current().store).delete_stream(name, expected=expected))


@stream.command(cls=show.JsonCommand, prints=StreamInfo)
@_stream_argument
@click.option("--expected", type=Expected(), default="any", metavar="STATE", help=EXPECTED)
@click.option("--missing-ok", is_flag=True, help="Also block a name that was never used.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@common_options
def tombstone(name: str, expected: pyesdb.ExpectedVersion, missing_ok: bool, yes: bool) -> None:
    """Delete STREAM permanently. Nothing can be appended to it again."""
    show.confirm(f"Delete stream {name} permanently?", yes=yes)
    with database() as db:
        store = db.store(current().store)
        _print_info(store.tombstone_stream(name, expected=expected, missing_ok=missing_ok))


@stream.command(cls=show.JsonCommand, prints=StreamInfo)
@_stream_argument
@click.option(
    "--before",
    type=click.IntRange(min=0),
    required=True,
    metavar="VERSION",
    help="The first version that stays visible.",
)
@common_options
def truncate(name: str, before: int) -> None:
    """Hide the events of STREAM below a version."""
    with database() as db:
        _print_info(db.store(current().store).truncate_stream(name, before_version=before))


@view_of(pyesdb.RecoveryResult)
class RecoveredStream(Document):
    """The number of events that are visible again, and the losses.

    `reclaimed` events were lost to a scavenge, and `expired` events are hidden by retention.
    """


@stream.command(cls=show.JsonCommand, prints=RecoveredStream)
@_stream_argument
@common_options
def recover(name: str) -> None:
    """Undo the last deletion, truncation or expiry of STREAM.

    The events keep their ids and positions, so no subscription receives them twice. This works
    until a scavenge removes them, or until an append revives the deleted stream. To undo an expiry,
    raise the limit first.
    """
    with database() as db:
        result = db.store(current().store).recover_stream(name)
    show.print_result(describe_recovery(result), RecoveredStream.of(result))
    warn(*result.warnings)


@stream.command(cls=show.JsonCommand, prints=StreamInfo)
@_stream_argument
@click.option("--max-age", metavar="DURATION|none", help="Hide events that are older than this.")
@click.option("--max-count", metavar="N|none", help="Hide all but the newest N events.")
@click.option("--custom", metavar="JSON|none", help="Your own metadata, a JSON object.")
@click.option(
    "--expected-revision",
    type=click.IntRange(min=0),
    metavar="N",
    help="Fail unless the metadata is at this revision.",
)
@click.option(
    "--missing-ok", is_flag=True, help="Set it even if STREAM was deleted or does not exist yet."
)
@common_options
def metadata(
    name: str, max_age: str | None, max_count: str | None, custom: str | None, **guards: Any
) -> None:
    """Set the retention of STREAM. Options not given stay unchanged; none clears a value."""
    changes: dict[str, Any] = {}
    if max_age is not None:
        changes["max_age"] = None if max_age == "none" else parse_lifetime(max_age, "--max-age")
    if max_count is not None:
        changes["max_count"] = None if max_count == "none" else parse_json(max_count, "--max-count")
    if custom is not None:
        changes["custom"] = None if custom == "none" else split_object(custom, "--custom")
    if not changes:
        raise click.UsageError("Specify --max-age, --max-count or --custom.")
    with database() as db:
        _print_info(db.store(current().store).set_stream_metadata(name, **changes, **guards))
