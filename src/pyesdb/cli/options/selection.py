"""The options --stream, --prefix, --type, --tag and --payload, combined into one selector."""

from collections.abc import Sequence
from functools import partial

import click

import pyesdb
from pyesdb.cli.options.settings import combine_options
from pyesdb.model.selectors import parse_filters

_META_KEY = "pyesdb.selection"


def _store_option(context: click.Context, param: click.Parameter, value: tuple[str, ...]) -> None:
    if value and param.name:
        context.meta.setdefault(_META_KEY, {})[param.name] = value


_filter = partial(click.option, multiple=True, expose_value=False, callback=_store_option)
selection_options = combine_options(
    _filter("--stream", metavar="NAME", help="Events of this stream (repeatable: any of)."),
    _filter(
        "--prefix",
        metavar="TEXT",
        help="Events of streams whose name starts with this (repeatable: any of).",
    ),
    _filter("--type", metavar="NAME", help="Events of this type (repeatable: any of)."),
    _filter("--tag", metavar="TAG", help="Events with this tag (repeatable: all of)."),
    _filter(
        "--payload",
        metavar="PATH=VALUE",
        help="Events whose JSON data has this value at this path (repeatable: all of).",
    ),
)
"""Adds the event filter options. Commands read them with `build_selector`, not as parameters."""


def read_filter_options() -> dict[str, Sequence[str]]:
    """Return the event filter options of this command line, with their values."""
    filters: dict[str, Sequence[str]] = click.get_current_context().meta.get(_META_KEY, {})
    return {f"--{name}": values for name, values in filters.items()}


def build_selector() -> pyesdb.Selector | None:
    """Build a selector that requires all given filters to match; None if there are no filters."""
    filters = click.get_current_context().meta.get(_META_KEY, {})
    return parse_filters(filters, lambda why: click.UsageError(f"--{why}"))
