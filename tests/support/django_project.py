"""A copy of examples/django_shop, on SQLite or PostgreSQL, and the commands that run in it."""

import os
import shutil
import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from tests.support.programs import library

EXAMPLE = Path(__file__).parents[2] / "examples/django_shop"
POSTGRES: dict[str, dict[str, Any]] = {
    "postgres": {},
    "postgres-persistent": {"CONN_MAX_AGE": 600},
    "postgres-pool": {"OPTIONS": {"pool": True}},
}
WORK = "pyesdb", "work", "orders.worker:worker"
_IMPORTS = """
from django.core.management import call_command
from django.db import connection
from orders.models import Order
from orders.worker import worker
from pyesdb import NewEvent
from pyesdb.django import database
from pyesdb.django.models import Checkpoint
"""


class Project:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        ignored = shutil.ignore_patterns("db.sqlite3*", "events", "__pycache__")
        shutil.copytree(EXAMPLE, folder, ignore=ignored)
        self.environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("PYESDB_", "DJANGO_", "PYTEST_"))
        } | {"PYTHONUNBUFFERED": "1"}

    def configure(self, line: str) -> None:
        with (self.folder / "shop/settings.py").open("a") as file:
            print(line, file=file)

    def edit(self, name: str, old: str, new: str) -> None:
        text = (self.folder / name).read_text()
        assert text.count(old) == 1
        (self.folder / name).write_text(text.replace(old, new))

    def python(self, *words: str, code: int = 0) -> str:
        """Run Python, check its exit code, and return its output."""
        done = subprocess.run(
            [sys.executable, *words], cwd=self.folder, env=self.environment, text=True,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False,
        )  # fmt: skip
        assert done.returncode == code, done.stdout
        return done.stdout

    def manage(self, *words: str, code: int = 0) -> str:
        return self.python("manage.py", *words, code=code)

    def shell(self, program: str) -> str:
        return self.manage("shell", "--no-imports", "-c", _IMPORTS + program)

    @contextmanager
    def running(self, log: Path, *words: str) -> Generator[subprocess.Popen[bytes]]:
        """Run Python during a block. SIGTERM must then end it without an error."""
        with (
            log.open("a") as file,
            subprocess.Popen(
                [sys.executable, *words],
                cwd=self.folder,
                env=self.environment,
                stdout=file,
                stderr=file,
            ) as process,
        ):
            try:
                yield process
            finally:
                process.terminate()
        assert process.returncode == 0, log.read_text()


@pytest.fixture
def project(request: pytest.FixtureRequest, tmp_path: Path) -> Project:
    """The example on SQLite, or on the variant of `POSTGRES` that the parameter names."""
    library("django")
    copy, kind = Project(tmp_path / "project"), getattr(request, "param", "sqlite")
    if kind != "sqlite":
        url, name = request.getfixturevalue("postgres").url("public"), f"shop_{uuid4().hex}"
        with library("psycopg").connect(url, autocommit=True) as connection:
            connection.execute(f"CREATE DATABASE {name}")
            values = {"NAME": name, "HOST": connection.info.host, "PORT": connection.info.port}
        values |= {"ENGINE": "django.db.backends.postgresql", "USER": "postgres", "OPTIONS": {}}
        copy.configure(f"DATABASES['default'] |= {values | POSTGRES[kind]}")
    return copy
