"""The options --stream, --prefix, --type, --tag and --payload, combined into one selector."""

from collections.abc import Sequence

import click

import pyesdb
from pyesdb.cli.options.settings import F
from pyesdb.model.selectors import parse_filters

_META_KEY = "pyesdb.selection"


def selection_options(command: F) -> F:
    """Add the event filter options. Commands read them with `build_selector`, not as parameters."""
    for name, metavar, text in reversed(OPTIONS):
        command = click.option(
            name,
            multiple=True,
            expose_value=False,
            callback=_store_option,
            metavar=metavar,
            help=text,
        )(command)
    return command


OPTIONS = (
    ("--stream", "NAME", "Events of this stream (repeatable: any of)."),
    ("--prefix", "TEXT", "Events of streams whose name starts with this (repeatable: any of)."),
    ("--type", "NAME", "Events of this type (repeatable: any of)."),
    ("--tag", "TAG", "Events with this tag (repeatable: all of)."),
    (
        "--payload",
        "PATH=VALUE",
        "Events whose JSON data has this value at this path (repeatable: all of).",
    ),
)


def _store_option(context: click.Context, param: click.Parameter, value: tuple[str, ...]) -> None:
    if value and param.name:
        context.meta.setdefault(_META_KEY, {})[param.name] = value


def read_filter_options() -> dict[str, Sequence[str]]:
    """Return the event filter options of this command line, with their values."""
    filters: dict[str, Sequence[str]] = click.get_current_context().meta.get(_META_KEY, {})
    return {f"--{name}": values for name, values in filters.items()}


def build_selector() -> pyesdb.Selector | None:
    """Build a selector that requires all given filters to match; None if there are no filters."""
    filters = click.get_current_context().meta.get(_META_KEY, {})
    return parse_filters(filters, lambda why: click.UsageError(f"--{why}"))
