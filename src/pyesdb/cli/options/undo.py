"""The options with which a restore or a recovery undoes later erasures."""

import click

from pyesdb.model.continuous_backup import Undo, check_undo

undo_erasures_option = click.option(
    "--undo-erasures",
    is_flag=True,
    help="Bring back everything that was erased later. By default, it is erased again.",
)
undo_streams_option = click.option(
    "--undo-erasure-of",
    "undo_streams",
    metavar="STREAM",
    multiple=True,
    help="Bring back only this erased stream, without its redacted values (repeatable).",
)


def to_undo(undo_erasures: bool, undo_streams: tuple[str, ...]) -> Undo:
    """Combine both options."""
    if undo_erasures and undo_streams:
        raise click.UsageError("Specify --undo-erasures or --undo-erasure-of, not both.")
    return undo_erasures or check_undo(undo_streams)
