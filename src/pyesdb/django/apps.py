"""Registers the app with Django."""

from importlib import import_module

import django
from django.apps import AppConfig
from django.core.exceptions import ImproperlyConfigured

from pyesdb.django.settings import mask_token, read_settings

if django.VERSION < (5, 2):
    raise ImproperlyConfigured(
        "The app pyesdb.django needs Django 5.2 or later, for a composite primary key. Upgrade "
        "Django, or remove the app from INSTALLED_APPS: projections also work without it."
    )


class PyesdbConfig(AppConfig):
    """The app `pyesdb`."""

    name = "pyesdb.django"
    label = "pyesdb"
    verbose_name = "PyESDB"

    def ready(self) -> None:
        """Report a malformed setting before the first request, and mask its token."""
        mask_token(read_settings().target)
        # It must see all overrides of settings, also under `-X lazy_imports=all`.
        import_module("pyesdb.django.runners")
