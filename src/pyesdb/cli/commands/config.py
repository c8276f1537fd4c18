"""`pyesdb config`: the effective settings, the origin of each, and a sample file."""

import os

import click
from msgspec import UNSET

import pyesdb
from pyesdb.cli.options.settings import NO_DATABASE, common_options, current, database, refuse_url
from pyesdb.cli.output import show as output
from pyesdb.cli.output import text
from pyesdb.cli.output.documents import Document, OptionalField, Setting, to_settings
from pyesdb.config.load import find_unknown_variables, load
from pyesdb.config.serve_table import SERVE
from pyesdb.config.settings import SETTINGS
from pyesdb.config.text import render_sample


@click.group()
def config() -> None:
    """Show the settings, and where each comes from."""


class Settings(Document, kw_only=True):
    """All settings by name, either for new stores or for one store."""

    store: OptionalField[str] = UNSET
    data_dir: OptionalField[str] = UNSET
    encryption: OptionalField[bool] = UNSET
    unknown_variables: OptionalField[dict[str, str]] = UNSET
    settings: dict[str, Setting]


@config.command(cls=output.JsonCommand, prints=Settings)
@common_options
def show() -> None:
    """Print every setting with its value and origin.

    Without --store: the settings of new stores, from the file, PYESDB_* variables or defaults;
    unknown PYESDB_* variables are reported. With --store: the settings of that store.
    """
    settings = current()
    if settings.store is not None:
        with database(read_only=True) as db:
            store_config = db.get_store_config(settings.store)
        rows = to_settings(store_config, pyesdb.StoreSettings.__annotations__)
        document = Settings(store=settings.store, data_dir=store_config.data_dir, settings=rows)
    elif settings.url is not None:
        raise click.UsageError(
            "The server defines the settings of new stores. Run this command on the server's "
            "machine, or use --store."
        )
    else:
        loaded = load(settings.config, os.environ)
        rows = {name: Setting(*loaded.get_effective(name)) for name in SETTINGS}
        file = settings.config or os.environ.get("PYESDB_CONFIG", "")
        rows |= {f"{SERVE}.{name}": Setting(value, file) for name, value in loaded.serve.items()}
        document = Settings(
            encryption=loaded.encryption is not None,
            unknown_variables=find_unknown_variables(os.environ),
            settings=rows,
        )
    if settings.json:
        output.line(document)
        return
    output.print_table(
        ("setting", "value", "origin"),
        ((name, text.setting(name, row.value), row.origin) for name, row in rows.items()),
    )
    for name, suggestion in (document.unknown_variables or {}).items():
        hint = f": did you mean {suggestion}?" if suggestion else ""
        click.echo(f"{name} is not a setting of pyesdb{hint}", err=True)


@config.command()
@refuse_url(NO_DATABASE)
def example() -> None:
    """Print a sample file with every setting.

    \b
    pyesdb config example > pyesdb.toml
    """  # noqa: D301
    click.echo(render_sample(), nl=False)
