"""`pyesdb completion`: the script that completes command lines in a shell."""

import os

import click
from click.shell_completion import get_completion_class

from pyesdb.cli.options.settings import NO_DATABASE, refuse_url

SHELLS = ("bash", "zsh", "fish")


@click.command()
@click.argument("shell", type=click.Choice(SHELLS), required=False)
@refuse_url(NO_DATABASE)
def completion(shell: str | None) -> None:
    """Print the script that completes `pyesdb` in a SHELL.

    Without SHELL: the script for the login shell of this user.

    \b
    bash  eval "$(pyesdb completion bash)"      in ~/.bashrc
    zsh   eval "$(pyesdb completion zsh)"       in ~/.zshrc
    fish  pyesdb completion fish | source       in ~/.config/fish/config.fish
    """  # noqa: D301
    name = shell or os.path.basename(os.environ.get("SHELL", ""))
    completion_class = get_completion_class(name) if name in SHELLS else None
    if completion_class is None:
        raise click.UsageError(f"Specify the shell: {', '.join(SHELLS)}")
    root = click.get_current_context().find_root().command
    click.echo(completion_class(root, {}, "pyesdb", "_PYESDB_COMPLETE").source())
