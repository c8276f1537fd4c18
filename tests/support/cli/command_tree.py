"""The names of all commands, and the documents that they print with --json."""

from collections.abc import Iterator

import click

from pyesdb.cli import main
from pyesdb.cli.commands.schema import find_json_output_types

ANSWERS = find_json_output_types(main)


def commands(group: click.Group, path: tuple[str, ...] = ()) -> Iterator[tuple[str, click.Command]]:
    for name, command in group.commands.items():
        if isinstance(command, click.Group):
            yield from commands(command, (*path, name))
        else:
            yield " ".join((*path, name)), command
