"""Imports an object of the user's application, which an argument names as MODULE:NAME."""

import importlib
import os
import sys
from types import ModuleType

import click


def import_object[T](name: str, example: str, *kinds: type[T]) -> T:
    """Import an instance of one of `kinds`, also from the working directory."""
    module, _, attribute = name.partition(":")
    if not all(part.isidentifier() for part in (*module.split("."), attribute)):
        raise click.UsageError(f"{name!r} is not MODULE:NAME, such as {example}")
    sys.path.insert(0, os.getcwd())
    try:
        value = getattr(_import_module(module), attribute, None)
    except ModuleNotFoundError as error:
        if not f"{module}.".startswith(f"{error.name}."):
            raise  # the application's own import failed, and the traceback shows where
        raise click.UsageError(
            f"There is no module {module!r}: run the command in your application's directory."
        ) from None
    if not isinstance(value, kinds):
        names = " or ".join(kind.__name__ for kind in kinds)
        raise click.UsageError(f"Module {module!r} has no {names} named {attribute!r}.")
    return value


def _import_module(name: str) -> ModuleType:
    """Set Django up only if the import needs it, because a module may configure Django itself."""
    try:
        return importlib.import_module(name)
    except Exception as error:
        if (errors := sys.modules.get("django.core.exceptions")) is None:
            raise
        if isinstance(error, errors.ImproperlyConfigured) and not _has_django_settings():
            raise click.UsageError(
                f"Module {name!r} needs Django's settings. Set DJANGO_SETTINGS_MODULE, or run the "
                f"command through `manage.py pyesdb`. Django says: {error}"
            ) from None
        if not isinstance(error, errors.AppRegistryNotReady):
            raise
    importlib.import_module("django").setup()
    return importlib.import_module(name)


def _has_django_settings() -> bool:
    settings = importlib.import_module("django.conf").settings
    return bool(settings.configured or os.environ.get("DJANGO_SETTINGS_MODULE"))
