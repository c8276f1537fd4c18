"""`settings.PYESDB` gives each process, and each test, one database."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb.worker import Worker
from tests.support.django_project import Project
from tests.support.programs import library

pytestmark = pytest.mark.slow
TYPES = pyesdb.EventTypes()


@TYPES.add
@dataclass
class Placed:
    total: int


@pytest.fixture
def app() -> Any:
    settings = library("django.conf").settings
    if not settings.configured:
        settings.configure()
        library("django").setup()
    return library("pyesdb.django")


def setting(value: object) -> Any:
    return library("django.test").override_settings(PYESDB=value)


def test_threads_share_one_database_which_opens_on_first_use(app: Any, tmp_path: Path) -> None:
    with setting(tmp_path / "events"), ThreadPoolExecutor(4) as pool:
        Worker(app.database)
        assert not (tmp_path / "events").exists()
        (database,) = set(pool.map(lambda _: app.database(), range(4)))
        assert (tmp_path / "events").exists()
    with pytest.raises(pyesdb.DatabaseClosed):
        database.create_store("a")


def test_a_temporary_database_is_empty_and_has_the_types(app: Any, tmp_path: Path) -> None:
    worker, bodies = Worker(app.database, prefix="t-"), list[object]()
    register = worker.consumer("mails", pyesdb.select.everything)
    register(lambda store, event: bodies.append(event.body))
    with setting({"TARGET": tmp_path / "events", "OPTIONS": {"types": f"{__name__}.TYPES"}}):
        real = app.database()
        for total in 1, 2:
            with app.temporary_database() as temporary:
                temporary.create_store("t-1").append("order", Placed(total))
                worker.run_until_idle()
                assert worker.lag("mails") == 0  # the run has not closed the database
        assert app.database() is real
        real.create_store("t-1")
    assert bodies == [Placed(1), Placed(2)]


@pytest.mark.parametrize(
    "overrides",
    [{}, {"ALLOWED_HOSTS": [".example.com"]}, {"ALLOWED_HOSTS": ["*"], "MAILERS": {}}],
    ids=["plain", "hosts", "hosts-and-mail"],
)
def test_a_test_cannot_reach_the_real_stores_by_mistake(
    app: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, overrides: dict[str, object]
) -> None:
    monkeypatch.setenv("PYESDB_DATA_DIR", str(tmp_path / "real"))
    utils = library("django.test.utils")
    utils.setup_test_environment()
    try:
        with utils.override_settings(**overrides):
            with utils.override_settings(ALLOWED_HOSTS=[]):
                pass
            with pytest.raises(Exception, match="temporary_database"):
                app.database()
            for block in app.temporary_database(), setting(tmp_path / "chosen"):
                with block:
                    app.database().create_store("a")
    finally:
        utils.teardown_test_environment()
    assert not (tmp_path / "real").exists()


def test_a_program_that_keeps_its_mails_in_memory_is_no_test(project: Project) -> None:
    backend = "django.core.mail.backends.locmem.EmailBackend"
    if library("django").VERSION < (6, 1):  # it would ignore MAILERS, and use SMTP
        project.configure(f"EMAIL_BACKEND = {backend!r}")
    else:
        project.configure(f"MAILERS = {{'default': {{'BACKEND': {backend!r}}}}}")
    project.shell("""
from django.core import mail
from django.template import Template
from django.test import override_settings
from django.test.utils import instrumented_test_render

mail.send_mail("Subject", "Text", "shop@example.org", ["you@example.org"])
assert len(mail.outbox) == 1
database().create_store("plain")
with override_settings(ALLOWED_HOSTS=[".example.com"]):
    database().create_store("with-other-hosts")
Template._render = instrumented_test_render  # as a debug toolbar does
database().create_store("with-a-toolbar")""")


def test_without_the_setting_the_environment_names_the_database(
    app: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYESDB_DATA_DIR", str(tmp_path / "events"))
    with setting(None):
        app.database()
    assert (tmp_path / "events").exists()


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (None, "Set PYESDB"),
        ("", "an empty string"),
        (("pyesdb://dummy@127.0.0.1:1",), r"not tuple\.$"),
        ({"URL": "events"}, "'URL'.*TARGET, OPTIONS"),
        ({"TARGET": ":memory:", "OPTIONS": []}, "must be a dict"),
        ({"TARGET": ":memory:", "OPTIONS": {"timeuot": 1}}, "'timeuot'.*timeout"),
    ],
)
def test_a_bad_setting_is_explained(app: Any, value: object, message: str) -> None:
    error = library("django.core.exceptions").ImproperlyConfigured
    with setting(value), pytest.raises(error, match=message):
        app.database()


@pytest.mark.parametrize("function", [lambda: None, lambda: ":memory:"])
def test_a_workers_function_must_return_a_database(function: Callable[[], Any]) -> None:
    with pytest.raises(pyesdb.RequestError, match="must return an open Database"):
        Worker(function).frozen_stores()
