"""`pyesdb store template ...`: named settings that stores share."""

from collections.abc import Mapping
from typing import Any, Literal

import click

import pyesdb
from pyesdb.cli.options.completion import complete_template_names
from pyesdb.cli.options.settings import (
    database,
    database_options,
    read_setting_options,
    setting_options,
)
from pyesdb.cli.output import show, text
from pyesdb.cli.output.documents import Document
from pyesdb.model.names import check_template_name

_name = click.argument("name", shell_complete=complete_template_names)


@click.group()
def template() -> None:
    """Named settings for `pyesdb store create --template`."""


class Template(Document):
    """A template."""

    template: str
    settings: Mapping[str, Any]


@template.command(cls=show.JsonCommand, prints=Template)
@_name
@setting_options
@database_options
def save(name: str) -> None:
    """Save NAME with exactly these settings. Stores that use it get the new values."""
    settings = read_setting_options()
    check_template_name(name)
    with database(create=True) as db:
        db.save_template(name, **settings)
        saved = db.templates()[name]
    show.print_result(f"{name}: {_format_settings(saved)}", Template(template=name, settings=saved))


@template.command("list", cls=show.JsonCommand, prints=Template)
@database_options
def list_templates() -> None:
    """List the templates."""
    with database(read_only=True) as db:
        templates = db.templates()
    documents = (Template(template=name, settings=settings) for name, settings in templates.items())
    rows = ((name, _format_settings(settings)) for name, settings in templates.items())
    show.print_list(documents, ("template", "settings"), rows)


@template.command("show", cls=show.JsonCommand, prints=Template)
@_name
@database_options
def show_one(name: str) -> None:
    """Print what a template sets."""
    with database(read_only=True) as db:
        settings = db.templates().get(name)
    if settings is None:
        raise click.UsageError(
            f"There is no template {name!r}: `pyesdb store template list` shows the templates."
        )
    rows = ((key, text.setting(key, value)) for key, value in settings.items())
    show.print_list([Template(template=name, settings=settings)], ("setting", "value"), rows)


class TemplateRemoved(Document):
    """A template that was removed."""

    template: str
    removed: Literal[True]


@template.command(cls=show.JsonCommand, prints=TemplateRemoved)
@_name
@database_options
def remove(name: str) -> None:
    """Remove a template. The stores created with it keep its last values."""
    with database() as db:
        db.remove_template(name)
    show.print_result(f"{name} is removed", TemplateRemoved(template=name, removed=True))


def _format_settings(settings: pyesdb.StoreSettings) -> str:
    return ", ".join(f"{name}={text.setting(name, value)}" for name, value in settings.items())
