"""`pyesdb schema`: prints the JSON Schema of a command's --json output."""

import json
from pkgutil import resolve_name

import click
import msgspec

from pyesdb.cli.options.settings import NO_DATABASE, refuse_url
from pyesdb.cli.output.show import JsonCommand


def find_json_output_types(command: click.Command, *path: str) -> dict[str, type[msgspec.Struct]]:
    """Map the full name of each subcommand that has --json to the type of its document."""
    if isinstance(command, JsonCommand):
        kind = command.prints
        name = " ".join(path)
        variants = {f"{name} {option}": other for option, other in command.variants.items()}
        return {name: resolve_name(kind) if isinstance(kind, str) else kind} | variants
    documents: dict[str, type[msgspec.Struct]] = {}
    for name, child in sorted(getattr(command, "commands", {}).items()):
        documents |= find_json_output_types(child, *path, name)
    return documents


def _complete_command(context: click.Context, _: click.Parameter, word: str) -> list[str]:
    """Complete the next word of a command's name, such as "store" and then "list"."""
    prefix: tuple[str, ...] = context.params.get("command") or ()
    paths = [tuple(name.split()) for name in find_json_output_types(context.find_root().command)]
    candidates = {path[len(prefix)] for path in paths if path[: len(prefix)] == prefix != path}
    return sorted(candidate for candidate in candidates if candidate.startswith(word))


@click.command()
@click.argument("command", nargs=-1, required=True, shell_complete=_complete_command)
@refuse_url(NO_DATABASE)
def schema(command: tuple[str, ...]) -> None:
    """Print the JSON Schema of what COMMAND prints with --json.

    The schema describes one document. Commands with many results print one document per line.

    \b
    pyesdb schema store list
    """  # noqa: D301
    documents = find_json_output_types(click.get_current_context().find_root().command)
    name = " ".join(command)
    if name not in documents:
        raise click.UsageError(f"{name!r} has no schema. Choose from: {', '.join(documents)}")
    click.echo(json.dumps(msgspec.json.schema(documents[name]), indent=2, default=str))
