"""`pyesdb schema`: the JSON Schema of what a command prints under --json."""

import json
from pkgutil import resolve_name

import click
import msgspec

from pyesdb.cli.options.settings import NO_DATABASE, refuse_url
from pyesdb.cli.output.show import JsonCommand


def documents_of(command: click.Command, *path: str) -> dict[str, type[msgspec.Struct]]:
    """The document of each command below this one that has --json, by the command's full name."""
    if isinstance(command, JsonCommand):
        kind = command.prints
        return {" ".join(path): resolve_name(kind) if isinstance(kind, str) else kind}
    documents: dict[str, type[msgspec.Struct]] = {}
    for name, child in sorted(getattr(command, "commands", {}).items()):
        documents |= documents_of(child, *path, name)
    return documents


def _names(context: click.Context, _: click.Parameter, word: str) -> list[str]:
    """The words that can come next: for "store list", first "store"."""
    before: tuple[str, ...] = context.params.get("command") or ()
    paths = [tuple(name.split()) for name in documents_of(context.find_root().command)]
    found = {path[len(before)] for path in paths if path[: len(before)] == before != path}
    return sorted(each for each in found if each.startswith(word))


@click.command()
@click.argument("command", nargs=-1, required=True, shell_complete=_names)
@refuse_url(NO_DATABASE)
def schema(command: tuple[str, ...]) -> None:
    """Print the JSON Schema of what COMMAND prints with --json.

    The schema is that of one document. Commands with many results print one document per line.

    \b
    pyesdb schema store list
    """  # noqa: D301
    documents = documents_of(click.get_current_context().find_root().command)
    name = " ".join(command)
    if name not in documents:
        raise click.UsageError(f"{name!r} has no schema. Choose from: {', '.join(documents)}")
    click.echo(json.dumps(msgspec.json.schema(documents[name]), indent=2, default=str))
