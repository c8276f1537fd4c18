"""`pyesdb version`: prints the version like `pyesdb --version`, but supports --json."""

import click

import pyesdb
from pyesdb.cli.options.settings import NO_DATABASE, json_option, refuse_url
from pyesdb.cli.output import show
from pyesdb.cli.output.documents import Document


class Version(Document):
    """The version of the package."""

    version: str


@click.command(cls=show.JsonCommand, prints=Version)
@refuse_url(NO_DATABASE)
@json_option
def version() -> None:
    """Print the version of pyesdb."""
    show.print_result(f"pyesdb {pyesdb.__version__}", Version(version=pyesdb.__version__))
