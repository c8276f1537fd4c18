"""`manage.py pyesdb`: the command line, with Django set up and the project's database."""

import os
import sys
from argparse import REMAINDER, ArgumentParser
from collections.abc import Generator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from pyesdb.cli import main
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
        try:
            with (
                _default_target(read_settings().target),
                redirect_stdout(options.get("stdout") or sys.stdout),
                redirect_stderr(options.get("stderr") or sys.stderr),
            ):
                main(_remove_django_options(args) or ["--help"], "manage.py pyesdb")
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


@contextmanager
def _default_target(target: str | None) -> Generator[None]:
    """Set the default in the environment, so that --data, --url and a worker's own database win."""
    if target is None:
        yield
        return
    names = "PYESDB_URL", "PYESDB_DATA_DIR"
    previous = {name: os.environ.pop(name) for name in names if name in os.environ}
    name = "PYESDB_URL" if is_address(target) else "PYESDB_DATA_DIR"
    os.environ[name] = target
    try:
        yield
    finally:
        del os.environ[name]
        os.environ.update(previous)
