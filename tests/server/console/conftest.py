"""One server for all tests of the console. Each test has its own store."""

from collections.abc import Iterator
from itertools import count

import pytest

import pyesdb
from tests.support.server.console import Browser, browser
from tests.support.server.http import HttpServer, http_server

_numbers = count()


@pytest.fixture(scope="package")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HttpServer]:
    with http_server(tmp_path_factory.mktemp("console") / "data") as found:
        yield found


@pytest.fixture(scope="package")
def db(server: HttpServer) -> Iterator[pyesdb.Database]:
    with pyesdb.open(server.url) as found:
        yield found


@pytest.fixture
def store(db: pyesdb.Database) -> pyesdb.Store:
    return db.create_store(f"store-{next(_numbers):03}", durability="os")


@pytest.fixture
def admin(server: HttpServer) -> Iterator[Browser]:
    with browser(server.port, server.token) as found:
        yield found
