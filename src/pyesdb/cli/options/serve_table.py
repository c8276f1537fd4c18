"""Fills in the options of `pyesdb serve` from the table [serve] of the settings file."""

import os
from collections.abc import Callable
from functools import wraps

import click
from click.core import ParameterSource

from pyesdb.cli.options.settings import current, flag
from pyesdb.config.load import load


def apply_serve_table(command: Callable[..., int]) -> Callable[..., int]:
    """Use the table's value for each option that neither the command line nor a variable sets.

    This is not click's `default_map`, because the file is known only after all options are parsed.
    """

    @wraps(command)
    def run(**arguments: object) -> int:
        context, settings = click.get_current_context(), current()
        table = dict(load(settings.config, os.environ).serve)
        if (data := table.pop("data", None)) and settings.data is None:
            settings.data = os.environ.get("PYESDB_DATA_DIR") or data
        options = {option.opts[0]: option for option in context.command.params}
        for key, table_value in table.items():
            option = options[flag(key)]
            name = option.name or ""
            if context.get_parameter_source(name) is not ParameterSource.DEFAULT:
                continue
            context.set_parameter_source(name, ParameterSource.DEFAULT_MAP)
            value = option.type_cast_value(context, table_value)
            if option.callback is not None:
                value = option.callback(context, option, value)
            if option.expose_value:
                arguments[name] = value
        return command(**arguments)

    return run
