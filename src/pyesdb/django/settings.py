"""Reads and checks `settings.PYESDB`."""

import inspect
import os
from collections.abc import Mapping
from typing import Any, NamedTuple, cast

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

import pyesdb
from pyesdb.model.access import mask_secrets


class DatabaseSettings(NamedTuple):
    """The arguments of `pyesdb.open`. `types` may still be a dotted path."""

    target: str | None
    options: dict[str, Any]


def read_settings() -> DatabaseSettings:
    """Return the current settings. Raises ImproperlyConfigured, which never quotes a token."""
    value: object = getattr(settings, "PYESDB", None)
    values: dict[str, Any] = {"TARGET": value}
    if isinstance(value, Mapping):
        values = _check_keys(settings.PYESDB, "PYESDB", ["TARGET", "OPTIONS"])
    target: object = values.get("TARGET")
    if isinstance(target, os.PathLike):
        target = os.fsdecode(values["TARGET"])
    if not isinstance(target, str | None) or target == "":
        problem = "an empty string" if target == "" else type(target).__name__
        raise ImproperlyConfigured(
            f"The setting PYESDB must name a directory or a pyesdb:// address, not {problem}."
        )
    names = list(inspect.signature(pyesdb.open).parameters)[1:]
    options = _check_keys(values.get("OPTIONS", {}), 'PYESDB["OPTIONS"]', names)
    return DatabaseSettings(target, options)


class _MaskedAddress(str):
    __slots__ = ()

    def __repr__(self) -> str:
        return repr(mask_secrets(str(self)))


def mask_token(target: str | None) -> None:
    """Hide the target's token from Django's error pages and mails, which list all settings.

    Django itself hides a setting only if its name has a word such as TOKEN.
    """
    if target is not None and mask_secrets(target) != target:
        masked, is_dict = _MaskedAddress(target), isinstance(settings.PYESDB, Mapping)
        settings.PYESDB = {**settings.PYESDB, "TARGET": masked} if is_dict else masked


def _check_keys(value: object, name: str, keys: list[str]) -> dict[str, Any]:
    if not isinstance(value, Mapping):
        raise ImproperlyConfigured(
            f"The setting {name} must be a dict, not {type(value).__name__}."
        )
    values = dict(cast("Mapping[str, Any]", value))
    for key in values:
        if key not in keys:
            raise ImproperlyConfigured(
                f"The setting {name} has the unknown key {key!r}. Its keys are: {', '.join(keys)}."
            )
    return values
