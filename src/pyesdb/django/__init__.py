"""The Django app of PyESDB. Add "pyesdb.django" to INSTALLED_APPS.

It provides the process's database, a model for the checkpoints, and `manage.py pyesdb`.
"""

from pyesdb.django.databases import database, temporary_database

__all__ = ["database", "temporary_database"]
