"""The options --stream, --prefix, --type, --tag and --payload, combined into one selector."""

import json
from collections.abc import Callable, Mapping, Sequence
from functools import reduce
from typing import Any, TypeVar

import click

import pyesdb
from pyesdb import select

F = TypeVar("F", bound=Callable[..., Any])
_GIVEN = "pyesdb.selection"


def selection_options(command: F) -> F:
    """Add the options. `selection` returns their values; the command gets no parameter."""
    for name, letters, text in reversed(OPTIONS):
        command = click.option(
            name,
            multiple=True,
            expose_value=False,
            callback=_keep,
            metavar=letters,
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


def _keep(context: click.Context, parameter: click.Parameter, value: tuple[str, ...]) -> None:
    if value and parameter.name:
        context.meta.setdefault(_GIVEN, {})[parameter.name] = value


def selected() -> dict[str, Sequence[str]]:
    """The options of this command line that select events, with their values."""
    given: dict[str, Sequence[str]] = click.get_current_context().meta.get(_GIVEN, {})
    return {f"--{name}": values for name, values in given.items()}


def selection() -> pyesdb.Selector | None:
    """The selector of this command line: an event must match all options. None: everything."""
    return selector_of(click.get_current_context().meta.get(_GIVEN, {}))


def selector_of(given: Mapping[str, Sequence[str]]) -> pyesdb.Selector | None:
    """The selector for the values of these options, by their names without dashes."""
    parts: list[pyesdb.Selector] = []
    if names := given.get("stream"):
        parts.append(reduce(pyesdb.Selector.__or__, map(select.stream, names)))
    if prefixes := given.get("prefix"):
        parts.append(reduce(pyesdb.Selector.__or__, map(_starting_with, prefixes)))
    if types := given.get("type"):
        parts.append(select.event_type(*types))
    if tags := given.get("tag"):
        parts.append(select.tags(*tags))
    if pairs := given.get("payload"):
        parts.append(select.payload(dict(map(_pair, pairs))))
    return reduce(pyesdb.Selector.__and__, parts) if parts else None


def _starting_with(prefix: str) -> pyesdb.Selector:
    """Select streams by the start of their names. An unset variable and * are usage errors."""
    if not prefix or "*" in prefix:
        raise click.UsageError(f"--prefix {prefix!r} must not be empty or contain *")
    return select.pattern(stream=f"{prefix}*")


def _pair(text: str) -> tuple[str, Any]:
    path, equals, value = text.partition("=")
    if not equals or not path:
        raise click.UsageError(f"--payload {text!r} is not PATH=VALUE, like customer.id=42")
    try:
        return path, json.loads(value)
    except (ValueError, RecursionError):
        return path, value
