"""`pyesdb snapshot ...`: records, shows and deletes the snapshots of streams."""

import sys
from typing import Literal

import click

from pyesdb.cli.default_store import store_to_read
from pyesdb.cli.options.completion import complete_stream_names
from pyesdb.cli.options.settings import common_options, current, database
from pyesdb.cli.options.values import NUMBER, json_text, split_object
from pyesdb.cli.output import show
from pyesdb.cli.output.documents import Document, Snapshot


@click.group()
def snapshot() -> None:
    """Record and show snapshots of streams."""


@snapshot.command(cls=show.JsonCommand, prints=Snapshot)
@click.argument("source")
@click.argument("stream", shell_complete=complete_stream_names)
@click.argument("version", type=NUMBER)
@click.argument("payload", metavar="DATA")
@click.option("--metadata", default="{}", metavar="JSON", help="Metadata, a JSON object.")
@common_options
def record(source: str, stream: str, version: int, payload: str, metadata: str) -> None:
    """Store DATA as the state of STREAM at VERSION.

    DATA is JSON; - reads it from stdin. SOURCE names the program that computed it.
    """
    data = json_text(sys.stdin.buffer.read() if payload == "-" else payload, "DATA")
    metadata_fields = split_object(metadata, "--metadata")
    with database() as db:
        store = db.store(current().store)
        stored = store.record_snapshot(source, stream, version, data, metadata_fields)
    text = f"{source} of {stream} at version {version}"
    show.print_result(text, show.to_snapshot_document(stored))


@snapshot.command("show", cls=show.JsonCommand, prints=Snapshot)
@click.argument("source")
@click.argument("stream", shell_complete=complete_stream_names)
@click.option(
    "--version",
    type=NUMBER,
    metavar="N",
    help="The version of the snapshot. Default: the newest.",
)
@common_options
def show_one(source: str, stream: str, version: int | None) -> None:
    """Print the snapshot of a SOURCE and STREAM."""
    with database(read_only=True) as db:
        stored = store_to_read(db).read_snapshot(source, stream, version)
    document = show.to_snapshot_document(stored)
    show.print_list([document], ("field", "value"), show.fields_of(document).items())


@snapshot.command("list", cls=show.JsonCommand, prints=Snapshot)
@click.option("--source", help="Only snapshots of this source.")
@click.option("--stream", help="Only snapshots of this stream.")
@common_options
def list_snapshots(source: str | None, stream: str | None) -> None:
    """List the snapshots of a store."""
    with database(read_only=True) as db:
        snapshots = store_to_read(db).list_snapshots(source, stream)
    show.print_list(
        map(show.to_snapshot_document, snapshots),
        ("source", "stream", "version", "created", "bytes"),
        ((s.source, s.stream, s.version, s.created, len(s.data)) for s in snapshots),
    )


class SnapshotDeleted(Document):
    """A deleted snapshot. `version` is None if all versions were deleted."""

    source: str
    stream: str
    version: int | None
    deleted: Literal[True]


@snapshot.command(cls=show.JsonCommand, prints=SnapshotDeleted)
@click.argument("source")
@click.argument("stream", shell_complete=complete_stream_names)
@click.option(
    "--version",
    type=NUMBER,
    metavar="N",
    help="The version of the snapshot. Default: all versions.",
)
@common_options
def delete(source: str, stream: str, version: int | None) -> None:
    """Delete a snapshot of a SOURCE and STREAM, or all of them."""
    with database() as db:
        db.store(current().store).delete_snapshot(source, stream, version)
    show.print_result(
        f"{source} of {stream} is deleted",
        SnapshotDeleted(source=source, stream=stream, version=version, deleted=True),
    )
