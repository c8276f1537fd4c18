"""`manage.py pyesdb`: the command line, with Django set up and the project's database."""

import os
import sys
from argparse import REMAINDER, ArgumentParser
from collections.abc import Generator, Mapping
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from pyesdb.cli import main
from pyesdb.django.databases import refuse_unprotected_test
from pyesdb.django.settings import read_settings
from pyesdb.opening import is_address


class Command(BaseCommand):
    """Passes its arguments to `pyesdb`."""

    help = "Runs a command of pyesdb, such as `work orders.worker:worker`, on settings.PYESDB."

    def add_arguments(self, parser: ArgumentParser) -> None:
        """See `BaseCommand`."""
        parser.add_argument(
            "args", nargs=REMAINDER, metavar="COMMAND", help="Omit it to list the commands."
        )

    def handle(self, *args: str, **options: Any) -> None:
        """Run the command. An exit code other than 0 becomes a CommandError with that code."""
        words = _remove_django_options(args) or ["--help"]
        try:
            with (
                _environment(_to_variables(words)),
                redirect_stdout(options.get("stdout") or sys.stdout),
                redirect_stderr(options.get("stderr") or sys.stderr),
            ):
                main(words, "manage.py pyesdb")
        except SystemExit as end:
            if not isinstance(end.code, int):
                raise
            if end.code:
                message = f"pyesdb has exited with code {end.code}."
                raise CommandError(message, returncode=end.code) from None


def _remove_django_options(words: tuple[str, ...]) -> list[str]:
    """manage.py has already applied these options, even if they follow the command."""
    parser = ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--settings", "--pythonpath")
    return parser.parse_known_args(words)[1]


def _to_variables(words: list[str]) -> dict[str, str]:
    """Pass the setting in variables, so that options and a worker's own database win."""
    target, options = read_settings()
    config, variables = options.get("config"), dict[str, str]()
    flags = {word.partition("=")[0] for word in words}
    if uses_target := not flags & {"--help", "--data", "--url"}:
        refuse_unprotected_test()
    opens_target = uses_target and words[0] != "work"
    if opens_target and target == ":memory:":
        raise CommandError(
            "A command cannot reach a database in memory, such as temporary_database(). Call the "
            "methods of pyesdb.django.database(), or set PYESDB to a directory."
        )
    if target is not None:
        variables = {"PYESDB_URL": "", "PYESDB_DATA_DIR": ""}
        variables["PYESDB_URL" if is_address(target) else "PYESDB_DATA_DIR"] = target
    if config and not isinstance(config, Mapping):
        variables["PYESDB_CONFIG"] = os.fspath(config)
    elif config and opens_target and "--config" not in flags:
        raise CommandError(
            'A command cannot use the dict in PYESDB["OPTIONS"]["config"], so its stores would '
            "lack these settings and keys. Name a TOML file there, or pass --config."
        )
    return variables


@contextmanager
def _environment(variables: dict[str, str]) -> Generator[None]:
    """Set variables during a block. An empty value removes a variable."""
    previous = {name: os.environ.pop(name) for name in variables if name in os.environ}
    os.environ.update({name: value for name, value in variables.items() if value})
    try:
        yield
    finally:
        for name in variables:
            os.environ.pop(name, None)
        os.environ.update(previous)
