"""Adds a database to Django's settings for the time of a test."""

import sqlite3
from collections.abc import Generator
from contextlib import closing, contextmanager
from itertools import count
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from tests.support.programs import library

_numbers = count()


@contextmanager
def django_connection(target: str | Path) -> Generator[Any]:
    """Yield the equivalent of `django.db.connection` for a file or an address."""
    django = library("django")
    from django.conf import settings
    from django.db import connections
    from django.db.backends.signals import connection_created
    from django.utils.connection import ConnectionProxy

    if not settings.configured:
        settings.configure()
        django.setup()
    if isinstance(target, Path):
        values: dict[str, Any] = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(target)}
        with closing(sqlite3.connect(target)) as once:
            once.execute("PRAGMA journal_mode = WAL")
    else:
        query = dict(parse_qsl(urlsplit(target).query))
        values = {
            "ENGINE": "django.db.backends.postgresql", "NAME": "postgres",
            "USER": urlsplit(target).username, "HOST": query["host"], "PORT": query["port"],
            "OPTIONS": {"options": query["options"]},
        }  # fmt: skip
    alias, of_all_threads = f"read-model-{next(_numbers)}", set[Any]()

    def record(connection: Any, **_: object) -> None:
        if connection.alias == alias:
            of_all_threads.add(connection)

    connection_created.connect(record)
    connections.settings[alias] = connections.configure_settings({"default": values})["default"]
    try:
        yield ConnectionProxy(connections, alias)
    finally:
        connection_created.disconnect(record)
        for connection in of_all_threads:
            connection.inc_thread_sharing()
            connection.close()
        del connections.settings[alias]
